"""Admin handlers that peek at and skip the unacknowledged messages of a subscription.

A request is divided among the topic's shards, and each part is handled by the owner of its shard.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import partial

from magnetar.broker.admin.cancelled_keys import mark_in_descendants, waiting_among
from magnetar.broker.geo.service import GeoReplication
from magnetar.broker.geo.unsent_ids import check_arrived
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker.undo.schedules import restored_id
from magnetar.broker_api.idempotency import mark_cancelled
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, operation_refused, topic_name
from magnetar.catalog.geo_topics import with_gap
from magnetar.catalog.replicated_subscriptions import shadow_of
from magnetar.catalog.shard_history import shard_ids
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.metadata.cluster.feature_level import EnabledFeatures
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.metadata.model.records import SubscriptionRecord, SubscriptionType, TopicPurpose
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.rpc.offset_ranges import SCOPE_RANGES_MAX, scope_text
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.dispatch.skipped import SkipOutcome
from magnetar.shard.scheduling.scheduled_batch import due_time_in
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.scheduling.senders import was_sent_by
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.unacknowledged import DeliveryState, Located, divide_by_backlog, end_of, located
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from magnetar.wire.names import LINK, SCHEDULE_SUFFIX, retains_messages
from magnetar.wire.selection import to_mask

SKIPPED_RANGES_AT_ONCE = 500
ANSWER_S = 1.0
"""How long a skip waits for consumers to say whether their messages are running. Without an answer, they are."""

PEEKED_MAX = 1_000
PEEKED_BYTES_MAX = 4 << 20
"""Total size of batches after which a response ends. The last batch may exceed the limit."""

CHECKED_AT_ONCE = 100
"""Number of message groups examined before yielding to the broker's other tasks."""

STATES = {
    DeliveryState.WAITING: pb.DELIVERY_STATE_WAITING,
    DeliveryState.PENDING: pb.DELIVERY_STATE_PENDING,
    DeliveryState.DELAYED: pb.DELIVERY_STATE_DELAYED,
}


