"""Checks a Subscribe command, and attaches its consumer to a subscription or opens its reader."""

from __future__ import annotations

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.consuming import ShardConsumer
from magnetar.catalog.errors import checked_name
from magnetar.metadata.model.codec import start_position_to_message
from magnetar.metadata.model.levels import LEASES
from magnetar.metadata.model.records import Anchor, AtOffset, AtTime, StartPosition, SubscriptionType
from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar import ids
from magnetar.pulsar.consumers.port import PulsarPort
from magnetar.pulsar.consumers.positions import offset_at_id
from magnetar.pulsar.protocol.client import PulsarClient
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.topics import Partition
from magnetar.shard.shard import ServedShard
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire.pulsar import commands_pb2 as pb

_QUEUES = (pb.Subscribe.SHARED, pb.Subscribe.KEY_SHARED)

_FEATURES = (LEASES,)
"""With LEASES, a consumer may turn a queue's key order on and off. Without LIMITS, rate limits divide no batch."""


def check_supported(request: pb.Subscribe) -> None:
    if not request.durable and request.type in _QUEUES:
        raise Refusal("a non-durable subscription cannot be shared: make it durable, or use the type Exclusive")
    if request.type == pb.Subscribe.KEY_SHARED and request.key_sharing.has_fixed_ranges:
        raise Refusal("sticky hash ranges are not supported: let the broker divide the keys, which is the default")
    if request.replicated:
        raise Refusal("replicated subscriptions are not supported for Pulsar's clients: turn that option off")


async def attach(
    broker: BrokerApi, client: PulsarClient, partition: Partition, request: pb.Subscribe, port: PulsarPort
) -> ShardConsumer | None:
    await broker.topics.admit_pulsar(partition.record, marks=True)
    is_queue = request.type in _QUEUES
    native = broker_pb2.OpenSubscription(
        topic=partition.record.topic,
        shard_id=partition.shard_id,
        subscription=request.subscription,
        type=metadata_pb2.SUBSCRIPTION_TYPE_QUEUE if is_queue else metadata_pb2.SUBSCRIPTION_TYPE_STREAM,
        key_ordered=request.type == pb.Subscribe.KEY_SHARED,
        start=start_position_to_message(_initial(request)),
        consumer=port.name,
        dead_letter_topic="",
    )
    return await broker.consuming.subscribe(client, native, port, _FEATURES, alone=True, admit=port.admit)


async def create_initial(broker: BrokerApi, client: PulsarClient, shard: ServedShard, name: str) -> None:
    """Creates the subscription that a producer of dead letters asks for, so that the topic retains them."""
    client.check(Rule.CONSUME, Resource(shard.topic, checked_name("subscription", name)))
    if name not in shard.log.cursors:
        await broker.topics.subscriptions.open(shard.topic, name, SubscriptionType.UNDECIDED, Anchor.EARLIEST)
        await shard.subscription_changed(name)


async def open_reader(
    broker: BrokerApi,
    client: PulsarClient,
    partition: Partition,
    request: pb.Subscribe,
    port: PulsarPort,
    resumed: pb.MessageId | None,
) -> ShardConsumer | None:
    """Opens a reader at `resumed`, or else where the request says."""
    shard = await broker.lookup.shard(partition.record.topic, partition.shard_id, may_wait=True)
    start: StartPosition
    if resumed is not None:
        start = await _reader_start(shard, partition, resumed)
    elif request.start_seconds_ago:
        start = AtTime(max(1, broker.now_us() - 1_000_000 * request.start_seconds_ago))
    elif request.HasField("start_id"):
        start = await _reader_start(shard, partition, request.start_id)
    else:
        start = _initial(request)
    native = broker_pb2.OpenReader(topic=shard.topic, shard_id=shard.shard_id, start=start_position_to_message(start))
    return await broker.consuming.open_reader(client, native, port, _FEATURES)


async def _reader_start(shard: ServedShard, partition: Partition, named: pb.MessageId) -> StartPosition:
    if ids.predates(named.ledger, shard.log.record):
        return Anchor.EARLIEST  # A reader continues in a topic that was deleted and created again.
    offset = await offset_at_id(shard, partition.record, named)
    return AtOffset(offset) if offset > shard.log.kept_from else Anchor.EARLIEST


def _initial(request: pb.Subscribe) -> Anchor:
    return Anchor.EARLIEST if request.from_earliest else Anchor.LATEST
