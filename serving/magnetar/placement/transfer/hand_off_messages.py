"""Converts the records and state that brokers exchange during a hand-off to and from protobuf messages."""

from magnetar.managed_log.recovery import Inheritance
from magnetar.metadata.model.codec import decode_ledger, encode_ledger
from magnetar.metadata.model.records import LedgerRecord
from magnetar.shard.subscriptions.shard_subscriptions import Consumers
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import metadata_pb2


def ledger_message(ledger: LedgerRecord) -> metadata_pb2.LedgerRecord:
    return metadata_pb2.LedgerRecord.FromString(encode_ledger(ledger))


def ledger_of(ready: pb.ReceiveShardResponse) -> LedgerRecord | None:
    return decode_ledger(ready.ledger.SerializeToString()) if ready.HasField("ledger") else None


def consumers_message(consumers: Consumers) -> list[pb.SubscriptionConsumers]:
    return [pb.SubscriptionConsumers(subscription=name, consumers=names) for name, names in consumers.items()]


def inheritance_message(inheritance: Inheritance) -> pb.ShardInheritance:
    message = pb.ShardInheritance(last_time_us=inheritance.last_time_us, cursors=inheritance.cursors)
    if inheritance.cursor_ledger is not None:
        message.cursor_ledger.CopyFrom(ledger_message(inheritance.cursor_ledger))
    return message


def inheritance_of(message: pb.ShardInheritance) -> Inheritance:
    """Decodes the state that was sent with a hand-off. Raises DamagedRecord."""
    ledger = decode_ledger(message.cursor_ledger.SerializeToString()) if message.HasField("cursor_ledger") else None
    return Inheritance(message.last_time_us, tuple(message.cursors), ledger)
