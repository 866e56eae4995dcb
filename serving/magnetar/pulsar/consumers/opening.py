"""Checks a Subscribe command, and attaches its consumer to a subscription or opens its reader."""

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.consuming import ShardConsumer
from magnetar.metadata.model.codec import start_position_to_message
from magnetar.metadata.model.records import Anchor, AtOffset, AtTime, StartPosition
from magnetar.pulsar import ids
from magnetar.pulsar.consumers.bookmarks import Bookmark
from magnetar.pulsar.consumers.port import PulsarPort
from magnetar.pulsar.consumers.positions import offset_at_id
from magnetar.pulsar.protocol.client import PulsarClient
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.names import Name, native_name, parse_name
from magnetar.pulsar.topics import Partition
from magnetar.shard.shard import ServedShard
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire.names import NON_DURABLE
from magnetar.wire.pulsar import commands_pb2 as pb

_QUEUES = (pb.Subscribe.SHARED, pb.Subscribe.KEY_SHARED)


def check_supported(request: pb.Subscribe) -> None:
    if request.type == pb.Subscribe.KEY_SHARED and request.key_sharing.has_fixed_ranges:
        raise Refusal("sticky hash ranges are not supported: let the broker divide the keys, which is the default")
    if request.replicated:
        raise Refusal("replicated subscriptions are not supported for Pulsar's clients: turn that option off")


def subscription_of(request: pb.Subscribe) -> str:
    """Returns the native name of the consumer's subscription, or "" if the consumer is a reader."""
    if not request.durable and request.type not in _QUEUES:
        return ""
    is_durable = request.durable and parse_name(request.topic).is_persistent
    return native_name("subscription", request.subscription, "" if is_durable else NON_DURABLE)


async def attach(
    broker: BrokerApi, client: PulsarClient, partition: Partition, request: pb.Subscribe, port: PulsarPort
) -> ShardConsumer | None:
    await broker.topics.admit_pulsar(partition.record, marks=True)
    is_queue, name = request.type in _QUEUES, subscription_of(request)
    if (shard := broker.lookup.served(partition.shard_id)) is not None:
        _check_durability(shard, name)
        await _probe_holder(shard, name, client)
    native = broker_pb2.OpenSubscription(
        topic=partition.record.topic,
        shard_id=partition.shard_id,
        subscription=name,
        type=metadata_pb2.SUBSCRIPTION_TYPE_QUEUE if is_queue else metadata_pb2.SUBSCRIPTION_TYPE_STREAM,
        key_ordered=request.type == pb.Subscribe.KEY_SHARED,
        start=start_position_to_message(_initial(request, partition.name)),
        consumer=port.name,
        dead_letter_topic="",
    )
    return await broker.consuming.subscribe(client, native, port, is_native=False, alone=True, admit=port.admit)


def _check_durability(shard: ServedShard, name: str) -> None:
    other = name.removesuffix(NON_DURABLE) if name.endswith(NON_DURABLE) else name + NON_DURABLE
    if other in shard.log.cursors and name not in shard.log.cursors and Name(shard.topic).is_persistent:
        raise Refusal(
            f"a durable and a non-durable subscription cannot share a name: choose another (subscription=`{name}`)"
        )


async def _probe_holder(shard: ServedShard, name: str, client: PulsarClient) -> None:
    """Frees an Exclusive subscription whose consumer no longer responds."""
    holder = next(iter(shard.subscriptions[name].ports), None) if name in shard.subscriptions else None
    if isinstance(holder, PulsarPort) and holder.type == pb.Subscribe.EXCLUSIVE and holder.connection is not client:
        await holder.connection.probe()


async def open_reader(
    broker: BrokerApi,
    client: PulsarClient,
    partition: Partition,
    request: pb.Subscribe,
    port: PulsarPort,
    resumed: pb.MessageId | None,
) -> tuple[ShardConsumer | None, Bookmark]:
    """Opens a reader at `resumed`, or else at its bookmark, or else where the request says."""
    shard = await broker.lookup.shard(partition.record.topic, partition.shard_id, may_wait=True)
    bookmark = Bookmark(shard, request, broker.now_us)
    start: StartPosition
    if resumed is not None:
        start = await _reader_start(shard, partition, resumed)
    elif bookmark.offset is not None:
        start = AtOffset(bookmark.offset)
    elif not partition.name.is_persistent:
        start = Anchor.LATEST
    elif request.start_seconds_ago:
        start = AtTime(max(1, broker.now_us() - 1_000_000 * request.start_seconds_ago))
    elif request.HasField("start_id"):
        start = await _reader_start(shard, partition, request.start_id)
    else:
        start = _initial(request, partition.name)
    is_relative = isinstance(start, AtTime) or start is Anchor.LATEST or request.start_id.ledger == ids.LATEST_ID
    if is_relative or resumed is not None or bookmark.offset is not None:
        offset = max(await shard.position(start), shard.log.kept_from)
        await bookmark.store(offset)
        start = AtOffset(offset) if offset > shard.log.kept_from else Anchor.EARLIEST
    native = broker_pb2.OpenReader(topic=shard.topic, shard_id=shard.shard_id, start=start_position_to_message(start))
    return await broker.consuming.open_reader(client, native, port, is_native=False), bookmark


async def _reader_start(shard: ServedShard, partition: Partition, named: pb.MessageId) -> StartPosition:
    if ids.predates(named.ledger, shard.log.record):
        return Anchor.EARLIEST  # A reader continues in a topic that was deleted and created again.
    offset = await offset_at_id(shard, partition.record, named)
    return AtOffset(offset) if offset > shard.log.kept_from else Anchor.EARLIEST


def _initial(request: pb.Subscribe, name: Name) -> Anchor:
    return Anchor.EARLIEST if request.from_earliest and name.is_persistent else Anchor.LATEST
