"""The routes that look up, list, create, delete, move and compact topics."""

from collections.abc import Iterable
from http import HTTPStatus

from magnetar.catalog.partitions import partition_shards
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import RpcError
from magnetar.pulsar.admin.call import Call, HttpProblem, number_from, unsupported
from magnetar.pulsar.protocol.names import Name
from magnetar.pulsar.topics import names_of, partition_count
from magnetar.pulsar.unloading import closers_at
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, compaction_pb2


async def lookup(call: Call) -> dict[str, str]:
    if call.request.query.get("listenerName"):
        raise unsupported("listener names are not supported: remove the client's listener name")
    address = await call.topics.owner(call.context, str(call.name), call.request.local)
    return {"brokerUrl": f"pulsar://{address}", "brokerUrlTls": f"pulsar+ssl://{address}"}


async def listing(call: Call) -> list[str]:
    return [str(name) for record in await _listed(call) for name in names_of(record)]


async def partitioned(call: Call) -> list[str]:
    return [str(Name(record.topic)) for record in await _listed(call) if partition_count(record)]


async def _listed(call: Call) -> list[TopicRecord]:
    call.context.check(Rule.DESCRIBE, Resource())
    mode = call.variables.get("domain", "").upper().replace("-", "_") or call.request.query.get("mode")
    kinds = mode in ("NON_PERSISTENT", "ALL"), mode != "NON_PERSISTENT"
    records = await call.topics.listing(call.context, call.namespace, Rule.DESCRIBE)
    return [record for record in records if kinds[Name(record.topic).is_persistent]]


async def partitions(call: Call) -> dict[str, int]:
    may_create = call.flag("checkAllowAutoCreation")
    return {"partitions": await call.topics.count(call.context, str(call.name), may_create, Rule.DESCRIBE)}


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
        shards = await bounded_map(call.ask_owner, partition_shards(await call.record()))
        if any(one.traffic.producers for one in shards):
            raise HttpProblem(f"the topic has producers: close them, or pass force=true (topic=`{topic}`)")
    await delete_with_schemas(call, [topic])


async def delete_with_schemas(call: Call, topics: Iterable[str]) -> None:
    for topic in topics:
        try:
            await call.native(pb.DeleteTopicRequest(topic=topic), pb.DeleteTopicResponse)
        except RpcError as error:  # A schedule topic is deleted together with its source.
            if error.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                raise
        await call.broker.schemas.delete(call.context.for_method("DeleteSchemas"), topic)


async def unload(call: Call) -> None:
    """Moves each shard to another broker, which makes its clients reconnect. Without one, they only reconnect."""
    named = await call.shard_id()
    found = await call.native(pb.ListBrokersRequest(), pb.ListBrokersResponse)
    serving = [one.broker_id for one in found.brokers if one.state == pb.BROKER_STATE_SERVING]
    for shard_id in [named] if named else partition_shards(await call.record()):
        others = [one for one in serving if one != call.broker.lookup.owner(shard_id)]
        if not others:
            _reconnect(call, shard_id)
            continue
        request = pb.MoveShardRequest(shard_id=shard_id, to_broker_id=others[shard_id % len(others)], reason="unload")
        await call.native(request, pb.MoveShardResponse)


def _reconnect(call: Call, shard_id: int) -> None:
    context = call.context.for_method("MoveShard")
    context.check(Rule.OPERATE, None)
    with context.auditing(pb.MoveShardRequest(shard_id=shard_id, reason="unload")):
        if (shard := call.broker.lookup.served(shard_id)) is not None:
            for close in list(closers_at(shard).values()):
                close()


async def compact(call: Call) -> None:
    """The native service refuses a topic without a compaction policy, whose history compaction would destroy."""
    await call.native(compaction_pb2.CompactTopicRequest(topic=call.whole_topic()), compaction_pb2.CompactTopicResponse)


async def compaction(call: Call) -> dict[str, str]:
    request = compaction_pb2.CompactTopicRequest(topic=call.whole_topic(), dry_run=True)
    state = await call.native(request, compaction_pb2.CompactTopicResponse)
    return {"status": "RUNNING" if state.end_offsets else "SUCCESS", "lastError": state.problem}
