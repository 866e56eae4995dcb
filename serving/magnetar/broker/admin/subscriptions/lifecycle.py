"""Administration of subscriptions: create, list, describe, seek, replace the filter and delete."""

import secrets
from collections.abc import Callable, Sequence
from copy import copy
from functools import partial

from magnetar.broker.stats.backlog_by_key import merged, read_limits
from magnetar.broker.stats.describe import cursor_at
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.shard_owners import CHANGES_OWNER, ShardOwners
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, topic_name
from magnetar.catalog.layout import shard_of
from magnetar.catalog.subscription_records import requested_filter, requested_start
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.codec import start_position_from_message
from magnetar.metadata.model.controls import controls_to_message
from magnetar.metadata.model.records import AtOffset, ShardState, StartPosition, SubscriptionRecord, SubscriptionType
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from magnetar.wire.filters import filter_to_messages
from magnetar.wire.names import is_name

MARK_BYTES = 16
"""Length of the mark (a unique request ID) that the broker generates if the request has none."""

MARK_BYTES_MAX = 64
GAPS_MAX = 1_000

LAYOUTS_MAX = 3
"""Maximum attempts at a seek's dry run. It is repeated if shards are split or merged meanwhile."""

_PAUSED = "the subscription is paused"
"""A description gives this reason once, although each shard with a backlog reports it too."""


