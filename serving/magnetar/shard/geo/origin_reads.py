"""Reads batch headers into a shard's `OriginIndex`, to build reports and to find the messages that a report names."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence

from pyroaring import BitMap64

from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.shard.geo.ack_report import OriginRange, Report, covers, ranges_of, span
from magnetar.shard.geo.origin_index import Block, OriginIndex, Search
from magnetar.wire import selection
from magnetar.wire.batch import parse_header, slots
from magnetar.wire.entry import EntryBatch
from magnetar.wire.replicated import is_replicated, positions_of, source_of


class OriginReads:
    """Translates between the offsets and the positions of one shard's messages.

    All methods raise ReadFailed or LogReleased.

    Attributes:
        own: The origin range of the messages that were published in this shard. Their positions are their offsets.
    """

    def __init__(self, shard_log: ManagedLog, origin: bytes) -> None:
        self._log = shard_log
        self.own = OriginRange(origin, shard_log.record.first_slot, shard_log.record.last_slot)
        self._index = OriginIndex()
        self._rewrites = shard_log.record.compaction.rewrites

    async def positions_of(self, offsets: BitMap64) -> tuple[dict[OriginRange, BitMap64], BitMap64]:
        """Returns the positions of the messages at these offsets, and those of the offsets that have no message."""
        positions, gaps = dict[OriginRange, BitMap64](), BitMap64()
        offset: int | None = offsets.min()
        while offset is not None:
            block = self._block_at(offset)
            await self._read(block, lambda block: block.end > offsets.max())
            for origin_range, found in block.positions_of(offsets):
                positions.setdefault(origin_range, BitMap64()).update(found)
            gaps |= block.gaps() & offsets
            offset = next(offsets.iter_equal_or_larger(block.end), None)
        return positions, gaps

    async def upcoming(self, offset: int, wanted: Sequence[OriginRange] | None) -> dict[OriginRange, int]:
        """Returns the position of the first message at or above the offset in each origin range of another origin.

        The search ends when each slot of the `wanted` origin ranges has had a message, or at the end of the log. If
        `wanted` is None, the search ends after one block.
        """
        found: dict[OriginRange, int] = {}

        def is_complete(block: Block) -> bool:
            for origin_range, position in block.first_positions(offset):
                if origin_range.origin != self.own.origin:
                    found.setdefault(origin_range, position)
            return wanted is not None and all(covers(found, origin_range) for origin_range in wanted)

        end, next_offset = self._log.end_offset, offset
        while next_offset < end:
            block = self._block_at(next_offset)
            await self._read(block, is_complete)
            if is_complete(block) or wanted is None:
                break
            next_offset = block.end
        return found

    async def find(self, report: Report, next_wanted: Callable[[int], int]) -> AsyncIterator[tuple[BitMap64, BitMap64]]:
        """Yields the offsets of the report's messages, and the offsets without a message, one block at a time.

        Args:
            next_wanted: Returns the first offset at or above its argument that the caller is interested in.
        """
        search = Search(report, self.own.first_slot, self.own.last_slot)

        def is_complete(block: Block) -> bool:
            search.visited(block)
            return search.is_complete

        end, offset = self._log.end_offset, 0
        while not search.is_complete and (offset := next_wanted(max(offset, self._log.start_offset))) < end:
            block = self._block_at(offset)
            await self._read(block, is_complete)
            search.visited(block)
            offset, gaps = max(offset, block.end), block.gaps()
            named, undecided = block.named_in(report)
            yield named | await self._in_their_slots(undecided), gaps

    async def with_position(self, position: int, next_wanted: Callable[[int], int]) -> AsyncIterator[int]:
        """Yields the wanted offsets of the messages that have this position at any other origin."""
        end, offset = self._log.end_offset, 0
        while (offset := next_wanted(max(offset, self._log.start_offset))) < end:
            block = self._block_at(offset)
            await self._read(block, lambda block: False)
            offset = max(offset, block.end)
            for origin_range, (offsets, positions) in list(block.origin_ranges.items()):
                if origin_range != self.own and position in positions:
                    found = offsets[positions.rank(position) - 1]
                    if next_wanted(found) == found:
                        yield found

    async def _in_their_slots(self, undecided: Mapping[OriginRange, BitMap64]) -> BitMap64:
        """Returns the offsets whose message has a slot in the origin range under which the offset is listed."""
        found, left = BitMap64(), BitMap64().union(BitMap64(), *undecided.values())
        while left:
            entries = await self._entries(left.min())
            for batch in (batch for entry in entries for batch in entry.batches):
                among = span(batch.first_offset, batch.end_offset)
                of_messages = _selected(slots(batch.batch, parse_header(batch.batch, check=False)), batch)
                for (_, first_slot, last_slot), offsets in undecided.items():
                    first = batch.first_offset
                    found.update(one for one in among & offsets if first_slot <= of_messages[one - first] <= last_slot)
            left.remove_range(0, entries[-1].end_offset)
        return found

    def forget_below(self, offset: int) -> None:
        """Frees the memory for the messages that no report will concern any more."""
        self._index.forget_below(offset)

    def _block_at(self, offset: int) -> Block:
        if self._rewrites != self._log.record.compaction.rewrites:
            self._index, self._rewrites = OriginIndex(), self._log.record.compaction.rewrites
        return self._index.block_at(offset)

    async def _read(self, block: Block, is_enough: Callable[[Block], bool]) -> None:
        """Adds batches to the block until it has enough of them, is full, or reaches the end of the log."""
        end_before = block.end
        while block.end < min(block.limit, self._log.end_offset) and not is_enough(block):
            entries = await self._entries(block.end)
            for entry in entries:
                for batch in entry.batches:
                    origin_range, positions = self._origin_of(batch)
                    for first, end in _present(batch):
                        block.add(batch.first_offset + first, origin_range, positions[first:end])
            block.skip_to(entries[-1].end_offset)
        if block.end > end_before:
            self._index.grown(block)

    async def _entries(self, offset: int) -> Sequence[StoredEntry]:
        """Returns at least one entry. Deleted messages are returned as an entry without batches."""
        await asyncio.sleep(0)  # Let other tasks run, because a read from the cache does not suspend.
        try:
            # The transaction of a former primary may be unsettled, and the peer's messages follow it in the log.
            return await self._log.read(offset, uncommitted=True)
        except OffsetTrimmed as trimmed:
            return [StoredEntry(offset, trimmed.start_offset, 0, ())]

    def _origin_of(self, batch: EntryBatch) -> tuple[OriginRange, Sequence[int]]:
        if not is_replicated(batch.batch):
            return self.own, range(batch.first_offset, batch.end_offset)
        header = parse_header(batch.batch, check=False)
        source = source_of(batch.batch, header)
        origin_range = OriginRange(source.origin, source.first_slot, source.last_slot)
        return origin_range, _selected(positions_of(batch.batch, header), batch)


def _present(batch: EntryBatch) -> Iterable[tuple[int, int]]:
    """Returns the index ranges of the batch's messages, without the placeholders that compaction has left."""
    if not batch.present:
        return ((0, batch.count),)
    return ranges_of(BitMap64(selection.indices(batch.present, batch.count)))


def _selected(values: Sequence[int], batch: EntryBatch) -> Sequence[int]:
    """Returns the values of the messages that are in the log, given a value for each message of the batch."""
    return [values[at] for at in selection.indices(batch.selection, len(values))] if batch.selection else values
