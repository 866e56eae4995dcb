"""The backlog quota of a shard: how many bytes its slowest subscription may leave unacknowledged.

When the quota is reached, the topic's policy selects one of two actions:

- Producers are rejected until a tenth of the quota is free. This is decided for each batch, without reading the log.
- Subscriptions lose their oldest messages. This happens in a check that runs every few seconds.

A backlog consists of the messages that a consumer can receive, which are the committed ones below the log's stable
offset. An aborted transaction therefore never displaces a message, and consumers can always make room for an open one.
A transaction that is open in an ancestor holds back this whole shard, so producers do not wait until it has ended.

The size of a backlog is partly an estimate (`backlog_size.py`). If a backlog may be near the quota, the periodic check
reads the estimated parts from the log to learn their exact size.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import DEFAULT_RULES, is_full
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.model.records import ShardState, SubscriptionType
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.shard.metrics import RetentionMetrics
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.shard.subscriptions.retention.backlog_size import (
    UNKNOWN_BYTES,
    BacklogSize,
    Span,
    append_span,
    batch_spans,
    divided,
    entry_span,
    exact_span,
    message_spans,
)
from magnetar.shard.subscriptions.retention.ttl import Expiry
from magnetar.v1 import common_pb2
from magnetar.wire.names import LINK, is_hidden

RETRY_AFTER_MS = 250

NEAR_QUOTA = 0.8
"""A backlog that reaches this fraction of its quota is measured exactly, and `cluster health` reports it."""

SPANS_PER_QUOTA = 100
"""Backlogs are measured in steps of a hundredth of the quota."""

READS_PER_CHECK = 32
"""The maximum number of reads, of about 1 MiB each, in one check. Remaining reads are left to the next check."""

SEGMENTS_PER_CHECK = 512
"""The maximum number of segment sizes that one check looks up for a subscription."""

ANCESTORS_S = 2.0
"""How long one check waits for the owners of the shard's ancestors."""


