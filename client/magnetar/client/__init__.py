"""The asyncio client library for Magnetar. `magnetar.client.sync` offers the same API with blocking calls.

async with connect("localhost:7650") as client:
    async with client.producer("clicks") as producer:
        message_id = await producer.send(b"payload", key="user-1")

    async with client.stream_consumer("clicks", subscription="audit") as consumer:
        async for message in consumer:
            consumer.ack(message)
"""

from typing import TYPE_CHECKING

from magnetar.client import _lazy
from magnetar.client._admin.periodic import Periodic
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._producer.batching import Batching
from magnetar.client._producer.receipts import Acknowledgement, MessageIds, Receipt
from magnetar.client.client import Client, connect
from magnetar.client.consumer import QueueConsumer, Reader, StreamConsumer
from magnetar.client.errors import (
    AlreadyExists,
    ArchiveDamaged,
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
    PartlyStored,
    ProducerFenced,
    QueueFull,
    QuotaExceeded,
    RequestFailed,
    RetriableError,
    SchemaMismatch,
    SubscriptionNotFound,
    TopicNotFound,
    TransactionAborted,
    TransactionConflict,
    TransactionUnknown,
)
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.positions import EARLIEST, LATEST, UNFINISHED, After, Edge, Position, ShardPosition, Start
from magnetar.client.producer import Producer
from magnetar.client.schema import Schema
from magnetar.client.table import TableView
from magnetar.client.transaction import Transaction
from magnetar.rpc.version import VERSION as __version__

if TYPE_CHECKING:
    from magnetar.client._admin.access import (
        AccessDecision,
        AccessGrant,
        AccessIdentity,
        AccessLoss,
        AccessStatus,
        AccessToken,
        GroupAclStatus,
        KafkaAcl,
        NewToken,
    )
    from magnetar.client._admin.archives import ArchiveReport
    from magnetar.client._admin.causes import Cause
    from magnetar.client._admin.compaction import CompactionProgress
    from magnetar.client._admin.controls import SubscriptionControls, SubscriptionPause
    from magnetar.client._admin.definitions.document import ClusterDefinitions
    from magnetar.client._admin.definitions.steps import DefinitionChange, DefinitionPlan
    from magnetar.client._admin.geo_results import (
        GeoBacklog,
        GeoChange,
        GeoDifference,
        GeoDirection,
        GeoNamespace,
        GeoPeer,
        GeoReseed,
        GeoStatus,
        GeoTopic,
        GeoVerification,
        GeoVerifyProgress,
    )
    from magnetar.client._admin.group_offsets import OffsetChange
    from magnetar.client._admin.incidents import DownServer, HealthIncident
    from magnetar.client._admin.ledger_verification import LedgerVerification
    from magnetar.client._admin.limits import LimitsDescription
    from magnetar.client._admin.locate import MessageLocation, MessagePlace
    from magnetar.client._admin.overview import (
        BrokerDetails,
        ClusterUsage,
        ShardTraffic,
        SubscriptionMatch,
        SubscriptionMatches,
        TopicUsage,
    )
    from magnetar.client._admin.peek import PeekedMessage, SkipResult
    from magnetar.client._admin.policies import PolicyDescription
    from magnetar.client._admin.ports import CheckedPort, PortCheck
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
    from magnetar.client._admin.results import (
        BacklogByKey,
        BookieDescription,
        BookieMaintenance,
        BookieOrder,
        BookiePace,
        BrokerDescription,
        BrokerDrain,
        ClusterHealth,
        ClusterLevel,
        ConsumerDescription,
        CopyShortfall,
        CursorDescription,
        CutDescription,
        CutPart,
        FragmentDescription,
        HealthFinding,
        LedgerDescription,
        LedgerLoss,
        LostBookie,
        PastCut,
        Redriven,
        RedriveTarget,
        RepairStatus,
        SegmentDescription,
        ShardArchive,
        ShardDescription,
        SlotBacklog,
        SubscriptionDeletion,
        SubscriptionDescription,
        SubscriptionSummary,
        TopicDeletion,
        TopicDescription,
    )
    from magnetar.client._admin.tier import OffloadProgress, TierStatus
    from magnetar.client._admin.traffic import (
        ClusterOverview,
        ClusterTraffic,
        RunningRebalance,
        SubscriptionBehind,
        TopicTraffic,
    )
    from magnetar.client._admin.transactions import TransactionDescription, TransactionShard
    from magnetar.client._admin.undo.changes import UndoableChange
    from magnetar.client._admin.undo.topics import RestoredTopic, TopicErasure
    from magnetar.client._admin.undo.window import UndoWindow
    from magnetar.client._schema.registry import RegisteredSchema, SchemaSubject, SubjectDescription
    from magnetar.client.admin import Admin

__all__ = [
    "EARLIEST",
    "LATEST",
    "UNFINISHED",
    "AccessDecision",
    "AccessGrant",
    "AccessIdentity",
    "AccessLoss",
    "AccessStatus",
    "AccessToken",
    "Acknowledgement",
    "Admin",
    "After",
    "AlreadyExists",
    "ArchiveDamaged",
    "ArchiveReport",
    "AutoBalancing",
    "BacklogByKey",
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
    "CopyShortfall",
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
    "GroupAclStatus",
    "HealthFinding",
    "HealthIncident",
    "IdempotencyKeyReused",
    "InvalidArgument",
    "KafkaAcl",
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
    "RequestFailed",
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
    "SkipResult",
    "SlotBacklog",
    "Start",
    "StreamConsumer",
    "SubjectDescription",
    "SubscriptionBehind",
    "SubscriptionControls",
    "SubscriptionDeletion",
    "SubscriptionDescription",
    "SubscriptionMatch",
    "SubscriptionMatches",
    "SubscriptionNotFound",
    "SubscriptionPause",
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
    "UndoableChange",
    "__version__",
    "connect",
]

_LAZY_MODULES = (
    "_admin.access",
    "_admin.archives",
    "_admin.causes",
    "_admin.compaction",
    "_admin.definitions.document",
    "_admin.definitions.steps",
    "_admin.geo_results",
    "_admin.controls",
    "_admin.group_offsets",
    "_admin.incidents",
    "_admin.ledger_verification",
    "_admin.limits",
    "_admin.locate",
    "_admin.overview",
    "_admin.peek",
    "_admin.policies",
    "_admin.ports",
    "_admin.rebalance_results",
    "_admin.results",
    "_admin.tier",
    "_admin.traffic",
    "_admin.transactions",
    "_admin.undo.changes",
    "_admin.undo.topics",
    "_admin.undo.window",
    "_schema.registry",
    "admin",
)
"""The modules of the admin API, which would take a third of the time to import this package."""

if not TYPE_CHECKING:  # A type checker would accept any name from a module that has `__getattr__`.
    __getattr__, __dir__ = _lazy.exports(globals(), _LAZY_MODULES, submodules=("admin",))
