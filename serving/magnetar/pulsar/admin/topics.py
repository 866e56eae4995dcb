"""The routes that look up, list, create, delete, move and compact topics."""

from __future__ import annotations

from http import HTTPStatus

from magnetar.catalog.partitions import partition_shards
from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar.admin.call import Call, HttpProblem, number_from, unsupported
from magnetar.pulsar.protocol.names import Name
from magnetar.pulsar.topics import names_of, partition_count
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import compaction_pb2


async def lookup(call: Call) -> dict[str, str]:
    if call.request.query.get("listenerName"):
        raise unsupported("listener names are not supported: remove the client's listener name")
    address = await call.topics.owner(call.context, str(call.name), call.request.local)
    return {"brokerUrl": f"pulsar://{address}", "brokerUrlTls": f"pulsar+ssl://{address}"}


async def listing(call: Call) -> list[str]:
    call.context.check(Rule.TOPIC, Resource())
    if call.request.query.get("mode") == "NON_PERSISTENT":
        return []
    return [str(name) for one in await call.topics.listing(call.context, call.namespace) for name in names_of(one)]


async def partitioned(call: Call) -> list[str]:
    call.context.check(Rule.TOPIC, Resource())
    records = await call.topics.listing(call.context, call.namespace)
    return [str(Name(record.topic)) for record in records if partition_count(record)]


async def non_persistent(call: Call) -> list[str]:
    """Pulsar's tools ask for both kinds of topics whenever they list a namespace."""
    call.context.check(Rule.TOPIC, Resource())
    return []


async def partitions(call: Call) -> dict[str, int]:
    may_create = call.flag("checkAllowAutoCreation")
    return {"partitions": await call.topics.count(call.context, str(call.name), may_create)}


async def create(call: Call) -> None:
    await _create(call, 0)


async def create_partitioned(call: Call) -> None:
    is_object = call.request.body.lstrip().startswith(b"{")
    count = call.body(dict).get("partitions") if is_object else call.body(int)
    await _create(call, number_from(1, count, "the number of partitions"))


async def _create(call: Call, count: int) -> None:
    topic, context = call.whole_topic(), call.context.for_method("CreateTopic")
    context.check(Rule.ADMIN, Resource(topic))
    with context.auditing(pb.CreateTopicRequest(topic=topic, partitions=count)):
        await call.topics.create(context, topic, count)


async def add_partitions(call: Call) -> None:
    topic, total = call.whole_topic(), number_from(1, call.body(int), "the number of partitions")
    if not partition_count(await call.record()):
        raise HttpProblem(f"the topic is not partitioned: create a new topic (topic=`{topic}`)", HTTPStatus.CONFLICT)
    await call.native(pb.AddPartitionsRequest(topic=topic, total=total), pb.AddPartitionsResponse)


async def delete(call: Call, *, is_partitioned: bool = False) -> None:
    topic = call.whole_topic()
    call.context.check(Rule.ADMIN, Resource(topic))
    if bool(partition_count(await call.record())) != is_partitioned:
        problem = (
            "is not partitioned: remove /partitions from" if is_partitioned else "is partitioned: add /partitions to"
        )
        raise HttpProblem(f"the topic {problem} the path (topic=`{topic}`)", HTTPStatus.CONFLICT)
    if not call.flag("force"):
        found = await call.native(pb.ListSubscriptionsRequest(topic=topic), pb.ListSubscriptionsResponse)
        if any(one.consumers or one.uncounted_shards for one in found.subscriptions):
            raise HttpProblem(f"the topic may have consumers: close them, or pass force=true (topic=`{topic}`)")
    await call.native(pb.DeleteTopicRequest(topic=topic), pb.DeleteTopicResponse)
    await call.broker.schemas.delete(call.context.for_method("DeleteSchemas"), topic)


async def unload(call: Call) -> None:
    """Moves each shard to another broker, which makes its clients reconnect."""
    named = await call.shard_id()
    found = await call.native(pb.ListBrokersRequest(), pb.ListBrokersResponse)
    serving = [one.broker_id for one in found.brokers if one.state == pb.BROKER_STATE_SERVING]
    for shard_id in [named] if named else partition_shards(await call.record()):
        others = [one for one in serving if one != call.broker.lookup.owner(shard_id)]
        if not others:
            raise HttpProblem("no other broker can take the topic: start one first")
        request = pb.MoveShardRequest(shard_id=shard_id, to_broker_id=others[shard_id % len(others)], reason="unload")
        await call.native(request, pb.MoveShardResponse)


async def compact(call: Call) -> None:
    """The native service refuses a topic without a compaction policy, whose history compaction would destroy."""
    await call.native(compaction_pb2.CompactTopicRequest(topic=call.whole_topic()), compaction_pb2.CompactTopicResponse)


async def compaction(call: Call) -> dict[str, str]:
    request = compaction_pb2.CompactTopicRequest(topic=call.whole_topic(), dry_run=True)
    state = await call.native(request, compaction_pb2.CompactTopicResponse)
    return {"status": "RUNNING" if state.end_offsets else "SUCCESS", "lastError": state.problem}
