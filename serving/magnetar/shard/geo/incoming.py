"""Appends the pieces (see `pieces.py`) that a shard receives from the peer, unless the shard already has them.

Pieces that are queued in the log count as stored, because a request may be repeated while its first attempt is in
flight. A response therefore has to wait until everything that was queued before it is durable.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from magnetar.managed_log.appender import PendingBatch
from magnetar.shard.geo.pieces import PIECE_BYTES_MAX
from magnetar.shard.producers.frontier import Frontiers, Novelty
from magnetar.wire.batch import MalformedBatch, parse_header
from magnetar.wire.replicated import Source, source_of

ORIGINS_MAX = 1_000
"""The number of origins for which a shard keeps a frontier. Only a recreated topic or a new peer adds an origin."""


class Piece(NamedTuple):
    data: bytes
    messages: int
    source: Source


class AppendPlan(NamedTuple):
    """The pieces of a request that are new, and the frontiers that result from appending them.

    Attributes:
        is_complete: False if a piece is partly stored. Later pieces are then left out, because they must not overtake
            the other part of that piece.
    """

    new: list[Piece]
    after: Frontiers
    is_complete: bool

    @property
    def has_too_many_origins(self) -> bool:
        return len({step.origin for step in self.after.steps()}) > ORIGINS_MAX


def parse_piece(data: bytes, first_slot: int, last_slot: int) -> Piece:
    """Verifies a piece for a shard with these slots. Raises MalformedBatch."""
    header = parse_header(data)
    source = source_of(data, header)
    if source.first_slot < first_slot or source.last_slot > last_slot:
        raise MalformedBatch(f"the batch has slots outside its shard (slots=`{source.first_slot}-{source.last_slot}`)")
    if len(data) > PIECE_BYTES_MAX:
        raise MalformedBatch(f"the batch is too large (bytes=`{len(data)}` max=`{PIECE_BYTES_MAX}`)")
    return Piece(data, header.count, source)


class IncomingPieces:
    """The pieces that one shard has queued in its log.

    Attributes:
        on_stored: Called with each range of offsets that has become durable, and with the origin of its messages.
    """

    def __init__(self, piece_stored: Callable[[PendingBatch, Source], None] = lambda batch, source: None) -> None:
        self._piece_stored = piece_stored
        self.in_flight = 0
        self.on_stored: Callable[[bytes, int, int], None] = lambda origin, first_offset, end_offset: None
        self._queued: Frontiers | None = None
        """The frontiers including the pieces in flight, or None if there are none."""

    def plan(self, pieces: Sequence[Piece], durable: Frontiers) -> AppendPlan:
        """Decides which of a request's pieces are appended. Changes nothing."""
        after = (self._queued or durable).copy()
        new: list[Piece] = []
        for piece in pieces:
            novelty = after.of(piece.source.origin).novelty(piece.source)
            if novelty is Novelty.PARTLY_STORED:
                return AppendPlan(new, after, is_complete=False)
            if novelty is Novelty.NEW:
                after.add(piece.source)
                new.append(piece)
        return AppendPlan(new, after, is_complete=True)

    def queue(self, plan: AppendPlan) -> list[PendingBatch]:
        """Records that the newest plan is being carried out, and returns the batches for the log."""
        self.in_flight += len(plan.new)
        self._queued = plan.after
        return [PendingBatch(piece.data, piece.messages, piece.source) for piece in plan.new]

    def stored(self, group: list[PendingBatch], durable: Frontiers) -> tuple[list[PendingBatch], int, int]:
        """Adds the pieces in a durable group of batches to the frontiers.

        Returns the other batches of the group, and the messages and bytes of the pieces.
        """
        others, messages, size_bytes = [], 0, 0
        runs: list[tuple[bytes, int, int]] = []
        for batch in group:
            source = batch.context
            if not isinstance(source, Source):
                others.append(batch)
                continue
            durable.add(source)
            self._piece_stored(batch, source)
            messages += batch.count
            size_bytes += len(batch.data)
            continues = runs and runs[-1][0] == source.origin and runs[-1][2] == batch.first_offset
            first_offset = runs.pop()[1] if continues else batch.first_offset
            runs.append((source.origin, first_offset, batch.first_offset + batch.count))
        self.in_flight -= len(group) - len(others)
        if not self.in_flight:
            self._queued = None
        for run in runs:
            self.on_stored(*run)
        return others, messages, size_bytes