class MessageAdmin:
    def __init__(
        self,
        topics: TopicCatalog,
        owners: ShardOwners,
        groups: GroupReports,
        geo: Callable[[], GeoReplication],
        features: EnabledFeatures,
    ) -> None:
        self._features = features
        self._geo = geo
        self._topics = topics
        self._owners = owners
        self._groups = groups

    # --- peek ---

    @rpc("PeekSubscription", needs=Rule.CONSUME, changes=Changes.NOTHING)
    async def peek(self, request: pb.PeekSubscriptionRequest, _context: Context) -> pb.PeekSubscriptionResponse:
        topic, name = topic_name(request.topic), checked_name("subscription", request.subscription)
        limit = min(request.limit or PEEKED_MAX, PEEKED_MAX)
        if request.passed_on:
            shard = await self._owners.find_here(topic, request.shard_id)
            return await _peek(shard, name, request, limit)
        record = await self._record(topic, name)
        if request.state == pb.DELIVERY_STATE_DELAYED and record.type is SubscriptionType.STREAM:
            raise invalid_argument(
                "a stream subscription has no delayed messages, because it delivers in order: ask for `pending` or "
                f"`waiting` (subscription=`{name}`)"
            )
        response = pb.PeekSubscriptionResponse()
        for shard_id in sorted(shard.shard_id for shard in (await self._topics.get(topic)).shards):
            if shard_id < request.shard_id:
                continue
            if limit <= 0 or response.ByteSize() >= PEEKED_BYTES_MAX:
                response.more = True
                break
            part = await self._peek_shard(topic, name, shard_id, request, limit)
            limit -= sum(len(batch.messages) for batch in part.batches)
            response.batches.extend(part.batches)
            if part.more:
                response.more = True
                break
        return response

    async def _peek_shard(
        self, topic: str, name: str, shard_id: int, request: pb.PeekSubscriptionRequest, limit: int
    ) -> pb.PeekSubscriptionResponse:
        first = request.first_offset if shard_id == request.shard_id else 0
        part = pb.PeekSubscriptionRequest(
            topic=topic, subscription=name, state=request.state, limit=limit, first_offset=first
        )
        return await self._owners.ask_owner(
            shard_id,
            "PeekSubscription",
            part,
            lambda shard: _peek(shard, name, part, limit),
            pb.PeekSubscriptionResponse,
        )

    # --- skip ---

    @rpc("SkipMessages", needs=Rule.SKIP, changes=Changes.AUDITED)
    async def skip(self, request: pb.SkipMessagesRequest, context: Context) -> pb.SkipMessagesResponse:
        topic, name = topic_name(request.topic), request.subscription
        if name != LINK:
            checked_name("subscription", name)
        if request.passed_on:
            shard = await self._owners.find_here(topic, request.shard_id)
            return await self._skip_here(shard, name, request)
        if name == LINK:
            context.check(Rule.ADMIN, Resource(topic))
            if not request.HasField("offset") or request.ranges:
                raise invalid_argument("replication can skip only one batch at a time: name one of its messages by id")
        if name == SCHEDULE_SUBSCRIPTION and request.HasField("offset") and topic.endswith(SCHEDULE_SUFFIX):
            request = await self._with_local_id(topic, request)
        record = await self._record(topic, name)
        if await self._was_never_scheduled(topic, request):
            return pb.SkipMessagesResponse(states=pb.SkippedStates(finished=1))
        parts = await self._parts(topic, name, request)
        if not context.allows(Rule.CONSUME, Resource(topic, name)):
            batch = await self._waiting_batch(topic, name, request)
            if not batch:
                return pb.SkipMessagesResponse(states=pb.SkippedStates(finished=1))
            if name != SCHEDULE_SUBSCRIPTION or not was_sent_by(batch, context.caller.principal):
                context.check(Rule.CONSUME, Resource(topic, name))
        responses = await bounded_map(self._skip_in, parts)
        response = _total(responses)
        if request.HasField("offset") and response.HasField("states") and not response.states.ListFields():
            response.states.finished = 1
        is_listed = request.is_listed or not request.HasField("offset")
        if is_listed and response.messages and not request.dry_run and (only := scope_text(response.ranges)):
            await self._topics.subscriptions.note_move(record, only, is_seek=False)
        return response

    async def _with_local_id(self, topic: str, request: pb.SkipMessagesRequest) -> pb.SkipMessagesRequest:
        """Returns the request to cancel a scheduled message, with the id that the message has in this cluster."""
        if (local := await self._find_scheduled(topic, request)) is None:
            await check_arrived(self._topics, self._geo(), topic, request.shard_id, request.offset)
            local = await self._find_scheduled(topic, request)  # The message may have arrived in the meantime.
        return local or request

    async def _find_scheduled(self, topic: str, request: pb.SkipMessagesRequest) -> pb.SkipMessagesRequest | None:
        """Like `_with_local_id`, but returns None if this cluster knows neither the id's shard nor a copy."""
        try:
            layout, local = await self._topics.get(topic), copy(request)
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                raise
            return None
        if layout.purpose is not TopicPurpose.SCHEDULE:
            return request
        if (restored := restored_id(layout, request.shard_id, request.offset)) is not None:
            local.shard_id, local.offset = restored
            return local
        local.shard_id, local.offset = await self._geo().subscriptions.locate_scheduled(
            layout, (request.shard_id, request.offset), is_original=request.is_original_id
        )
        return local if local != request or local.shard_id in shard_ids(layout) else None

    async def _skip_here(self, shard: ServedShard, name: str, part: pb.SkipMessagesRequest) -> pb.SkipMessagesResponse:
        if name == LINK and part.ranges and not part.dry_run:
            end = max(one.end_offset for one in part.ranges)
            await self._topics.change(shard.topic, lambda record: with_gap(record, shard.shard_id, end))
        if name == SCHEDULE_SUBSCRIPTION and not part.dry_run:
            await self._mark_keys(shard, part)
            await self._cancel_moved_copies(shard, part)
        outcome = SkipOutcome()
        response = await _skip(shard, name, part, outcome, for_undo=SAFE_DEFAULTS in self._features)
        await _add_states(response, outcome)
        if response.messages and not part.dry_run and SchedulerTask in shard.work:
            await self._geo().subscriptions.share_cancellation(shard)
        return response

    async def _mark_keys(self, shard: ServedShard, part: pb.SkipMessagesRequest) -> None:
        if SchedulerTask in shard.work and (offsets := waiting_among(shard, part)):
            await mark_cancelled(shard, shard.shard_id, offsets)
            if shard.is_sealed and SAFE_DEFAULTS in self._features:
                await mark_in_descendants(self._topics, self._owners, shard, offsets)

    async def _cancel_moved_copies(self, shard: ServedShard, part: pb.SkipMessagesRequest) -> None:
        """Cancels what an interrupted move has left of one message. The original goes last, so a retry finds it."""
        role, scheduler = self._topics.geo.of_topic(shard.topic), shard.work.find(SchedulerTask)
        is_single = [one.end_offset - one.first_offset for one in part.ranges] == [1]
        if is_single and scheduler is not None and role is not None and role.is_failover:
            for offset in await scheduler.moved_copies(part.ranges[0].first_offset):
                await _skip(shard, SCHEDULE_SUBSCRIPTION, pb.SkipMessagesRequest(offset=offset), SkipOutcome())

    async def _was_never_scheduled(self, topic: str, request: pb.SkipMessagesRequest) -> bool:
        """Returns whether the request tries to cancel a scheduled message that was published directly to its topic.

        That happens if the message was already due when it was sent.
        """
        if not request.HasField("offset") or (await self._topics.get(topic)).purpose is not TopicPurpose.SCHEDULE:
            return False
        source = await self._topics.get(topic.removesuffix(SCHEDULE_SUFFIX))
        return any(shard.shard_id == request.shard_id for shard in source.shards)

    async def _waiting_batch(self, topic: str, name: str, request: pb.SkipMessagesRequest) -> bytes:
        """Returns the batch of the requested message, or b"" if that message is not waiting."""
        wanted = pb.PeekSubscriptionRequest(shard_id=request.shard_id, first_offset=request.offset)
        for found in (await self._peek_shard(topic, name, request.shard_id, wanted, 1)).batches:
            if found.first_offset + found.messages[0].index == request.offset:
                return found.batch
        return b""

    async def _skip_in(self, part: pb.SkipMessagesRequest) -> pb.SkipMessagesResponse:
        """Skips messages in one shard.

        The request is first converted to explicit offsets. Unlike a request to skip a number of messages, such a
        request can safely be repeated if the shard moves to another broker.
        """
        found = part if part.ranges else None
        if found is None:
            plan = pb.SkipMessagesRequest()
            plan.CopyFrom(part)
            plan.dry_run = True
            planned = await self._skip_at_owner(plan)
            if part.dry_run or not planned.messages:
                return planned
            found = pb.SkipMessagesRequest(
                topic=part.topic, subscription=part.subscription, shard_id=part.shard_id, ranges=planned.ranges
            )
        return await self._skip_at_owner(found)

    async def _skip_at_owner(self, part: pb.SkipMessagesRequest) -> pb.SkipMessagesResponse:
        name = part.subscription
        return await self._owners.ask_owner(
            part.shard_id,
            "SkipMessages",
            part,
            lambda shard: self._skip_here(shard, name, part),
            pb.SkipMessagesResponse,
        )

    async def _parts(self, topic: str, name: str, request: pb.SkipMessagesRequest) -> list[pb.SkipMessagesRequest]:
        """Splits the request into one request for each affected shard."""
        shards = [shard.shard_id for shard in (await self._topics.get(topic)).shards]

        def part(shard_id: int) -> pb.SkipMessagesRequest:
            found = pb.SkipMessagesRequest()
            found.CopyFrom(request)
            found.shard_id = shard_id
            del found.ranges[:]
            found.ranges.extend(one for one in request.ranges if one.shard_id == shard_id)
            return found

        if request.shard_id in shards and request.WhichOneof("what") in ("count", "before_us"):
            shards = [request.shard_id]
        match request.WhichOneof("what"):
            case "count":
                parts = []
                for shard_id, count in divide_by_backlog(
                    request.count, await self._backlogs(topic, name, shards)
                ).items():
                    parts.append(part(shard_id))
                    parts[-1].count = count
                return [one for one in parts if one.count]
            case "before_us":
                return [part(shard_id) for shard_id in shards]
            case "offset":
                _check_shards(topic, [request.shard_id], shards)
                return [part(request.shard_id)]
        if not request.ranges:
            raise invalid_argument("specify the messages to skip by number, time or id")
        named = {found.shard_id for found in request.ranges}
        _check_shards(topic, named, shards)
        return [part(shard_id) for shard_id in sorted(named)]

    async def _backlogs(self, topic: str, name: str, shards: Iterable[int]) -> dict[int, int]:
        backlogs: dict[int, int] = {}
        for shard_id in shards:
            request = pb.DescribeShardRequest(topic=topic, shard_id=shard_id, subscriptions=[name])
            known = await self._owners.describe(request)
            if known is None:
                raise unavailable(
                    "the owner of a shard does not respond, so its messages cannot be counted: try again, or skip by "
                    f"time (shard=`{shard_id}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            backlogs[shard_id] = sum(cursor.backlog_messages for cursor in known.subscriptions[0].shards)
        return backlogs

    async def _record(self, topic: str, name: str) -> SubscriptionRecord:
        await self._topics.get(topic)
        record = await self._topics.subscriptions.get(topic, name)
        if record is None:
            raise await self._groups.no_subscription(topic, name)
        return record


def _total(responses: Sequence[pb.SkipMessagesResponse]) -> pb.SkipMessagesResponse:
    total = pb.SkipMessagesResponse(messages=sum(one.messages for one in responses))
    total.ranges.extend(found for one in responses for found in one.ranges)
    if all(one.HasField("states") for one in responses):
        total.states.waiting = sum(one.states.waiting for one in responses)
        total.states.running = sum(one.states.running for one in responses)
        total.states.finished = sum(one.states.finished for one in responses)
    return total


def _check_shards(topic: str, wanted: Iterable[int], shards: Iterable[int]) -> None:
    for shard_id in wanted:
        if shard_id not in shards:
            raise invalid_argument(
                f"the topic has no such shard: see `magnetar topics describe` (topic=`{topic}` shard=`{shard_id}`)"
            )


# --- responding as the owner of a shard ---


async def _peek(
    shard: ServedShard, name: str, request: pb.PeekSubscriptionRequest, limit: int
) -> pb.PeekSubscriptionResponse:
    state = next((state for state, code in STATES.items() if code == request.state), None)
    found = await find_unacknowledged(shard, name, max(request.first_offset, shard.log.start_offset), state, limit + 1)
    found = [one for one in found if one.offset < shard.log.stable_offset]
    response = pb.PeekSubscriptionResponse(more=len(found) > limit)
    size_bytes, end, peeked, present = 0, 0, pb.PeekedBatch(), b""
    returned = shard.log.cursors[name].returned if name in shard.log.cursors else None
    for one in found[:limit]:
        if one.offset >= end:
            if size_bytes >= PEEKED_BYTES_MAX:
                response.more = True
                break
            peeked, end, present = await _batch(shard, one.offset)
            size_bytes += len(peeked.batch)
            if peeked.batch:  # The batch is empty if no bookie has these messages.
                response.batches.append(peeked)
                peeked = response.batches[-1]
        index = one.offset - peeked.first_offset
        if not present or not present[index]:
            continue
        due_us = returned.due_us(one.offset) if returned and one.state is DeliveryState.DELAYED else 0
        if SchedulerTask in shard.work and peeked.batch:
            due_us = due_time_in(peeked.batch, index)
        peeked.messages.add(
            index=index,
            state=STATES[one.state],
            consumer=one.consumer,
            deliveries=0 if returned is None else returned.count(one.offset),
            due_us=due_us,
        )
    return response


async def _batch(shard: ServedShard, offset: int) -> tuple[pb.PeekedBatch, int, bytes]:
    """Returns the batch that has this message, its end offset, and a byte for each message that is 0 if it is removed.

    If no batch has the message, the batch and the bytes are empty, and the offset is that of the next batch.
    """
    [entry, *_] = await shard.log.read(offset, max_bytes=1, tail=True)
    found = pb.PeekedBatch(shard_id=shard.shard_id, publish_time_us=entry.publish_time_us)
    for batch in entry.batches:
        if batch.first_offset <= offset < batch.first_offset + batch.count:
            found.first_offset, found.batch = batch.first_offset, bytes(batch.batch)
            return found, batch.end_offset, to_mask(batch.present, batch.count)
    return found, entry.batches[0].first_offset if entry.batches else entry.end_offset, b""


async def find_unacknowledged(
    shard: ServedShard, name: str, first: int, state: DeliveryState | None, limit: int
) -> list[Located]:
    """Returns up to `limit` unacknowledged messages from offset `first`, restricted to `state` if it is given."""
    cursor, subscription = shard.log.cursors.get(name), shard.subscriptions.get(name)
    found: list[Located] = []
    if cursor is None:
        return found
    holders = (lambda start: ()) if subscription is None else subscription.facts().holders
    delayed = cursor.returned.delayed_beyond(shard.log.time_us())
    for number, group in enumerate(located(cursor, delayed, holders, first, shard.log.end_offset, state)):
        found += group
        if len(found) >= limit:
            break
        if number % CHECKED_AT_ONCE == CHECKED_AT_ONCE - 1:
            await asyncio.sleep(0)
    return found[:limit]


async def _skip(
    shard: ServedShard, name: str, request: pb.SkipMessagesRequest, outcome: SkipOutcome, *, for_undo: bool = False
) -> pb.SkipMessagesResponse:
    if _needs_end(request, shard.log.end_offset):
        await shard.check_end()
    cursor = shard.log.cursors.get(name)
    if cursor is None:
        return pb.SkipMessagesResponse()
    ranges = [(found.first_offset, found.end_offset) for found in request.ranges] or [
        await _range(shard, name, request)
    ]
    if not request.ranges and request.WhichOneof("what") != "offset":
        ranges = _unacknowledged_parts(cursor, ranges)
    start, end = shard.log.start_offset, shard.log.end_offset
    response = pb.SkipMessagesResponse()
    if (subscription := shard.subscriptions.get(name)) is not None:
        for first, last in ranges:  # Messages below the ack floor can be running if they were skipped earlier.
            subscription.find_running(first, last if request.dry_run else min(last, cursor.floor), outcome)
    if name != SCHEDULE_SUBSCRIPTION and not cursor.outgoing.offsets and not request.dry_run:
        # Concurrent acknowledgements share their writes.
        parts = [(max(first, cursor.floor, start), min(last, end)) for first, last in ranges]
        parts = [(first, last) for first, last in parts if first < last]
        for first, last in _unacknowledged_parts(cursor, parts):
            response.ranges.add(shard_id=shard.shard_id, first_offset=first, end_offset=last)
        skip = partial(shard.skip, name, for_undo=for_undo, outcome=outcome)
        response.messages = sum(await bounded_map(lambda part: skip(*part), parts, SKIPPED_RANGES_AT_ONCE))
        return response
    for first, last in ranges:
        first, last = max(first, cursor.floor, start), min(last, end)
        # Scheduled messages that are being published are not skipped, because some may already be in their target
        # topic. The scheduler may begin to publish other messages while this loop waits, so their list is read again
        # for each part.
        while part := next(_without(cursor.outgoing.offsets, first, last), None):
            unacked = cursor.backlog(part[1]) - cursor.backlog(part[0])
            response.messages += unacked if request.dry_run else await shard.skip(name, *part)
            response.ranges.add(shard_id=shard.shard_id, first_offset=part[0], end_offset=part[1])
            first = part[1]
    return response


async def _add_states(response: pb.SkipMessagesResponse, outcome: SkipOutcome) -> None:
    if outcome.unanswered:
        answered = asyncio.Event()
        outcome.on_answered = answered.set
        with suppress(TimeoutError):
            await asyncio.wait_for(answered.wait(), ANSWER_S)
    response.states.waiting = outcome.waiting(response.messages)
    response.states.running, response.states.finished = len(outcome.running), outcome.finished


def _unacknowledged_parts(cursor: Cursor, ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Leaves the first acknowledged ranges out of a skip, so that its undo does not repeat their messages."""
    parts: list[tuple[int, int]] = []
    for first, end in ranges:
        while (first := cursor.next_unacked(first)) < end:
            is_last = len(parts) >= SCOPE_RANGES_MAX - 1
            last = end if is_last else min(end, next(cursor.acked.iter_equal_or_larger(first), end))
            parts.append((first, last))
            first = last
    return parts


def _needs_end(request: pb.SkipMessagesRequest, end: int) -> bool:
    """Returns whether the request depends on where the log ends.

    If so, the broker must first confirm that it still owns the shard, because a new owner may have later messages.
    """
    if request.ranges:
        return any(found.end_offset > end for found in request.ranges)
    return request.WhichOneof("what") != "offset" or request.offset >= end


def _without(excluded: Iterable[int], first: int, end: int) -> Iterator[tuple[int, int]]:
    """Yields the ranges of first <= offset < end that lie between the excluded offsets."""
    for offset in sorted(excluded):
        if first <= offset < end:
            if first < offset:
                yield first, offset
            first = offset + 1
    if first < end:
        yield first, end


async def _range(shard: ServedShard, name: str, request: pb.SkipMessagesRequest) -> tuple[int, int]:
    """Returns the first offset and the end offset of the messages that a request selects."""
    cursor, end = shard.log.cursors[name], shard.log.end_offset
    if request.WhichOneof("what") == "count":
        return cursor.floor, end_of(cursor, request.count, end)
    if request.WhichOneof("what") == "before_us":
        return cursor.floor, await shard.log.offset_at(request.before_us)
    if request.offset >= end:
        raise invalid_argument(f"the shard has no such message yet (offset=`{request.offset}` end_offset=`{end}`)")
    if name == LINK and shard.log.start_offset <= request.offset < shard.log.stable_offset:
        # The link sends whole batches, so skipping one message would have no effect.
        found, batch_end, _ = await _batch(shard, request.offset)
        if found.batch:
            _check_not_needed(shard, found.first_offset, batch_end)
        return (found.first_offset, batch_end) if found.batch else (request.offset, request.offset + 1)
    return request.offset, request.offset + 1


def _check_not_needed(shard: ServedShard, first: int, end: int) -> None:
    """Refuses to keep messages from the peer that a replicated subscription would miss after a switch."""
    cursors = shard.log.cursors
    for name, cursor in cursors.items() if cursors[LINK].next_unacked(first) < end else ():
        if shadow_of(name) in cursors and retains_messages(name) and (offset := cursor.next_unacked(first)) < end:
            raise operation_refused(
                "a replicated subscription still needs the batch: consume its messages first, or drop them with "
                f"`magnetar subscriptions skip {shard.topic} {name} --id {shard.shard_id}:{offset}` "
                f"(offsets=`{first}-{end - 1}`)"
            )
