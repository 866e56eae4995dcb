"""Tracks which messages of a shard belong to unsettled or aborted transactions.

A transaction is *unsettled* in a shard until the shard has stored its outcome. The messages of an unsettled transaction
in the shard are that transaction's *part*. The *stable offset* is the first offset in any part, or the end of the log
if there is no part. Reads stop there, and skip the aborted messages below it.

Rules:

1. A tagged batch is added to its part when it is confirmed, before any reader can see it.
2. *Settling* a transaction is a change in the cursor ledger. The change lists the part's offsets, so it does not depend
   on the log. It takes effect in memory immediately, because the cursor ledger may store a snapshot of that memory
   instead of the change.
3. The stable offset passes a part only when that change is durable. A broker that has been replaced as the owner cannot
   store the change. Without this rule, such a broker could hide a committed message: the coordinator forgets a commit
   once the new owner has stored it, and a forgotten transaction is treated as aborted.
4. A snapshot includes every tagged batch below `covered_offset`. The next owner adds the later batches from the log,
   except for those that a stored change has settled.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum

from pyroaring import BitMap64

PARTS_MAX = 10_000
PART_BATCHES_MAX = 500_000
"""The maximum number of batches in a part. It ensures that the part's offsets fit into one cursor ledger entry."""

BITMAP_BYTES_MAX = 8 << 20
"""The size of the stored bitmaps at which a shard refuses new parts."""

NO_OFFSET = -1


@dataclass(frozen=True, slots=True)
class TransactionSettled:
    """A change that settles a transaction's acknowledgements and messages.

    A serialized bitmap lists the offsets of the messages.
    """

    tag: bytes
    committed: bool
    offsets: bytes = b""


class PieceKind(Enum):
    """The meaning of the offsets in a `TransactionPiece`."""

    PART = 0
    DOUBTFUL_PART = 1
    ABORTED = 2
    SETTLED = 3


@dataclass(frozen=True, slots=True)
class TransactionPiece:
    """A piece of the table in a snapshot. `offsets` is a serialized bitmap, or empty."""

    kind: PieceKind
    offsets: bytes
    covered_offset: int
    tag: bytes = b""

    @property
    def size_bytes(self) -> int:
        return len(self.offsets) + 64


class Part:
    """The messages of one unsettled transaction.

    Attributes:
        is_doubtful: Whether the part was recovered after the loss of cursor ledger entries, or after a restore of the
            metadata. Its commit may have been lost, so its messages are kept if the coordinator has forgotten it.
    """

    __slots__ = ("batches", "is_doubtful", "offsets")

    def __init__(self, *, is_doubtful: bool = False) -> None:
        self.offsets = BitMap64()
        self.batches = 0
        self.is_doubtful = is_doubtful

    @property
    def first_offset(self) -> int:
        return self.offsets.min()


