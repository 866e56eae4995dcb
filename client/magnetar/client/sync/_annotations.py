"""Names in the blocking client's signatures. Released programs import them from `magnetar.client.sync`."""

from magnetar.client._consumer.worker_task import Around
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.assignment_task import OnShards
from magnetar.client._producer.receipts import Acknowledgement, Receipt
from magnetar.client._producer.validation import IdempotencyKey, Key
from magnetar.client._transport.contexts import PathLike
from magnetar.client._transport.credentials import TokenLike
from magnetar.client.positions import Edge, Position, ShardPosition, Start
from magnetar.client.producer import PENDING_BYTES_DEFAULT, Access, Compression, KeyHash
from magnetar.client.schema import SchemaOf
from magnetar.wire.filters import Where

__all__ = [
    "PENDING_BYTES_DEFAULT",
    "Access",
    "Acknowledgement",
    "Around",
    "Compression",
    "Duration",
    "Edge",
    "IdempotencyKey",
    "Key",
    "KeyHash",
    "OnShards",
    "PathLike",
    "Position",
    "Receipt",
    "SchemaOf",
    "ShardPosition",
    "Start",
    "TokenLike",
    "Where",
]
