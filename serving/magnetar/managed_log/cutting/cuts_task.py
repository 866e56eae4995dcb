"""Searches a merged ledger for the cuts that `cuts.py` describes."""

from collections.abc import Awaitable, Callable, Sequence

from magnetar.ledger.errors import ReadError
from magnetar.managed_log.cutting.cuts import Cut, divided, earliest_cut
from magnetar.managed_log.errors import ReadFailed
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.metadata.model.records import LedgerRecord, Segment
from magnetar.metadata.store import MetadataUnavailable
from magnetar.wire import envelope
from magnetar.wire.entry import MalformedEntry, peek_entry

Condition = Callable[[Cut], Awaitable[bool]]
"""If a condition holds for a cut, it holds for all earlier cuts."""


class Cuts:
    """Finds the cuts of a log's oldest segment. It remembers the first cut, so most trims read nothing."""

    def __init__(self, shard: OwnedShard) -> None:
        self._shard = shard
        self._searched: Segment | None = None
        self._first: Cut | None = None

    def _first_of(self, segment: Segment) -> Cut | None:
        """Returns the segment's first cut or a bound for it, or None if the segment has only one part."""
        if segment == self._searched:
            return self._first
        return earliest_cut(segment, self._shard.settings.segment_us) if segment.merge else None

    def with_first_part(self, segments: Sequence[Segment]) -> Sequence[Segment]:
        """Returns the segments as the next trim will see them."""
        cut = self._first_of(segments[0]) if segments else None
        return segments if cut is None else (*divided(segments[0], cut), *segments[1:])

    async def last(self, segment: Segment, holds: Condition) -> Cut | None:
        """Returns the last cut that meets the condition, or None if the first does not. Raises ReadFailed."""
        if (first := self._first_of(segment)) is None or not await holds(first):
            return None
        try:
            if (ledger := await self._shard.metadata.closed_ledger(segment.ledger_id)) is None:
                raise ReadFailed(f"the record of a closed ledger is missing (ledger=`{segment.ledger_id}`)")
            if segment != self._searched:
                bound = first

                async def is_too_early(cut: Cut) -> bool:
                    return cut.offset < bound.offset or cut.time_us < bound.time_us

                _, first = await self._search(ledger, is_too_early)
                self._searched, self._first = segment, first
                if first is None or not await holds(first):
                    return None
            start = first

            async def is_reached(cut: Cut) -> bool:
                return cut.offset <= start.offset or await holds(cut)

            return (await self._search(ledger, is_reached))[0]
        except (ReadError, MalformedEntry, MetadataUnavailable) as error:
            raise ReadFailed(f"the ledger cannot be read: {error} (ledger=`{segment.ledger_id}`)") from error

    async def _search(self, ledger: LedgerRecord, holds: Condition) -> tuple[Cut | None, Cut | None]:
        """Returns the last cut that meets the condition, and the first that does not."""
        reader, low, high = self._shard.client.reader(ledger, lac=None), 0, ledger.last_entry + 1
        before = after = None
        while low < high:
            middle = (low + high) // 2
            [entry] = await reader.read(middle, middle, 1)
            info, bytes_before = peek_entry(entry.payload), envelope.peek(entry.envelope).length - len(entry.payload)
            cut = Cut(info.first_offset, info.publish_time_us, ledger.length - bytes_before)
            if await holds(cut):
                before, low = cut, middle + 1
            else:
                after, high = cut, middle
        return before, after