class TransactionTable:
    """The parts and the aborted offsets of one shard. Only its CursorTable and its log change it.

    Attributes:
        parts: The parts by tag, in the order of their first offsets.
        aborted: The offsets of aborted messages. Callers must not modify the bitmap.
        first_unsettled: The stable offset if it is below the end of the log, and otherwise NO_OFFSET.
        covered_offset: The offset after the last tagged batch, or 0 if the shard has never had one.
    """

    def __init__(self) -> None:
        self.parts: dict[bytes, Part] = {}
        self.aborted = BitMap64()
        self.first_unsettled = NO_OFFSET
        self.covered_offset = 0
        self._settling: set[int] = set()
        """The first offsets of the parts whose settlement is not durable yet."""
        self._settled = BitMap64()
        """The offsets that stored changes have settled. They are needed until the log has been replayed."""
        self._stored_from = 0
        self._stored_bytes = 0

    # --- facts ---

    def is_aborted(self, offset: int) -> bool:
        return offset in self.aborted

    def is_unsettled(self, offset: int) -> bool:
        """Returns whether the stored state has no outcome for a tagged message. Call this only before `replayed`."""
        is_unknown = offset >= self.covered_offset and offset not in self._settled
        return is_unknown or any(offset in part.offsets for part in self.parts.values())

    def aborted_between(self, start: int, end: int) -> BitMap64:
        found = BitMap64()
        found.add_range(start, end)
        return found & self.aborted

    def has_stored_aborted(self, start: int, end: int) -> bool:
        """Returns whether the stored entries of these offsets may still have aborted messages."""
        start = max(start, self._stored_from)
        return start < end and self.aborted.range_cardinality(start, end) > 0

    def why_full(self, tag: bytes) -> str:
        """Returns why the shard cannot take another batch of this transaction, or "" if it can."""
        if (part := self.parts.get(tag)) is not None:
            return "the transaction has too many batches in the shard" if part.batches >= PART_BATCHES_MAX else ""
        if len(self.parts) >= PARTS_MAX:
            return "the shard has too many open transactions"
        return "the shard retains too many aborted transactions" if self._stored_bytes >= BITMAP_BYTES_MAX else ""

    # --- changes ---

    def add(self, tag: bytes, first_offset: int, end_offset: int) -> None:
        """Adds a confirmed batch to its part. Batches are added in log order."""
        part = self.parts.get(tag)
        if part is None:
            part = self.parts[tag] = Part()
            if self.first_unsettled == NO_OFFSET:
                self.first_unsettled = first_offset
        part.offsets.add_range(first_offset, end_offset)
        part.batches += 1
        self.covered_offset = end_offset

    def settle(self, tag: bytes, committed: bool | None) -> tuple[TransactionSettled, int]:
        """Ends the transaction's part, if there is one. `committed` is None if the coordinator has forgotten it.

        Returns:
            The change to store, and the offset to pass to `settled` when the change is durable.
        """
        part = self.parts.pop(tag, None)
        if part is None:
            return TransactionSettled(tag, bool(committed)), NO_OFFSET
        is_committed = part.is_doubtful if committed is None else committed
        part.offsets.run_optimize()
        if not is_committed:
            self.aborted |= part.offsets
        self._settling.add(part.first_offset)
        return TransactionSettled(tag, is_committed, part.offsets.serialize()), part.first_offset

    def settled(self, first_offset: int) -> None:
        """Records that the settlement of the part with this first offset is durable."""
        self._settling.discard(first_offset)
        self._find_first_unsettled()

    def _find_first_unsettled(self) -> None:
        oldest = next(iter(self.parts.values()), None)
        firsts = self._settling if oldest is None else (oldest.first_offset, *self._settling)
        self.first_unsettled = min(firsts, default=NO_OFFSET)

    def forget(self, log_start: int, rewritten_to: int) -> None:
        """Drops the aborted offsets that are no longer needed.

        Args:
            log_start: The first offset that can be read.
            rewritten_to: The offset below which the stored entries have no aborted messages, because compaction or an
                upload removed them. These offsets are only left out of snapshots, because this broker's cache and its
                reads in flight may still have the original entries.
        """
        if self.aborted:
            self.aborted.remove_range(0, log_start)
        if rewritten_to > self._stored_from:
            self._stored_from, self._stored_bytes = rewritten_to, 0

    def truncate(self, end_offset: int) -> None:
        """Forgets the offsets from `end_offset` on, because an operator accepted the loss of their messages."""
        for offsets in (self.aborted, self._settled, *(part.offsets for part in self.parts.values())):
            if offsets:
                offsets.remove_range(end_offset, max(end_offset, offsets.max() + 1))
        self.covered_offset = min(self.covered_offset, end_offset)
        self.order_parts()

    def reaches_beyond(self, end_offset: int) -> bool:
        return self.covered_offset > end_offset or bool(self._settled and self._settled.max() >= end_offset)

    # --- snapshots and recovery ---

    def pieces(self, serialized: Callable[[BitMap64], Iterable[bytes]]) -> list[TransactionPiece]:
        """Returns the table in pieces, or none if it was never used. `serialized` divides a bitmap into pieces."""
        if not self.covered_offset and not self._settled:
            return []
        pieces = [TransactionPiece(PieceKind.SETTLED, b"", self.covered_offset)]
        for kind, tag, offsets in self._bitmaps():
            offsets.run_optimize()
            pieces += [TransactionPiece(kind, data, self.covered_offset, tag) for data in serialized(offsets)]
        self._stored_bytes = sum(len(piece.offsets) for piece in pieces)
        return pieces

    def _bitmaps(self) -> Iterator[tuple[PieceKind, bytes, BitMap64]]:
        aborted = self.aborted.copy()
        aborted.remove_range(0, self._stored_from)
        yield PieceKind.ABORTED, b"", aborted
        yield PieceKind.SETTLED, b"", self._settled
        for tag, part in self.parts.items():
            yield PieceKind.DOUBTFUL_PART if part.is_doubtful else PieceKind.PART, tag, part.offsets

    def unite(self, piece: TransactionPiece) -> None:
        """Adds a piece of a snapshot. Raises ValueError if its bitmap does not parse."""
        self.covered_offset = piece.covered_offset
        self._stored_bytes += len(piece.offsets)
        offsets = BitMap64.deserialize(piece.offsets) if piece.offsets else BitMap64()
        if piece.kind is PieceKind.ABORTED:
            self.aborted |= offsets
        elif piece.kind is PieceKind.SETTLED:
            self._settled |= offsets
        else:
            part = self.parts.setdefault(piece.tag, Part(is_doubtful=piece.kind is PieceKind.DOUBTFUL_PART))
            part.offsets |= offsets
            part.batches += len(piece.offsets) // 4  # A run of offsets takes about four bytes.

    def apply(self, change: TransactionSettled) -> None:
        """Applies a stored change. Raises ValueError if its bitmap does not parse."""
        if change.offsets:
            offsets = BitMap64.deserialize(change.offsets)
            self._settled |= offsets
            if not change.committed:
                self.aborted |= offsets
            if (part := self.parts.get(change.tag)) is not None:
                part.offsets -= offsets

    def order_parts(self) -> None:
        """Drops empty parts and sorts the others. Call this after the stored state has been loaded."""
        left = [(part.first_offset, tag) for tag, part in self.parts.items() if part.offsets]
        self.parts = {tag: self.parts[tag] for _, tag in sorted(left)}
        self._find_first_unsettled()

    def replay(self, tag: bytes, first_offset: int, end_offset: int) -> None:
        """Adds a tagged batch from the log, unless the stored state already accounts for it."""
        if first_offset >= self.covered_offset and first_offset not in self._settled:
            self.add(tag, first_offset, end_offset)

    def replayed(self) -> None:
        """Records that all tagged batches of the log are accounted for."""
        if self._settled:
            self.covered_offset = max(self.covered_offset, self._settled.max() + 1)
            self._settled = BitMap64()
