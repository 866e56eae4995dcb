"""Answers the queries that only the owner of a shard can answer.

Messages that Kafka's DeleteRecords has only marked for deletion count as stored, because the link still sends them and
subscriptions still receive them.
"""

import asyncio
from itertools import chain

from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.inspection.digests import page_of
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.catalog.geo_topics import topic_origin
from magnetar.catalog.policy import TIME_MAX_US
from magnetar.catalog.replicated_subscriptions import shadow_of
from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.node.rpc import unavailable
from magnetar.shard.geo.ack_report import OriginRange, ranges_of, span, unacknowledged
from magnetar.shard.shard import ServedShard
from magnetar.v1 import geo_inspection_pb2 as pb
from magnetar.wire.batch import MalformedBatch
from magnetar.wire.names import LINK

BACKLOG_OFFSETS_MAX = 1 << 18


async def inspect_shard(parts: ControlParts, query: pb.CopyQuery, shard: ServedShard) -> pb.CopyFacts:
    """Raises RpcError, MetadataError or LogError."""
    await shard.check_end()
    await shard.follow_policy()
    topic, log, facts = await parts.topics.get(shard.topic), shard.log, pb.CopyFacts()
    if query.messages:
        origin = topic_origin(await parts.topics.geo.instance(), topic)
        facts = await _messages(shard, query, OriginRange(origin, shard.first_slot, shard.last_slot))
    elif query.HasField("backlog"):
        facts = await _backlog(parts, shard, query)
    link, status = log.cursors.get(LINK), parts.senders.status(shard)
    found = pb.ShardCopy(
        shard_id=shard.shard_id,
        first_slot=shard.first_slot,
        last_slot=shard.last_slot,
        parents=log.record.parents,
        start_offset=log.start_offset,
        stable_offset=log.stable_offset,
        end_offset=log.end_offset,
        sent_offset=link.floor if link is not None and link.subscription_id == topic.geo.link_id else 0,
        may_delete=log.keeping.retention_us < TIME_MAX_US or log.trimmed_to > log.start_offset,
        rewrites=log.record.compaction.rewrites,
        problem=status.problem if status.is_stopped else "",
    )
    facts.shard.CopyFrom(found)
    return facts


async def _messages(shard: ServedShard, query: pb.CopyQuery, own: OriginRange) -> pb.CopyFacts:
    if query.first_offset < shard.log.start_offset:
        return pb.CopyFacts(next_offset=shard.log.start_offset)
    try:
        if not (entries := await shard.log.read(query.first_offset)):
            raise _try_again("the messages cannot be read yet", shard)
        return await asyncio.to_thread(page_of, entries, own, query.first_offset, query.end_offset)
    except OffsetTrimmed as trimmed:
        return pb.CopyFacts(next_offset=trimmed.start_offset)
    except MalformedBatch as error:
        raise operation_refused(
            f"a batch at or after {shard.shard_id}:{query.first_offset} cannot be decoded (cause=`{error}`)"
        ) from None


async def _backlog(parts: ControlParts, shard: ServedShard, query: pb.CopyQuery) -> pb.CopyFacts:
    wanted = query.backlog
    name = shadow_of(wanted.subscription) if wanted.confirmed else wanted.subscription
    record = None if "/" in name or not name else await parts.topics.subscriptions.current(shard.topic, name)
    if record is None or record.geo is None or record.geo.replication_id != wanted.replication_id:
        raise operation_refused(f"a subscription was deleted or replaced (subscription=`{wanted.subscription}`)")
    cursor = shard.log.cursors.get(name)
    if cursor is None or cursor.subscription_id != record.subscription_id:
        await shard.subscription_changed(name)
        raise _try_again("the subscription is changing", shard)
    first = max(query.first_offset, cursor.floor)
    end = min(query.end_offset, first + BACKLOG_OFFSETS_MAX)
    edges = chain.from_iterable(ranges_of(unacknowledged(cursor, span(first, end))))
    return pb.CopyFacts(backlog_edges=edges, next_offset=end)


def _try_again(problem: str, shard: ServedShard) -> Exception:
    return unavailable(f"{problem}: try again (shard=`{shard.shard_id}`)", retry_after_ms=RETRY_AFTER_MS)
