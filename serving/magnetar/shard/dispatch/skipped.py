"""Tracks the messages that consumers hold when they are skipped.

`SkippedJobs` keeps the places of such messages. The cursor acknowledges them at once, but the dispatcher is told only
when their handlers have ended. Until then they are pending, and so count under every limit and in their keys' order.

`SkippedDeliveries` finds the messages that a consumer has handled all the same, so that undoing the skip does not
repeat them. Such an acknowledgement no longer changes the cursor, so it is stored separately. Only the messages that
the consumer held count, because a stream's cumulative acknowledgement also covers the skipped messages that were never
delivered. Those of an earlier cursor epoch do not count either, because the consumer may have dropped them.

Nothing here is stored. A consumer reports the messages that it holds to the shard's next owner.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Container, Iterable, Iterator
from enum import Enum

from pyroaring import BitMap64

from magnetar.shard.dispatch.offset_set import OffsetSet, first_bit

Range = tuple[int, int]


class JobState(Enum):
    """What a consumer reports about a skipped message."""

    WAITING = "waiting"
    RUNNING = "running"
    FINISHED = "finished"


class SkipOutcome:
    """What the messages of one request to skip were doing. The broker cannot see that without asking their consumers.

    Attributes:
        running: The delivered messages, except those whose consumers have reported another state.
        unanswered: The messages about which a consumer was asked and has not reported yet.
        finished: The number of messages that their consumer had finished.
        repeated: The number of running messages that were skipped earlier.
        on_answered: Called when `unanswered` becomes empty.
    """

    def __init__(self) -> None:
        self.running = BitMap64()
        self.unanswered = BitMap64()
        self.finished = self.repeated = 0
        self.on_answered: Callable[[], None] = lambda: None

    def waiting(self, skipped: int) -> int:
        """Returns how many messages were waiting, given the number of newly acknowledged messages."""
        return max(0, skipped + self.repeated - len(self.running) - self.finished)

    def answer(self, offsets: BitMap64, state: JobState) -> None:
        """Takes a consumer's report. Only the first report about a message counts."""
        if not (answered := self.unanswered & offsets):
            return
        self.unanswered -= answered
        if state is not JobState.RUNNING:
            self.running -= answered
        if state is JobState.FINISHED:
            self.finished += len(answered)
        if not self.unanswered:
            self.on_answered()


class SkippedJobs:
    """The skipped messages of one queue that are still pending, by consumer."""

    __slots__ = ("_held", "_outcomes")

    def __init__(self) -> None:
        self._held: dict[int, BitMap64] = {}
        self._outcomes: list[SkipOutcome] = []

    def __bool__(self) -> bool:
        return bool(self._held)

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def __contains__(self, offset: object) -> bool:
        return isinstance(offset, int) and any(offset in held for held in self._held.values())

    def of(self, consumer: int) -> BitMap64:
        return BitMap64(self._held.get(consumer, ()))

    def all(self) -> BitMap64:
        offsets = BitMap64()
        for held in self._held.values():
            offsets |= held
        return offsets

    def add(self, consumer: int, offsets: BitMap64, asking: SkipOutcome | None = None) -> None:
        """Keeps the places of these messages. `asking` gets the consumer's answers about them."""
        if not offsets:
            return
        self._held[consumer] = self.of(consumer) | offsets
        if asking is not None:
            if not asking.unanswered:
                self._outcomes.append(asking)
            asking.unanswered |= offsets

    def among(self, consumer: int, ranges: Iterable[Range]) -> BitMap64:
        """Returns the consumer's skipped messages that are in these ranges."""
        held = self._held.get(consumer)
        if held is None:
            return BitMap64()
        low, high, wanted = held.min(), held.max() + 1, BitMap64()
        for start, end in ranges:
            if max(start, low) < min(end, high):
                wanted.add_range(max(start, low), min(end, high))
        return held & wanted

    def answer(self, offsets: BitMap64, state: JobState) -> None:
        for outcome in self._outcomes:
            outcome.answer(offsets, state)
        self._outcomes = [outcome for outcome in self._outcomes if outcome.unanswered]

    def end(self, consumer: int, offsets: BitMap64, state: JobState) -> None:
        """Frees the places of these messages. `state` is the answer about those that have none yet."""
        self.answer(offsets, state)
        if left := self.of(consumer) - offsets:
            self._held[consumer] = left
        else:
            self._held.pop(consumer, None)

    def clear(self) -> None:
        self.answer(self.all(), JobState.RUNNING)
        self._held.clear()


class SkippedDeliveries:
    """`held` has the skipped messages that each consumer of one subscription may still acknowledge."""

    __slots__ = ("_cursor_epoch", "held")

    def __init__(self) -> None:
        self.held: dict[int, OffsetSet] = {}
        self._cursor_epoch = 0

    def skipping(self, held: Iterable[tuple[int, int, int]], attached: Container[int], cursor_epoch: int) -> None:
        """Notes the (consumer, start, bits) of the held messages that are being skipped."""
        self._follow(cursor_epoch)
        self.held = {consumer: offsets for consumer, offsets in self.held.items() if consumer in attached}
        for consumer, start, bits in held:
            self.held.setdefault(consumer, OffsetSet()).add(start, bits)

    def acknowledged(self, consumer: int, cursor_epoch: int, ranges: Iterable[Range]) -> list[Range]:
        """Returns the skipped messages among those that the consumer acknowledges."""
        self._follow(cursor_epoch)
        held = self.held.get(consumer)
        pieces = [piece for first, end in ranges for piece in held.take_range(first, end)] if held else []
        if held is not None and not held:
            del self.held[consumer]
        return [found for piece in pieces for found in _ranges(*piece)]

    def _follow(self, cursor_epoch: int) -> None:
        if cursor_epoch != self._cursor_epoch:
            self.held, self._cursor_epoch = {}, cursor_epoch


def _ranges(start: int, bits: int) -> Iterator[Range]:
    while bits:
        gap = first_bit(bits)
        length = first_bit(~(bits >> gap))
        yield start + gap, start + gap + length
        start, bits = start + gap + length, bits >> (gap + length)
