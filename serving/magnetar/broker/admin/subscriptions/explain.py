"""Admin handler that explains why a topic's messages are not being delivered or stored.

`shard/subscriptions/explain.py` derives the explanation from the reports of the shard owners.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from magnetar.broker.stats.blockers import decode_blocker, encode_blocker, encode_explanation
from magnetar.broker.stats.control_texts import with_controls
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import checked_name, topic_name
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import Anchor, SubscriptionRecord, SubscriptionType, TopicPurpose
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.dispatch.dispatcher import WaitReason
from magnetar.shard.subscriptions.explain import Blocker, Explanation, explain, on_standby
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.filters import filter_text
from magnetar.wire.names import REDRIVE, schedule_of

Responses = Mapping[int, pb.DescribeShardResponse | None]
"""The response for each shard, or None if no owner responded."""


_NO_PERMISSION = Explanation("no-right", "the caller has no permission for this subscription")
"""The cause shown for subscriptions that the caller may not use. Without a cause, they would appear to be healthy."""


class ExplainAdmin:
    def __init__(
        self, topics: TopicCatalog, owners: ShardOwners, groups: GroupReports, now_us: Callable[[], int]
    ) -> None:
        self._now_us = now_us
        self._topics = topics
        self._owners = owners
        self._groups = groups

    @rpc("ExplainSubscription", needs=Rule.CONSUME, changes=Changes.NOTHING)
    async def explain(self, request: pb.ExplainSubscriptionRequest, context: Context) -> pb.ExplainSubscriptionResponse:
        topic = topic_name(request.topic)
        layout = await self._topics.get(topic)
        known = await self._records(topic, request.subscription)
        records = [record for record in known if context.allows(Rule.CONSUME, Resource(topic, record.name))]
        names = [record.name for record in records]
        is_whole = not request.subscription
        is_compacted = policy_of(layout, self._topics.policies.known).keeping.compacts
        reasons = await bounded_map(self._owners.blocked, [shard.shard_id for shard in layout.shards])
        blocked = {shard.shard_id: why for shard, why in zip(layout.shards, reasons, strict=True) if why}
        shards = [shard.shard_id for shard in layout.shards if shard.shard_id not in blocked]
        requests = [
            pb.DescribeShardRequest(
                topic=topic,
                shard_id=shard_id,
                segments=is_whole or is_compacted,
                subscriptions=names,
                causes=True,
                open_only=request.open_only,
            )
            for shard_id in shards
        ]
        responses = await bounded_map(self._owners.describe, requests)
        by_shard = dict(zip(shards, responses, strict=True))
        by_shard |= {shard_id: _of_blocked(shard_id, why, names) for shard_id, why in blocked.items()}
        response = pb.ExplainSubscriptionResponse()
        if is_whole:
            is_subscribed = bool(known or await self._groups.of_topic(topic, open_only=request.open_only))
            of_topic = _of_publishing(topic, by_shard, is_subscribed=is_subscribed)
            of_topic += await self._of_schedule(topic, request.open_only)
            if not known:  # Otherwise the cause is listed for each subscription that it may affect.
                of_topic += explain(topic, "", list(_compacted(by_shard)))
            response.causes.extend(encode_explanation("", cause) for cause in of_topic)
        for number, record in enumerate(records):
            keeps_letters = layout.purpose is TopicPurpose.DEAD_LETTERS and record.name == REDRIVE
            causes = _of_subscription(record, number, by_shard, keeps_letters=keeps_letters)
            causes = with_controls(causes, record, layout, _backlogs(number, by_shard), self._now_us())
            response.causes.extend(encode_explanation(record.name, cause) for cause in causes)
        response.causes.extend(
            encode_explanation(record.name, _NO_PERMISSION) for record in known if record not in records
        )
        return response

    async def _of_schedule(self, topic: str, open_only: bool) -> list[Explanation]:
        """Returns the explanation for scheduled messages, which are published to the topic only when they are due."""
        found = await self._topics.find(schedule_of(topic))
        if found is None or found.record.source != topic:
            return []
        name, schedule = SCHEDULE_SUBSCRIPTION, found.record.topic
        shards = [shard.shard_id for shard in found.record.shards]
        requests = [
            pb.DescribeShardRequest(
                topic=schedule, shard_id=shard_id, subscriptions=[name], causes=True, open_only=open_only
            )
            for shard_id in shards
        ]
        responses = await bounded_map(self._owners.describe, requests)
        blockers = [
            blocker
            for response in responses
            if response is not None
            for blocker in map(decode_blocker, response.subscriptions[0].causes)
        ]
        return explain(schedule, name, [one for one in blockers if one.reason == WaitReason.SCHEDULED.value])

    async def _records(self, topic: str, name: str) -> list[SubscriptionRecord]:
        """Returns the record of the named subscription, or of all subscriptions.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND).
        """
        if not name:
            return await self._topics.subscriptions.all(topic)
        record = await self._topics.subscriptions.get(topic, checked_name("subscription", name))
        if record is None:
            raise await self._groups.no_subscription(topic, name)
        return [record]


def _of_blocked(shard_id: int, reason: str, subscriptions: list[str]) -> pb.DescribeShardResponse:
    """Returns the response for a shard that no broker can open, which blocks producers and all subscriptions."""
    causes = [encode_blocker(Blocker(WaitReason.NOT_STORED.value, shard_id, detail=reason))]
    described = [pb.SubscriptionDescription(subscription=name, causes=causes) for name in subscriptions]
    return pb.DescribeShardResponse(causes=causes, subscriptions=described)


def _of_publishing(topic: str, responses: Responses, *, is_subscribed: bool) -> list[Explanation]:
    blockers = list(_without_owner(responses))
    for shard_id, response in responses.items():
        if response is None:
            continue
        blockers += map(decode_blocker, response.causes)
        of_readers = WaitReason.OPEN_TRANSACTION.value, WaitReason.READ_FAILED.value
        explains_stall = any(cause.code not in of_readers for cause in response.causes)
        if response.shard.stalled_because and not explains_stall:
            blockers.append(Blocker(WaitReason.NOT_STORED.value, shard_id, detail=response.shard.stalled_because))
    if not is_subscribed:
        blockers.append(Blocker(WaitReason.NO_SUBSCRIPTION.value, 0))
    return explain(topic, "", blockers)


def _of_subscription(
    record: SubscriptionRecord, number: int, responses: Responses, *, keeps_letters: bool
) -> list[Explanation]:
    """Explains why one subscription is not receiving messages.

    Args:
        number: The subscription's index in the responses.
        keeps_letters: Whether the subscription retains dead letters, in which case its only consumer is
            `magnetar topics redrive`.
    """
    known = {
        shard_id: response.subscriptions[number] for shard_id, response in responses.items() if response is not None
    }
    blockers = list(_without_owner(responses))
    for described in known.values():
        blockers += map(decode_blocker, described.causes)
    cursors = [cursor for described in known.values() for cursor in described.shards]
    is_idle = not any(cursor.backlog_messages for cursor in cursors)
    blockers += _compacted(responses, None if is_idle else {cursor.shard_id: cursor.floor for cursor in cursors})
    if is_idle and record.where:
        blockers.append(Blocker(WaitReason.FILTERED.value, 0, detail=filter_text(record.where)[:500]))
    else:
        blockers = [one for one in blockers if one.reason != WaitReason.FILTERED.value]
    if record.type is SubscriptionType.STREAM:
        blockers += on_standby((one.consumer, one.active) for shard in known.values() for one in shard.consumers)
    if keeps_letters:
        waiting, without = WaitReason.DEAD_LETTERS.value, WaitReason.NO_CONSUMER.value
        blockers = [replace(one, reason=waiting) if one.reason == without else one for one in blockers]
    begun_us = (record.begun_us or record.created_us) if record.start is Anchor.LATEST else 0
    return explain(record.topic, record.name, blockers, begun_us)


def _backlogs(number: int, responses: Responses) -> dict[int, int]:
    """Returns the backlog of the subscription with this index in each shard that has counted it."""
    known = (response.subscriptions[number] for response in responses.values() if response is not None)
    return {cursor.shard_id: cursor.backlog_messages for described in known for cursor in described.shards}


def _compacted(responses: Responses, floors: Mapping[int, int] | None = None) -> Iterator[Blocker]:
    """Yields a blocker for each shard in which compaction may have removed messages.

    Args:
        floors: A subscription's first unacknowledged offset in each shard. Compaction below these offsets is ignored.
            Pass None for a subscription without a backlog, whose user may be looking for any earlier message.
    """
    for shard_id, response in responses.items():
        if response is not None:
            floor = 0 if floors is None else floors.get(shard_id, response.shard.end_offset)
            if response.shard.compacted_to > max(floor, response.shard.start_offset):
                yield Blocker(WaitReason.COMPACTED.value, shard_id)


def _without_owner(responses: Responses) -> Iterator[Blocker]:
    return (
        Blocker(WaitReason.NO_OWNER.value, shard_id) for shard_id, response in responses.items() if response is None
    )
