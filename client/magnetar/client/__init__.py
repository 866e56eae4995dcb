"""The asyncio client library for Magnetar. `magnetar.client.sync` offers the same API with blocking calls.

async with connect("localhost:7650") as client:
    async with client.producer("clicks") as producer:
        message_id = await producer.send(b"payload", key="user-1")

    async with client.stream_consumer("clicks", subscription="audit", start=EARLIEST) as consumer:
        async for message in consumer:
            consumer.ack(message)
"""

import sys as _sys  # noqa: I001

from magnetar.client import _compat
from magnetar.client._admin.access import (
    AccessDecision,
    AccessGrant,
    AccessIdentity,
    AccessStatus,
    AccessToken,
    NewToken,
)
from magnetar.client.admin import Admin
from magnetar.client._admin.results import (
    BookieDescription,
    BookieMaintenance,
    BookieOrder,
    BookiePace,
    BrokerDescription,
    BrokerDrain,
    ClusterHealth,
    ClusterLevel,
    ConsumerDescription,
    CursorDescription,
    CutDescription,
    CutPart,
    FragmentDescription,
    HealthFinding,
    LedgerDescription,
    LedgerLoss,
    LostBookie,
    PastCut,
    RedriveTarget,
    Redriven,
    RepairStatus,
    SegmentDescription,
    ShardArchive,
    ShardDescription,
    SubscriptionDeletion,
    SubscriptionDescription,
    SubscriptionSummary,
    TopicDeletion,
    TopicDescription,
)
from magnetar.client._producer.batching import Batching
from magnetar.client._admin.causes import Cause
from magnetar.client._admin.group_offsets import OffsetChange
from magnetar.client.client import Client, connect
from magnetar.client.consumer import QueueConsumer, Reader, StreamConsumer
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client.errors import (
    AlreadyExists,
    ClientClosed,
    ClusterUnavailable,
    ConsumerBusy,
    ConsumerStopped,
    EndOfTopic,
    IdempotencyKeyReused,
    InvalidArgument,
    LedgerNotFound,
    MagnetarError,
    MessageTooLarge,
    NotAuthenticated,
    NotAuthorized,
    NotPrimary,
    OperationRefused,
    OrderRefused,
    ArchiveDamaged,
    ProducerFenced,
    PartlyStored,
    QueueFull,
    QuotaExceeded,
    RetriableError,
    SchemaMismatch,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.client._admin.incidents import DownServer, HealthIncident
from magnetar.client._admin.ports import CheckedPort, PortCheck
from magnetar.client._admin.ledger_verification import LedgerVerification
from magnetar.client._admin.locate import MessageLocation, MessagePlace
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client._admin.peek import PeekedMessage
from magnetar.client._admin.transactions import TransactionDescription, TransactionShard
from magnetar.client.transaction import Transaction
from magnetar.client.errors import TransactionAborted, TransactionConflict, TransactionUnknown
from magnetar.client._admin.limits import LimitsDescription
from magnetar.client._admin.archives import ArchiveReport
from magnetar.client._admin.undo.topics import RestoredTopic, TopicErasure
from magnetar.client._admin.undo.window import UndoWindow
from magnetar.client._admin.compaction import CompactionProgress
from magnetar.client._admin.definitions.document import ClusterDefinitions
from magnetar.client._admin.definitions.steps import DefinitionChange, DefinitionPlan
from magnetar.client.table import TableView
from magnetar.client._admin.geo_results import (
    GeoBacklog,
    GeoChange,
    GeoDirection,
    GeoNamespace,
    GeoPeer,
    GeoReseed,
    GeoDifference,
    GeoVerification,
    GeoVerifyProgress,
    GeoStatus,
    GeoTopic,
)
from magnetar.client._admin.tier import OffloadProgress, TierStatus
from magnetar.client._admin.policies import PolicyDescription
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._admin.periodic import Periodic
from magnetar.client.positions import EARLIEST, LATEST, After, Edge, Position, ShardPosition, Start
from magnetar.client.producer import Producer
from magnetar.client._admin.rebalance_results import (
    AutoBalancing,
    BookieShare,
    BookieTraffic,
    BrokerBalance,
    BrokerTraffic,
    RebalanceMove,
    RebalanceOperation,
    RebalancePlan,
    RebalanceVerification,
)
from magnetar.client.schema import Schema
from magnetar.client._schema.registry import RegisteredSchema, SchemaSubject, SubjectDescription
from magnetar.client._producer.receipts import Acknowledgement, MessageIds, Receipt
from magnetar.client._admin.overview import (
    BrokerDetails,
    ClusterUsage,
    ShardTraffic,
    SubscriptionMatch,
    SubscriptionMatches,
    TopicUsage,
)
from magnetar.client._admin.traffic import (
    ClusterOverview,
    ClusterTraffic,
    RunningRebalance,
    SubscriptionBehind,
    TopicTraffic,
)
from magnetar.rpc.version import VERSION as __version__

__all__ = [
    "EARLIEST",
    "LATEST",
    "AccessDecision",
    "AccessGrant",
    "AccessIdentity",
    "AccessStatus",
    "AccessToken",
    "Acknowledgement",
    "Admin",
    "After",
    "AlreadyExists",
    "ArchiveDamaged",
    "ArchiveReport",
    "AutoBalancing",
    "Backoff",
    "Batching",
    "BookieDescription",
    "BookieMaintenance",
    "BookieOrder",
    "BookiePace",
    "BookieShare",
    "BookieTraffic",
    "BrokerBalance",
    "BrokerDescription",
    "BrokerDetails",
    "BrokerDrain",
    "BrokerTraffic",
    "Cause",
    "CheckedPort",
    "Client",
    "ClientClosed",
    "ClusterDefinitions",
    "ClusterHealth",
    "ClusterLevel",
    "ClusterOverview",
    "ClusterTraffic",
    "ClusterUnavailable",
    "ClusterUsage",
    "CompactionProgress",
    "ConsumerBusy",
    "ConsumerDescription",
    "ConsumerStopped",
    "CursorDescription",
    "CutDescription",
    "CutPart",
    "DeadLetter",
    "DefinitionChange",
    "DefinitionPlan",
    "DownServer",
    "Edge",
    "EndOfTopic",
    "FragmentDescription",
    "GeoBacklog",
    "GeoChange",
    "GeoDifference",
    "GeoDirection",
    "GeoNamespace",
    "GeoPeer",
    "GeoReseed",
    "GeoStatus",
    "GeoTopic",
    "GeoVerification",
    "GeoVerifyProgress",
    "HealthFinding",
    "HealthIncident",
    "IdempotencyKeyReused",
    "InvalidArgument",
    "LedgerDescription",
    "LedgerLoss",
    "LedgerNotFound",
    "LedgerVerification",
    "LimitsDescription",
    "LostBookie",
    "MagnetarError",
    "Message",
    "MessageBatch",
    "MessageId",
    "MessageIds",
    "MessageLocation",
    "MessagePlace",
    "MessageTooLarge",
    "NewToken",
    "NotAuthenticated",
    "NotAuthorized",
    "NotPrimary",
    "OffloadProgress",
    "OffsetChange",
    "OperationRefused",
    "OrderRefused",
    "PartlyStored",
    "PastCut",
    "PeekedMessage",
    "Periodic",
    "PolicyDescription",
    "PortCheck",
    "Position",
    "Producer",
    "ProducerFenced",
    "QueueConsumer",
    "QueueFull",
    "QuotaExceeded",
    "Reader",
    "RebalanceMove",
    "RebalanceOperation",
    "RebalancePlan",
    "RebalanceVerification",
    "Receipt",
    "RedriveTarget",
    "Redriven",
    "RegisteredSchema",
    "RepairStatus",
    "RestoredTopic",
    "RetriableError",
    "RunningRebalance",
    "Schema",
    "SchemaMismatch",
    "SchemaSubject",
    "SegmentDescription",
    "ShardArchive",
    "ShardDescription",
    "ShardPosition",
    "ShardTraffic",
    "Start",
    "StreamConsumer",
    "SubjectDescription",
    "SubscriptionBehind",
    "SubscriptionDeletion",
    "SubscriptionDescription",
    "SubscriptionMatch",
    "SubscriptionMatches",
    "SubscriptionNotFound",
    "SubscriptionSummary",
    "TableView",
    "TierStatus",
    "TopicDeletion",
    "TopicDescription",
    "TopicErasure",
    "TopicNotFound",
    "TopicTraffic",
    "TopicUsage",
    "Transaction",
    "TransactionAborted",
    "TransactionConflict",
    "TransactionDescription",
    "TransactionShard",
    "TransactionUnknown",
    "UndoWindow",
    "__version__",
    "connect",
]

_compat.register_old_paths(_sys.modules[__name__])
_compat.accept_old_pickles(_sys.modules[__name__])
