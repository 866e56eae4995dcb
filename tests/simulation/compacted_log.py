"""Checks each change of a compacted topic's segments against what the bookies store.

1. A rewritten segment has only messages that the replaced segments had, unchanged and at the same offsets.
2. Each removed message was removable: a later message with its key is older than the lag, or it is a redriven copy or
   aborted, or it is a tombstone that has outlived both its retention and all older messages of its key.
3. All subscriptions had acknowledged the removed messages when the transaction was built.
4. No message below `compacted_to` has an older message with its key, in any shard.
5. Only retention under `compact,delete` deletes segments with messages, and only after older values of their keys.

The offsets of a key increase across splits and merges, so they order its messages in all shards.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from simulation.world import World

from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segments.gaps import stored_entries
from magnetar.metadata.model.codec import decode_page
from magnetar.metadata.model.records import Segment, ShardRecord
from magnetar.wire import envelope, selection
from magnetar.wire.batch import BatchBody, only_subscription

ABORTED = b"aborted"
"""The payload of every message whose transaction cannot commit."""


class Stored(NamedTuple):
    """A message. `is_void` is true if it was redriven or aborted, and so supersedes nothing."""

    key: bytes
    value: bytes | None
    properties: Any
    publish_time_us: int
    is_void: bool


class CompactedLog:
    """The messages in the closed segments of a topic, by shard and offset. `history` includes the removed ones."""

    def __init__(self, world: World, topic: str, policy: dict[str, Any], fail: Callable[[str], NoReturn]) -> None:
        self._world = world
        self._topic = topic
        self._policy = policy
        self._fail = fail
        self.records: dict[int, ShardRecord] = {}
        self.history: dict[int, dict[int, Stored]] = defaultdict(dict)
        self.present: dict[int, dict[int, Stored]] = defaultdict(dict)
        self.removed = self.purged = 0
        self._seen_ledgers: set[int] = set()
        self._compacted_at: dict[tuple[int, int], float] = {}
        self._floors: dict[int, float] = {}
        world.boundaries.on_shard = self._changed
        world.boundaries.on_rewound = self._rewound
        self._observe_floors()

    def _observe_floors(self) -> None:
        """Notes the lowest ack floor at the time when each transaction that closes a ledger is built."""
        initialize, with_copies = ManagedLog.__init__, OwnedShard.with_copies

        def observed_init(log: ManagedLog, shard: Any, *arguments: Any) -> None:
            initialize(log, shard, *arguments)
            shard.observed_cursors = log.cursors

        def observed(shard: Any, change: Any) -> Any:
            floors = [cursor.floor for cursor in getattr(shard, "observed_cursors", {}).values()]
            for ledger in change.put_ledgers:
                self._floors[ledger.ledger_id] = min(floors, default=float("inf"))
            return with_copies(shard, change)

        ManagedLog.__init__ = observed_init
        OwnedShard.with_copies = observed

    def _changed(self, record: ShardRecord) -> None:
        if record.topic != self._topic:
            return
        shard = record.shard_id
        before, self.records[shard] = self.records.get(shard, record), record
        present = self.present[shard]
        if record.start_offset > before.start_offset:
            for offset in sorted(offset for offset in present if offset < record.start_offset):
                message = present.pop(offset)
                if self._policy["cleanup"] == "compact":
                    self._fail(f"trimmed: a compacted topic lost a message: {shard}:{offset}")
                if not message.is_void and (older := self._older(offset, message)):
                    self._fail(
                        f"returned: a message was trimmed before older ones of its key: {shard}:{offset} {older}"
                    )
        is_rewrite = record.compaction.rewrites > before.compaction.rewrites
        for segment in self._segments(record):
            if segment.messages and segment.ledger_id not in self._seen_ledgers:
                self._seen_ledgers.add(segment.ledger_id)
                found = self._read(segment)
                if is_rewrite:
                    self._check_rewrite(shard, segment, found)
                else:
                    self.history[shard] |= found
                    present |= found
        if record.compaction.compacted_to > before.compaction.compacted_to:
            self._check_invariant(shard, record.compaction.compacted_to)

    def _rewound(self, record: ShardRecord) -> None:
        """Starts again from the record's segments, because a rewrite or the closing of a segment may be undone."""
        if record.topic == self._topic:
            self.records[record.shard_id], self.present[record.shard_id] = record, {}
            self._seen_ledgers -= {record.next_ledger, *(one.ledger_id for one in self._segments(record))}
            self._changed(record)

    def _segments(self, record: ShardRecord) -> list[Segment]:
        found: list[Segment] = []
        for page in range(record.first_page, record.first_page + record.pages):
            try:
                self._world.metadata.store.get(self._world.keyspace.page(record.shard_id, page)).send(None)
            except StopIteration as done:
                found += decode_page(done.value.value)
        return [*found, *record.segments]

    def _read(self, segment: Segment) -> dict[int, Stored]:
        copies: dict[int, bytes] = {}
        for disk in self._world.disks.values():
            copies |= disk.store.durable_entries(segment.ledger_id) if disk.store else {}
        found, end = {}, segment.first_offset
        for entry in (one for _, data in sorted(copies.items()) for one in stored_entries(envelope.payload(data))):
            if entry.first_offset != end or end == segment.end_offset:
                break
            end = entry.end_offset
            for batch in entry.batches:
                body, is_copy = BatchBody(batch.batch), bool(only_subscription(batch.batch, batch.count))
                for index in selection.indices(batch.present, batch.count):
                    value = None if body.deleted and body.deleted[index] else body.payloads[index]
                    details = body.properties and body.properties[index], entry.publish_time_us
                    found[batch.first_offset + index] = Stored(
                        body.keys[index], value, *details, is_copy or value == ABORTED
                    )
        if end != segment.end_offset:
            self._fail(f"segment: its entries do not cover its offsets: {segment} end={end}")
        return found

    def _check_rewrite(self, shard: int, segment: Segment, found: dict[int, Stored]) -> None:
        present = self.present[shard]
        if changed := [offset for offset, message in found.items() if present.get(offset) != message]:
            self._fail(f"rewrite: messages changed or returned: shard={shard} offsets={changed}")
        covered = range(segment.first_offset, segment.end_offset)
        removed = {offset: present.pop(offset) for offset in list(present) if offset in covered and offset not in found}
        self.removed += len(removed)
        for offset, message in removed.items():
            if offset >= self._floors[segment.ledger_id] and message.value != ABORTED:
                self._fail(f"unacknowledged: compaction removed a message that a subscription needs: {shard}:{offset}")
            if not message.is_void and not self._is_superseded(offset, message):
                self._check_purge(shard, offset, message)

    def _is_superseded(self, offset: int, message: Stored) -> bool:
        clocks_us = [self._world.clock(name)() for name in self._world.brokers()]
        until_us = max(clocks_us) - (self._policy["compaction_lag"] - self._world.clock_spread_s()) * 1e6
        return any(
            later > offset and other.key == message.key and not other.is_void
            for messages in self.history.values()
            for later, other in messages.items()
            if other.publish_time_us <= until_us or not self._policy["compaction_lag"]
        )

    def _older(self, offset: int, message: Stored) -> list[tuple[int, int]]:
        """Returns the shard and offset of each older message with the same key that is still stored."""
        return [
            (shard, earlier)
            for shard, messages in self.present.items()
            for earlier, other in messages.items()
            if earlier < offset and other.key == message.key and not other.is_void
        ]

    def _check_purge(self, shard: int, offset: int, message: Stored) -> None:
        if message.value is not None:
            self._fail(f"lost: compaction removed the last value of a key: {shard}:{offset} {message.key!r}")
        if older := self._older(offset, message):
            self._fail(f"returned: a tombstone was removed before its key's older messages: {shard}:{offset} {older}")
        age_s = self._world.loop.time() - self._compacted_at.get((shard, offset), float("inf"))
        # The mark's time is taken when its transaction is built, which can be long before it is applied.
        if age_s < self._policy["tombstone_retention"] - self._world.clock_spread_s() - self.slack_s:
            self._fail(f"tombstone: it was removed {age_s:.1f} s after it was compacted: {shard}:{offset}")
        self.purged += 1

    slack_s = 1e9
    """How much earlier than its retention allows a tombstone may be removed. It is small when faults have ended."""

    def _check_invariant(self, shard: int, compacted_to: int) -> None:
        for offset, message in sorted(self.present[shard].items()):
            if offset < compacted_to:
                self._compacted_at.setdefault((shard, offset), self._world.loop.time())
                if message.is_void or self._older(offset, message):
                    self._fail(f"invariant: a compacted message has an older one of its key: {shard}:{offset}")