class SubscriptionAdmin:
    """Handles admin requests for subscriptions."""

    def __init__(
        self,
        topics: TopicCatalog,
        owners: ShardOwners,
        groups: GroupReports,
        now_us: Callable[[], int],
    ) -> None:
        self._topics = topics
        self._owners = owners
        self._groups = groups
        self._now_us = now_us

    @rpc("CreateSubscription", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def create(self, request: pb.CreateSubscriptionRequest, _context: Context) -> pb.CreateSubscriptionResponse:
        topic, name = topic_name(request.topic), checked_name("subscription", request.subscription)
        kind = _subscription_type(request.type)
        if request.start.HasField("shards"):
            raise invalid_argument(
                "a new subscription must start at the earliest or latest message or at a time: create it at one of "
                "those positions, then seek"
            )
        start = requested_start(request.start, await self._topics.keeping(topic))
        where = requested_filter(request.where)
        await self._topics.subscriptions.create(
            topic, name, kind, start, _checked_mark(request.mark), is_local=request.local, where=where
        )
        # Wait until every shard has a cursor for the subscription, and so retains its messages. The shards' owners
        # would also learn of the subscription from their watches, but possibly only after this response.
        await self._update_cursors(topic, name)
        return pb.CreateSubscriptionResponse()

    @rpc("SetFilter", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def set_filter(self, request: pb.SetFilterRequest, _context: Context) -> pb.SetFilterResponse:
        topic, name = topic_name(request.topic), checked_name("subscription", request.subscription)
        where = requested_filter(request.where)
        await self._topics.get(topic)
        before = await self._topics.subscriptions.set_filter(
            topic, name, where, allow_drop=request.allow_drop, dry_run=request.dry_run
        )
        if not request.dry_run:
            # No shard may skip a message by the former filter if it was published after this response. An unchanged
            # filter needs this too, because the request may be a retry.
            await self._update_cursors(topic, name)
        return pb.SetFilterResponse(before=filter_to_messages(before))

    async def _update_cursors(self, topic: str, name: str) -> None:
        """Waits until all open shards have applied the subscription's record. A sealed shard may do so later."""
        layout = await self._topics.get(topic)
        await bounded_map(
            lambda shard: (
                self._try_update_cursor(topic, shard.shard_id, name)
                if shard.state is ShardState.SEALED
                else self._owners.update_cursor_in_time(topic, shard.shard_id, name)
            ),
            layout.shards,
        )

    @rpc("ListSubscriptions", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def list_subscriptions(
        self, request: pb.ListSubscriptionsRequest, _context: Context
    ) -> pb.ListSubscriptionsResponse:
        topic = topic_name(request.topic)
        response = pb.ListSubscriptionsResponse()
        records = await self._topics.subscriptions.all(topic)
        subscriptions = await self._describe(topic, records, open_only=request.open_only)
        for described in [*subscriptions, *await self._groups.of_topic(topic, open_only=request.open_only)]:
            response.subscriptions.add(
                subscription=described.subscription,
                type=described.type,
                backlog_messages=described.backlog_messages,
                consumers=len({consumer.consumer for consumer in described.consumers}),
                uncounted_shards=described.uncounted_shards,
                where=described.where,
                controls=described.controls if described.HasField("controls") else None,
            )
        return response

    @rpc("DescribeSubscription", needs=Rule.CONSUME, changes=Changes.NOTHING)
    async def describe(
        self, request: pb.DescribeSubscriptionRequest, _context: Context
    ) -> pb.DescribeSubscriptionResponse:
        topic, name = topic_name(request.topic), request.subscription
        if request.HasField("aborted_in"):
            await self._record(topic, checked_name("subscription", name))
            return await self._explain(topic, request.aborted_in, request.gaps)
        described = None
        if name and (not is_name(name) or await self._topics.subscriptions.get(topic, name) is None):
            described = await self._groups.find(topic, name, open_only=request.open_only)
        if described is None:
            records = [await self._record(topic, checked_name("subscription", name))]
            [described] = await self._describe(topic, records, ages=True, open_only=request.open_only)
            if request.by_key and records[0].type is not SubscriptionType.STREAM:
                described.by_key.CopyFrom(await self._count_by_key(topic, described, open_only=request.open_only))
        return pb.DescribeSubscriptionResponse(subscription=described)

    async def _count_by_key(
        self, topic: str, described: pb.SubscriptionDescription, *, open_only: bool
    ) -> pb.BacklogByKey:
        limits = read_limits(described.shards)

        async def count(shard_id: int) -> pb.BacklogByKey | None:
            request = pb.DescribeShardRequest(
                topic=topic,
                shard_id=shard_id,
                subscriptions=[described.subscription],
                open_only=open_only,
                by_key_bytes=limits[shard_id],
            )
            found = await self._owners.describe(request)
            return None if found is None else found.subscriptions[0].by_key

        shards = (await self._topics.get(topic)).shards
        has_sealed = any(one.shard_id in limits and one.state is ShardState.SEALED for one in shards)
        waiting = sum(one.backlog_messages > 0 for one in described.shards)
        return merged(
            await bounded_map(count, list(limits)),
            has_all_shards=waiting == len(limits) and not described.uncounted_shards,
            share_slots=has_sealed and len(limits) > 1,
        )

    @rpc("SeekSubscription", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def seek(self, request: pb.SeekSubscriptionRequest, _context: Context) -> pb.SeekSubscriptionResponse:
        """Moves a subscription's cursors in all shards, or in one shard.

        If another broker forwarded the request, this broker moves only the cursor in its own shard.
        """
        topic, name = topic_name(request.topic), checked_name("subscription", request.subscription)
        if request.position.WhichOneof("position") is None:
            raise invalid_argument("a seek needs a position: earliest, latest, an offset or a time")
        position, mark = start_position_from_message(request.position), _checked_mark(request.mark)
        await self._topics.subscriptions.check_free(topic)
        if request.dry_run and request.passed_on:
            shard = await self._owners.find_here(topic, request.shard_id)
            return await self._preview_here(name, position, shard)
        if request.dry_run and not request.shard_id:
            try:
                return await self._preview_seek(topic, position, request)
            except RpcError as error:
                # Confirm that the topic is missing. A pipeline's join does not wait for the rows of a missing topic, so
                # this error must not come from a stale read.
                if error.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND and not await self._topics.is_gone(topic):
                    raise unavailable(f"the topic's record was outdated: try again (topic=`{topic}`)") from None
                raise
        record = await self._record(topic, name)
        if record.geo is not None:
            await self._topics.subscriptions.check_seekable(topic, name)
        layout = await self._topics.get(topic)
        if request.shard_id and shard_of(layout, request.shard_id) is None:
            raise invalid_argument(
                "the topic has no such shard: see `magnetar topics describe` "
                f"(topic=`{topic}` shard=`{request.shard_id}`)"
            )
        is_whole = not request.shard_id and not isinstance(position, AtOffset)
        if is_whole:
            mark = mark or secrets.token_bytes(MARK_BYTES)
            return await self._seek_whole(topic, name, position, mark)
        if request.passed_on:
            shard = await self._owners.find_here(topic, request.shard_id)
            return await _seek(shard, record, position, request)
        wanted = [request.shard_id] if request.shard_id else [shard.shard_id for shard in layout.shards]
        # Find all owners first, so that an ownerless shard fails the seek before any cursor moves. A seek that fails
        # later can be repeated.
        owners = await bounded_map(lambda shard_id: self._owners.find(topic, shard_id), wanted)
        response = pb.SeekSubscriptionResponse()
        for shard_id, owner in zip(wanted, owners, strict=True):
            if isinstance(owner, ServedShard):
                moved = await _seek(owner, record, position, request)
            else:
                forwarded = pb.SeekSubscriptionRequest(passed_on=True)
                forwarded.MergeFrom(request)
                forwarded.shard_id = shard_id
                moved = await self._owners.call(owner, "SeekSubscription", forwarded, pb.SeekSubscriptionResponse)
            response.MergeFrom(moved)
        if not request.dry_run:
            await self._topics.subscriptions.note_move(record, ",".join(map(str, wanted)), is_seek=True)
        return response

    async def _preview_seek(
        self, topic: str, position: StartPosition, request: pb.SeekSubscriptionRequest
    ) -> pb.SeekSubscriptionResponse:
        """Returns where a seek would move the cursors of all shards.

        The position "latest" must lie after every message that was confirmed before the request. Joins in pipelines
        rely on that guarantee. If the cached layout lacked the shards that a recent split created, their messages would
        be missed. The layout is therefore used only if the shards' owners report no newer shards, or the metadata store
        confirms that it is current.
        """

        async def ask(shard_id: int) -> pb.SeekSubscriptionResponse:
            here = partial(self._preview_here, request.subscription, position)
            response = pb.SeekSubscriptionResponse
            return await self._owners.ask_owner(shard_id, "SeekSubscription", copy(request), here, response)

        for _ in range(LAYOUTS_MAX):
            layout = await self._topics.get(topic)
            found = await bounded_map(ask, [shard.shard_id for shard in layout.shards])
            pairs = zip(layout.shards, found, strict=True)
            is_complete = all(shard.state is ShardState.SEALED or one.without_children for shard, one in pairs)
            if is_complete or await self._topics.is_current(layout):  # The check also refreshes the cache.
                return pb.SeekSubscriptionResponse(shards=[cursor for one in found for cursor in one.shards])
        raise unavailable(f"the topic's shards are being split or merged: try again (topic=`{topic}`)")

    async def _preview_here(
        self, name: str, position: StartPosition, shard: ServedShard
    ) -> pb.SeekSubscriptionResponse:
        if shard.log.cursors.get(name) is None:
            await self._record(shard.topic, name)
        await shard.may_open_producers()  # A split may be committed before this broker learns of it.
        floor = await shard.position(position)
        shard.check_served()
        return pb.SeekSubscriptionResponse(shards=[cursor_at(shard, floor)], without_children=not shard.is_sealed)

    async def _seek_whole(
        self, topic: str, name: str, position: StartPosition, mark: bytes
    ) -> pb.SeekSubscriptionResponse:
        """Stores the seek in the subscription's record, which all shards apply, even shards created meanwhile.

        Seeks are numbered, and each acknowledgement carries the number of the last seek that its consumer has seen. An
        acknowledgement from before this seek is therefore ignored, and cannot undo the seek.
        """
        record = await self._topics.subscriptions.seek(topic, name, position, mark)
        await self._update_cursors(topic, name)
        [described] = await self._describe(topic, [record])
        return pb.SeekSubscriptionResponse(shards=described.shards)

    @rpc("DeleteSubscription", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def delete(self, request: pb.DeleteSubscriptionRequest, _context: Context) -> pb.DeleteSubscriptionResponse:
        topic, name = topic_name(request.topic), checked_name("subscription", request.subscription)
        [described] = await self._describe(topic, [await self._record(topic, name)])
        if not request.dry_run:
            await self._topics.subscriptions.delete(topic, name)
            layout = await self._topics.get(topic)
            await bounded_map(lambda shard: self._try_update_cursor(topic, shard.shard_id, name), layout.shards)
        return pb.DeleteSubscriptionResponse(backlog_messages=described.backlog_messages)

    async def _try_update_cursor(self, topic: str, shard_id: int, name: str) -> None:
        """Asks the owner to update the cursor. An unresponsive owner does so later, when it sees the changed record."""
        try:
            await self._owners.update_cursor(topic, shard_id, name)
        except RpcError as refused:
            if refused.reason not in CHANGES_OWNER:
                raise

    async def _record(self, topic: str, name: str) -> SubscriptionRecord:
        await self._topics.get(topic)
        record = await self._topics.subscriptions.get(topic, name)
        if record is None:
            raise await self._groups.no_subscription(topic, name)
        return record

    async def _explain(
        self, topic: str, among: pb.OffsetRange, gaps: Sequence[common_pb2.Range]
    ) -> pb.DescribeSubscriptionResponse:
        """Asks the shard's owner. A shard that the topic no longer has, or an older owner, names no offsets."""
        edges = [edge for gap in gaps for edge in (gap.start, gap.end)]
        if len(gaps) > GAPS_MAX or edges != sorted(edges):
            raise invalid_argument(f"the gaps must be at most {GAPS_MAX} ranges in ascending order")
        if all(shard.shard_id != among.shard_id for shard in (await self._topics.get(topic)).shards):
            return pb.DescribeSubscriptionResponse()
        offsets = common_pb2.Range(start=among.first_offset, end=among.end_offset)
        found = await self._owners.describe(
            pb.DescribeShardRequest(topic=topic, shard_id=among.shard_id, aborted_in=offsets, gaps=gaps)
        )
        if found is None:
            raise unavailable(
                f"the broker that owns a shard is not responding: try again (shard=`{among.shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return pb.DescribeSubscriptionResponse(aborted=found.aborted, offset_causes=found.offset_causes)

    async def _describe(
        self, topic: str, records: Sequence[SubscriptionRecord], *, ages: bool = False, open_only: bool = False
    ) -> list[pb.SubscriptionDescription]:
        """Describes each subscription across all shards of the topic."""
        layout = await self._topics.get(topic)
        names = [record.name for record in records]
        requests = [
            pb.DescribeShardRequest(
                topic=topic, shard_id=shard.shard_id, subscriptions=names, ages=ages, open_only=open_only
            )
            for shard in layout.shards
        ]
        shards = await bounded_map(self._owners.describe, requests)
        described = [
            pb.SubscriptionDescription(
                subscription=record.name,
                type=record.type.value,  # type: ignore[arg-type]
                key_ordered=record.is_key_ordered,
                where=filter_to_messages(record.where),
                controls=controls_to_message(record.controls.at(self._now_us())),
            )
            for record in records
        ]
        for description in described:
            if description.controls.paused_us:
                description.waiting_for.append(_PAUSED)
        for shard, known in zip(layout.shards, shards, strict=True):
            for number, description in enumerate(described):
                if known is None:
                    missing = f"shard {shard.shard_id}: its owner does not respond, so its messages are not counted"
                    description.waiting_for.append(missing)
                    description.uncounted_shards += 1
                else:
                    _merge(description, known.subscriptions[number])
        return described


async def _seek(
    shard: ServedShard, record: SubscriptionRecord, position: StartPosition, request: pb.SeekSubscriptionRequest
) -> pb.SeekSubscriptionResponse:
    floor = await shard.position(position)
    if not request.dry_run:
        await shard.seeking.seek(record.name, floor, request.mark)
    return pb.SeekSubscriptionResponse(shards=[cursor_at(shard, floor)])


def _merge(description: pb.SubscriptionDescription, known: pb.SubscriptionDescription) -> None:
    """Adds the subscription's state in one more shard to the description."""
    description.backlog_messages += sum(cursor.backlog_messages for cursor in known.shards)
    description.backlog_bytes += sum(cursor.backlog_bytes for cursor in known.shards)
    description.oldest_age_s = max(description.oldest_age_s, known.oldest_age_s)
    description.shards.extend(known.shards)
    description.consumers.extend(known.consumers)
    is_paused = bool(description.controls.paused_us)
    description.waiting_for.extend(one for one in known.waiting_for if not (is_paused and one.endswith(_PAUSED)))
    description.uncounted_shards += known.uncounted_shards


def _checked_mark(mark: bytes) -> bytes:
    """Checks the length of a mark, which is stored in the subscription's record."""
    if len(mark) > MARK_BYTES_MAX:
        raise invalid_argument(
            f"the request's idempotency key (the field `mark`) must be at most {MARK_BYTES_MAX} bytes "
            f"(bytes=`{len(mark)}`)"
        )
    return mark


def _subscription_type(value: int) -> SubscriptionType:
    try:
        return SubscriptionType(value)
    except ValueError:
        raise invalid_argument(f"unknown subscription type: use stream or queue (type=`{value}`)") from None
