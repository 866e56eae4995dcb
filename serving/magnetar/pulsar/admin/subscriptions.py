"""The routes that list, create, move and delete subscriptions."""

from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar.admin.call import Call, HttpProblem, unsupported
from magnetar.pulsar.ids import LATEST_ID
from magnetar.pulsar.protocol.names import shown
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1.metadata_pb2 import StartPosition


async def listing(call: Call) -> list[str]:
    shard_id = await call.shard_id()
    records = await call.broker.topics.subscriptions.all(call.name.topic)
    return [shown(record.name) for record in records if shard_id not in record.excluded_shards]


async def create(call: Call) -> None:
    """Creates a subscription, and the topic if necessary. The first consumer decides the type."""
    topic, name = call.whole_topic(), call.subscription
    call.context.check(Rule.CONSUME, Resource(topic, name))
    if not call.name.is_persistent:
        raise unsupported("the subscriptions of a non-persistent topic last only while they have consumers")
    if call.flag("replicated"):
        raise unsupported("the subscriptions of Pulsar's clients cannot be geo-replicated: pass replicated=false")
    start = _position(call.body(dict, {"ledgerId": LATEST_ID}))
    await call.topics.check_read(topic)
    await call.topics.record(call.context, topic, may_create=True)
    request = pb.CreateSubscriptionRequest(topic=topic, subscription=name, start=start)
    await call.native(request, pb.CreateSubscriptionResponse)


async def delete(call: Call) -> None:
    topic, name = call.whole_topic(), call.subscription
    if not call.flag("force"):
        found = await describe(call, name)
        if found.consumers or found.uncounted_shards:
            raise HttpProblem("the subscription may have consumers: close them, or pass force=true")
    await call.native(pb.DeleteSubscriptionRequest(topic=topic, subscription=name), pb.DeleteSubscriptionResponse)


async def describe(call: Call, name: str) -> pb.SubscriptionDescription:
    request = pb.DescribeSubscriptionRequest(topic=call.name.topic, subscription=name)
    return (await call.native(request, pb.DescribeSubscriptionResponse)).subscription


async def skip_all(call: Call) -> None:
    await _seek(call, StartPosition(earliest=False))


async def skip(call: Call) -> None:
    if count := call.path_number("count"):
        await _skip(call, await call.only_shard_id(), count=count)


async def expire(call: Call) -> None:
    await _skip(call, await call.shard_id(), before_us=max(1, call.broker.now_us() - call.path_number("age") * 10**6))


async def _skip(call: Call, shard_id: int, count: int | None = None, before_us: int | None = None) -> None:
    request = pb.SkipMessagesRequest(
        topic=call.name.topic, subscription=call.subscription, shard_id=shard_id, count=count, before_us=before_us
    )
    await call.native(request, pb.SkipMessagesResponse)


async def reset_to_time(call: Call) -> None:
    await _seek(call, StartPosition(time_us=call.path_number("time") * 1000))


async def reset_to_id(call: Call) -> None:
    await _seek(call, _position(call.body(dict)))


async def _seek(call: Call, position: StartPosition) -> None:
    topic, name, shard_id = call.name.topic, call.subscription, await call.shard_id()
    request = pb.SeekSubscriptionRequest(topic=topic, subscription=name, position=position, shard_id=shard_id)
    await call.native(request, pb.SeekSubscriptionResponse)


def _position(message_id: dict[str, object]) -> StartPosition:
    if message_id.get("ledgerId") not in (-1, LATEST_ID):
        raise unsupported("the position must be the earliest or latest message: for another id, let a consumer seek")
    return StartPosition(earliest=message_id["ledgerId"] == -1)
