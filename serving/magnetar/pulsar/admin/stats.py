"""The routes for the statistics of topics.

Clients read a missing figure as 0, so the figures that monitors use are always there, or the request fails. A caller
that may list the topic's subscriptions gets all figures. The names of clients need `produce` or `consume`.
"""

from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from itertools import zip_longest
from typing import Any

from magnetar.catalog.partitions import partition_shards
from magnetar.catalog.policy import policy_of
from magnetar.metadata.model.records import SubscriptionRecord, SubscriptionType, TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar import ids
from magnetar.pulsar.admin.call import Call, HttpProblem
from magnetar.pulsar.protocol.names import shown
from magnetar.pulsar.topics import names_of, partition_count
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.dispatch.flow import CONSUMER_UNACKED_MAX, SUBSCRIPTION_UNACKED_MAX
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.names import NON_DURABLE

Shards = Sequence[pb.DescribeShardResponse]


async def of_topic(call: Call) -> dict[str, Any]:
    record, shard_id = await call.record(), await call.shard_id()
    subscriptions, shards = await _described(call, [shard_id] if shard_id else [one.shard_id for one in record.shards])
    return _stats(call, record, subscriptions, shards)


async def of_partitions(call: Call) -> dict[str, Any]:
    name, record = call.whole_topic(), await call.record()
    if not partition_count(record):
        raise HttpProblem(f"the topic is not partitioned: ask for its stats (topic=`{name}`)", HTTPStatus.NOT_FOUND)
    subscriptions, shards = await _described(call, [one.shard_id for one in record.shards])
    names = dict(zip(partition_shards(record), names_of(record), strict=False))
    each = [] if call.request.query.get("perPartition") == "false" else shards
    return {
        **_stats(call, record, subscriptions, shards),
        "metadata": {"partitions": partition_count(record)},
        "partitions": {
            str(names[one.shard.shard_id]): _stats(call, record, subscriptions, [one])
            for one in each
            if one.shard.shard_id in names
        },
    }


async def internal(call: Call) -> dict[str, Any]:
    """Shows the partition as the one ledger that its message ids name. Each message counts as an entry."""
    records, [found] = await _described(call, [await call.only_shard_id()])
    shard = found.shard
    ledger = ids.ledger_id_of(shard.shard_id, found.traffic.created_us, found.traffic.lost_ends)
    entries = shard.end_offset - shard.start_offset
    size_bytes = shard.evicted_bytes + sum(one.bytes for one in shard.segments)
    return {
        "entriesAddedCounter": shard.end_offset,
        "numberOfEntries": entries,
        "totalSize": size_bytes,
        "currentLedgerEntries": entries,
        "currentLedgerSize": size_bytes,
        "lastConfirmedEntry": f"{ledger}:{ids.entry_before(shard.end_offset)}",
        "state": "WriteFailed" if shard.stalled_because else "LedgerOpened",
        "ledgers": [{"ledgerId": ledger, "entries": entries, "size": size_bytes}],
        "cursors": {
            shown(record.name): {
                "markDeletePosition": f"{ledger}:{ids.entry_before(cursor.floor)}",
                "messagesConsumedCounter": cursor.floor + cursor.acked_above_floor,
            }
            for record, subscription in zip(records, found.subscriptions, strict=True)
            for cursor in subscription.shards
        },
    }


async def _described(call: Call, shard_ids: Sequence[int]) -> tuple[Sequence[SubscriptionRecord], Shards]:
    records = await call.broker.topics.subscriptions.all(call.name.topic)
    ask = partial(call.ask_owner, segments=True, ages=True, subscriptions=[record.name for record in records])
    shards = await bounded_map(ask, shard_ids)
    return records, shards


