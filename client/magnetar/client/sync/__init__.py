"""The blocking client library. It has the same names and arguments as `magnetar.client`, and uses `with` and `for`.

    with connect("localhost:7650") as client:
        with client.producer("clicks") as producer:
            message_id = producer.send(b"payload", key="user-1")

        with client.stream_consumer("clicks", subscription="audit") as consumer:
            for message in consumer:
                consumer.ack(message)

The coroutines of `magnetar.client` are blocking calls here, and receipts and acknowledgements are
`concurrent.futures.Future` objects. Each client has one background thread. Objects can be used from several threads.
"""

from typing import TYPE_CHECKING

from magnetar.client import UNFINISHED, _lazy
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._producer.batching import Batching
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
from magnetar.client.positions import (
    EARLIEST,
    LATEST,
    After,
)
from magnetar.client.schema import Schema
from magnetar.client.sync._client import Client, connect
from magnetar.client.sync._consumer import QueueConsumer, Reader, StreamConsumer
from magnetar.client.sync._periodic import Periodic
from magnetar.client.sync._producer import Producer
from magnetar.client.sync._table import TableView
from magnetar.client.sync._transaction import Transaction

if TYPE_CHECKING:
    from magnetar.client.sync._admin import (
        AccessControl,
        AccessTokens,
        Admin,
        BookieServers,
        BrokerServers,
        Cluster,
        Definitions,
        Geo,
        KafkaAcls,
        Ledgers,
        Limits,
        Namespaces,
        Rebalance,
        Schemas,
        Subscriptions,
        Tier,
        Topics,
        Transactions,
    )

__all__ = [
    "EARLIEST",
    "LATEST",
    "UNFINISHED",
    "AccessControl",
    "AccessTokens",
    "Admin",
    "After",
    "AlreadyExists",
    "ArchiveDamaged",
    "Backoff",
    "Batching",
    "BookieServers",
    "BrokerServers",
    "Client",
    "ClientClosed",
    "Cluster",
    "ClusterUnavailable",
    "ConsumerBusy",
    "ConsumerStopped",
    "DeadLetter",
    "Definitions",
    "EndOfTopic",
    "Geo",
    "IdempotencyKeyReused",
    "InvalidArgument",
    "KafkaAcls",
    "LedgerNotFound",
    "Ledgers",
    "Limits",
    "MagnetarError",
    "Message",
    "MessageBatch",
    "MessageId",
    "MessageTooLarge",
    "Namespaces",
    "NotAuthenticated",
    "NotAuthorized",
    "NotPrimary",
    "OperationRefused",
    "PartlyStored",
    "Periodic",
    "Producer",
    "ProducerFenced",
    "QueueConsumer",
    "QueueFull",
    "QuotaExceeded",
    "Reader",
    "Rebalance",
    "RequestFailed",
    "RetriableError",
    "Schema",
    "SchemaMismatch",
    "Schemas",
    "StreamConsumer",
    "SubscriptionNotFound",
    "Subscriptions",
    "TableView",
    "Tier",
    "TopicNotFound",
    "Topics",
    "Transaction",
    "TransactionAborted",
    "TransactionConflict",
    "TransactionUnknown",
    "Transactions",
    "connect",
]

if not TYPE_CHECKING:
    __getattr__, __dir__ = _lazy.exports(globals(), ("_admin",))