class Quota:
    """The backlog quota of one shard.

    Attributes:
        slowest: The subscription with the largest backlog, or "" if there is none.
        held_bytes: The approximate number of bytes that the slowest subscription has not acknowledged.
        is_reached: Whether producers have to wait. See `admit`.
        pending_bytes: Returns the size of the batches that were admitted and are not stored yet.
    """

    def __init__(self, shard_log: ManagedLog, expiry: Expiry, metrics: RetentionMetrics) -> None:
        self._metrics = metrics
        self._log = shard_log
        self._expiry = expiry
        self.slowest = ""
        self.held_bytes = 0
        self.is_reached = False
        self.pending_bytes: Callable[[], int] = lambda: 0
        self._rules = DEFAULT_RULES
        self._backlogs: dict[str, BacklogSize] = {}
        self._counted_to = 0
        """The stable offset at the last `_update`."""
        self._appended: list[Span] = []
        """The messages from `_counted_to` on."""
        self._appended_bytes = 0
        self._span_bytes = 0
        self._checks = 0
        self._retained: Cursor | None = None
        self._follows_transaction = False
        """Whether an ancestor had an open transaction at the last check."""
        self._settled_ancestors: set[int] = set()
        """The ancestors without open transactions. They are sealed, so they get no new ones."""

    async def check(self) -> set[str]:
        """Enforces the quota and returns the subscriptions that lost messages.

        Call this every few seconds. Raises LogReleased.
        """
        self._update()
        rules, backlogs, reads = self._rules, list(self._backlogs.values()), READS_PER_CHECK
        self._checks += 1
        # Start with a different subscription each time. The reads of one check are limited, so the last subscriptions
        # would otherwise never be measured.
        first = self._checks % max(1, len(backlogs))
        lost: set[str] = set()
        for backlog in backlogs[first:] + backlogs[:first]:
            with suppress(ReadFailed, OffsetTrimmed):  # The next check tries again.
                reads -= await self._measure(backlog, reads)
            if rules.drops_oldest and self._is_current(backlog):
                backlog.update()  # Messages that were acknowledged during the reads must not count.
                offset = backlog.droppable_below(rules.quota_bytes)
                lost |= self._expiry.pass_below(offset, rules, spares_pending=False, only=backlog.cursor)
            await asyncio.sleep(0)
        self._update()
        return lost

    async def check_ancestors(self, topics: TopicCatalog) -> None:
        """Admits producers while an ancestor has an open transaction, which may have to publish here before it ends.

        Call this every few seconds. If an ancestor does not respond, the quota applies.
        """
        record, follows = self._log.record, False
        if not record.parents or record.state is ShardState.SEALED:
            return
        if self.slowest and (self.is_reached or self._follows_transaction):
            with suppress(RpcError, MetadataError, LogReleased, ReadFailed, TimeoutError):
                follows = await self._has_transaction_in_ancestor(topics, self.slowest)
        if follows != self._follows_transaction:
            self._follows_transaction = follows
            self._update()

    async def _has_transaction_in_ancestor(self, topics: TopicCatalog, subscription: str) -> bool:
        topic, shard_id = self._log.record.topic, self._log.shard_id
        async with asyncio.timeout(ANCESTORS_S):
            for one in reversed(ancestors(await topics.layout_with(topic, shard_id), shard_id)):
                if one.shard_id not in self._settled_ancestors:
                    if (await topics.ask_owner(topic, one.shard_id, subscription, "")).has_open_transaction:
                        return True
                    self._settled_ancestors.add(one.shard_id)
        return False

    def _update(self) -> None:
        """Applies the current policy, cursors and acknowledgements, without reading the log."""
        shard_log, rules = self._log, self._log.keeping
        known = self._backlogs if rules.quota_bytes == self._rules.quota_bytes else {}
        stable = self._take_stable()
        self._rules, self._span_bytes, self._backlogs = rules, rules.quota_bytes // SPANS_PER_QUOTA, {}
        shard_log.on_entry = self._entry_stored if rules.quota_bytes else None
        for name, cursor in self._limited().items() if rules.quota_bytes else ():
            backlog = known.get(name)
            if backlog is not None and backlog.describes(cursor):
                backlog.update(stable)
            else:
                estimate = self._estimate(cursor.floor, self._counted_to)
                backlog = BacklogSize(cursor, shard_log.transactions, self._span_bytes, self._counted_to, estimate)
            self._backlogs[name] = backlog
        # A shadow is as large as its subscription while the peer is up to date, and the subscription is then the cause.
        sizes = ((backlog.size_bytes, not is_hidden(name), name) for name, backlog in self._backlogs.items())
        self.held_bytes, _, self.slowest = max(sizes, default=(0, False, ""))
        may_wait = bool(self._backlogs) and not rules.drops_oldest and not self._follows_transaction
        pending_bytes = 0 if self._appended else self.pending_bytes()  # They would follow an open transaction.
        self.is_reached = may_wait and is_full(self.held_bytes + pending_bytes, rules, was_full=self.is_reached)

    def _take_stable(self) -> list[Span]:
        """Returns the spans that the stable offset has passed since the last call."""
        stable, end = self._log.stable_offset, self._log.end_offset
        if not self._rules.quota_bytes:  # No entries were recorded.
            size_bytes = self._estimate(stable, end) if stable < end else 0
            self._appended = [Span(stable, end, end - stable, size_bytes, UNKNOWN_BYTES)]
        passed, self._appended = divided(self._appended, stable)
        self._counted_to, self._appended_bytes = stable, sum(span.size_bytes for span in self._appended)
        return passed

    def _limited(self) -> dict[str, Cursor]:
        """Returns the cursors whose backlogs count, by name.

        Hidden subscriptions count only with the messages that they still retain (see `ttl.py`). For those that have
        fallen behind `hidden_floor`, a cursor at that offset stands in, which is not stored.
        """
        expiry, rules, floor = self._expiry, self._rules, self._expiry.hidden_floor
        found = {
            name: cursor
            for name, cursor in self._log.cursors.items()
            if (expiry.may_drop(name) if rules.drops_oldest else not is_hidden(name))
        }
        for cursor in () if rules.drops_oldest and rules.compaction is not None else expiry.hidden_cursors():
            if cursor.floor >= floor:
                found.setdefault(cursor.name, cursor)
            elif cursor.name == LINK or rules.drops_oldest:
                self._retained = found[LINK] = self._retained or Cursor(LINK, 0, SubscriptionType.STREAM, floor)
                self._retained.floor = floor
        return found

    def _entry_stored(self, entry: StoredEntry) -> None:
        for span in batch_spans(entry) if self._log.transactions.parts else [entry_span(entry)]:
            self._appended_bytes += span.size_bytes
            append_span(self._appended, span, self._span_bytes)

    def _is_current(self, backlog: BacklogSize) -> bool:
        return backlog.cursor is self._retained or backlog.describes(self._log.cursors.get(backlog.cursor.name))

    async def _measure(self, backlog: BacklogSize, reads_max: int) -> int:
        """Replaces estimates with exact sizes, and returns the number of reads.

        Raises the same errors as `ManagedLog.read`.
        """
        rules, reads = self._rules, 0
        for _ in range(SEGMENTS_PER_CHECK):
            if not self._is_current(backlog):
                break
            backlog.update()
            span = backlog.to_measure(rules.quota_bytes, drops_oldest=rules.drops_oldest)
            if span is None or sum(one.size_bytes_max for one in backlog.spans) < NEAR_QUOTA * rules.quota_bytes:
                break
            begin = backlog.first_in(span)
            first = await self._first_segment(span, begin)
            if not first and reads < reads_max:
                reads += 1
                first = await self._first_entries(backlog, span, begin)
            if not first or not self._is_current(backlog):
                break
            backlog.split(span, first, self._estimate(first[-1].end, span.end))
            await asyncio.sleep(0)
        return reads

    async def _first_segment(self, span: Span, begin: int) -> list[Span]:
        """Returns the part of an estimated span that lies in the segment containing offset `begin`.

        Returns an empty list if the segment's recorded size would not improve the estimate.
        """
        segment = await self._log.segment_at(begin)
        if span.is_exact or (segment.end_offset >= span.end and segment.bytes >= span.size_bytes_max):
            return []
        end = min(segment.end_offset, span.end)
        if end - begin == segment.messages:
            return [exact_span(begin, end, segment.bytes)]
        return [Span(begin, end, end - begin, self._estimate(begin, end), segment.bytes)]

    async def _first_entries(self, backlog: BacklogSize, span: Span, begin: int) -> list[Span]:
        """Reads the log at `begin`, and returns exact spans for the part of `span` that was read."""
        spans: list[Span] = []
        for entry in await self._log.read(begin, tail=True, uncommitted=True):
            whole, end = entry_span(entry), min(entry.end_offset, span.end)
            first = max(entry.first_offset, begin, backlog.cursor.floor)
            unacked = backlog.unacked(first, end)
            if unacked == whole.messages and (unacked == 1 or unacked < span.messages):
                append_span(spans, whole, self._span_bytes)
            elif unacked:
                spans += await asyncio.to_thread(message_spans, entry, backlog.offsets(first, end), self._span_bytes)
        return spans

    def _estimate(self, begin: int, end: int) -> int:
        return max(0, self._log.backlog_bytes(begin) - self._log.backlog_bytes(end))

    @property
    def problem(self) -> str:
        """A message that says why producers have to wait and how to fix that, or "" if they need not wait."""
        if not self.is_reached:
            return ""
        topic = self._log.record.topic
        holder, remedy = f"subscription {self.slowest}", "add consumers, delete the subscription"
        if is_hidden(self.slowest):
            holder, remedy = "the backlog of geo-replication", "restore the link to the peer"
        return (
            f"{holder} has reached the topic's backlog quota: {remedy}, "
            f"or raise the quota with `magnetar topics policy {topic} --quota-bytes` (topic=`{topic}` "
            f"shard=`{self._log.shard_id}` bytes=`{self.held_bytes}` quota=`{self._log.keeping.quota_bytes}`)"
        )

    def admit(self) -> RpcError | None:
        """Checks whether a native or Kafka producer may publish. If not, counts the rejection and returns its error."""
        rules = self._log.keeping
        if rules is not self._rules or (rules.quota_bytes and not rules.drops_oldest and self._may_be_full()):
            self._update()
        if not self.is_reached:
            return None
        self._metrics.quota_refusals.inc()
        return RpcError(common_pb2.ERROR_REASON_QUOTA_EXCEEDED, self.problem, retry_after_ms=RETRY_AFTER_MS)

    def admit_replicated(self) -> RpcError | None:
        """Like `admit`, for messages from the peer, which wait only for subscriptions that are served here.

        Two clusters whose links have both reached the quota would otherwise wait for each other forever.
        The primary has already applied the quota to the replicated subscriptions.
        """
        refused = self.admit() if self._log.keeping.quota_bytes else None
        if refused is None or self._expiry.may_drop(self.slowest):
            return refused
        sizes = [backlog.size_bytes for name, backlog in self._backlogs.items() if self._expiry.may_drop(name)]
        return refused if max(sizes, default=0) > self._rules.quota_bytes else None

    def _may_be_full(self) -> bool:
        """Returns whether the quota is reached, assuming that nothing was acknowledged since the last `_update`."""
        if self._follows_transaction or self._counted_to == self._log.stable_offset < self._log.end_offset:
            return self.is_reached
        size_bytes = self.held_bytes + self._appended_bytes + self.pending_bytes()
        return self.is_reached or size_bytes > self._rules.quota_bytes