def _stats(call: Call, topic: TopicRecord, records: Sequence[SubscriptionRecord], shards: Shards) -> dict[str, Any]:
    described = {}
    for number, record in enumerate(records):
        parts = [(one.subscriptions[number], one.traffic.subscriptions[number]) for one in shards]
        if any(part.shards for part, _ in parts):
            described[shown(record.name)] = _subscription(call, record, parts)
    published = _flow("In", [one.traffic.published for one in shards])
    ages = {one.subscription: 0.0 for shard in shards for one in shard.subscriptions}
    for one in (one for shard in shards for one in shard.subscriptions):
        ages[one.subscription] = max(ages[one.subscription], one.oldest_age_s)
    oldest = max(ages, key=ages.__getitem__, default="")
    keeping = policy_of(topic, call.broker.topics.policies.known).keeping
    has_names = call.context.allows(Rule.PRODUCE, Resource(topic.topic))
    return {
        **published,
        **_flow("Out", [one.delivered for shard in shards for one in shard.traffic.subscriptions]),
        "msgInCounter": sum(one.shard.end_offset for one in shards),
        "averageMsgSize": published["msgThroughputIn"] / (published["msgRateIn"] or 1),
        "storageSize": sum(one.shard.evicted_bytes + sum(part.bytes for part in one.shard.segments) for one in shards),
        "offloadedStorageSize": sum(one.shard.archive.end_bytes - one.shard.archive.start_bytes for one in shards),
        "backlogSize": max((one["backlogSize"] for one in described.values()), default=0),
        "backlogQuotaLimitSize": keeping.quota_bytes or -1,
        "oldestBacklogMessageAgeSeconds": int(ages[oldest]) if ages.get(oldest) else -1,
        "oldestBacklogMessageSubscriptionName": shown(oldest) if ages.get(oldest) else None,
        "earliestMsgPublishTimeInBacklogs": _time_ms(call, ages.get(oldest, 0)),
        "deduplicationStatus": "Enabled" if keeping.pulsar_deduplication else "Disabled",
        "ownerBroker": shards[0].shard.owner if len(shards) == 1 else None,
        "publishers": [publisher for one in shards for publisher in _publishers(one.traffic, has_names)],
        "subscriptions": described,
    }


def _publishers(traffic: pb.ShardTraffic, has_names: bool) -> list[dict[str, object]]:
    return [
        {"producerName": name * has_names}
        | ({"clientVersion": details.software, "metadata": dict(details.labels)} if has_names and details else {})
        for name, details in zip_longest(traffic.producers, traffic.producer_details)
    ]


def _subscription(
    call: Call, record: SubscriptionRecord, parts: Sequence[tuple[pb.SubscriptionDescription, pb.SubscriptionTraffic]]
) -> dict[str, Any]:
    cursors = [one for part, _ in parts for one in part.shards]
    consumers = [one for part, _ in parts for one in part.consumers]
    if record.type is SubscriptionType.STREAM:
        kind = "Exclusive" if all(one.active for one in consumers) else "Failover"
    else:
        kind = (
            "None" if record.type is not SubscriptionType.QUEUE else "Key_Shared" if record.is_key_ordered else "Shared"
        )
    is_queue, is_durable = record.type is SubscriptionType.QUEUE, not record.name.endswith(NON_DURABLE)
    has_names = call.context.allows(Rule.CONSUME, Resource(record.topic, record.name))
    backlog, delayed = sum(one.backlog_messages for one in cursors), sum(one.delayed_messages for _, one in parts)
    active = next((one.consumer for one in consumers if one.active and has_names and not is_queue), None)
    return {
        **_flow("Out", [one.delivered for _, one in parts]),
        "type": kind,
        "durable": is_durable,
        "isDurable": is_durable,
        "msgBacklog": backlog,
        "msgBacklogNoDelayed": max(0, backlog - delayed),
        "msgDelayed": delayed,
        "backlogSize": sum(one.backlog_bytes for one in cursors),
        "earliestMsgPublishTimeInBacklog": _time_ms(call, max(part.oldest_age_s for part, _ in parts)),
        "unackedMessages": sum(one.unacked_messages for one in cursors),
        "blockedSubscriptionOnUnackedMsgs": is_queue
        and any(one.unacked_messages >= SUBSCRIPTION_UNACKED_MAX for one in cursors),
        "lastConsumedTimestamp": max(one.delivered_us for _, one in parts) // 1000,
        "lastAckedTimestamp": max(one.acknowledged_us for _, one in parts) // 1000,
        "activeConsumerName": active,
        "consumers": [
            {
                "consumerName": one.consumer * has_names,
                "clientVersion": one.client * has_names,
                "metadata": dict(one.labels) if has_names else {},
                "availablePermits": one.credit_messages,
                "unackedMessages": one.unacked_messages,
                "blockedConsumerOnUnackedMsgs": is_queue and one.unacked_messages >= CONSUMER_UNACKED_MAX,
            }
            for one in consumers
        ],
    }


def _flow(direction: str, parts: Sequence[pb.Throughput]) -> dict[str, float]:
    return {
        f"msgRate{direction}": sum(one.messages_per_s for one in parts),
        f"msgThroughput{direction}": sum(one.bytes_per_s for one in parts),
        f"msg{direction}Counter": sum(one.messages for one in parts),
        f"bytes{direction}Counter": sum(one.bytes for one in parts),
    }


def _time_ms(call: Call, age_s: float) -> int:
    return int(call.broker.now_us() / 1000 - age_s * 1000) if age_s else 0
