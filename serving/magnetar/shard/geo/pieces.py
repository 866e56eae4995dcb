"""Turns the stored batches of a shard into replicated batches for the shards of the peer.

A *piece* is a replicated batch (see `wire/replicated.py`) with all messages that one stored batch has in a range of
slots. The range is the overlap of the sending shard and the receiving shard, less the slots in which the peer is known
to have the batch. A batch that lies within the range keeps its body. Any other batch is decoded and encoded again.

Pure: this module does no I/O.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import NamedTuple

from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.rpc.message_sizes import LARGEST_BATCH_BYTES
from magnetar.shard.producers.frontier import Frontiers
from magnetar.wire import batch as batches
from magnetar.wire import replicated, selection
from magnetar.wire.batch import BatchBody, BatchHeader, Columns, MalformedBatch
from magnetar.wire.entry import EntryBatch
from magnetar.wire.pulsar.extension import ExtensionSlicer
from magnetar.wire.replicated import Source
from magnetar.wire.sparse import kafka_runs

PIECE_BYTES_MAX = LARGEST_BATCH_BYTES
"""The maximum size of a piece, which is that of any stored batch."""

SlotRange = tuple[int, int]
"""The first slot and the last slot."""


class CannotSend(Exception):
    """A stored batch cannot be turned into pieces. It has the offsets first_offset <= o < end_offset."""

    def __init__(self, batch: EntryBatch, problem: str) -> None:
        super().__init__(problem)
        self.first_offset = batch.first_offset
        self.end_offset = batch.end_offset


class Outgoing(NamedTuple):
    """A stored batch that the peer needs."""

    stored: EntryBatch
    header: BatchHeader
    source: Source


class Ends(NamedTuple):
    """The two ends of a link: the origins of the topic here and at the peer, and the slots of the sending shard."""

    origin: bytes
    peer_origin: bytes
    first_slot: int
    last_slot: int


def outgoing(entry: StoredEntry, stored: EntryBatch, ends: Ends) -> Iterator[Outgoing]:
    """Yields what has to be sent for a stored batch, which is nothing if it came from the peer. Raises CannotSend."""
    origin = replicated.origin_of(stored.batch)
    if origin == ends.peer_origin:
        return
    try:
        # The offsets in a batch of Kafka records cannot have gaps, and such a batch cannot have the extension ORIGIN.
        has_runs = stored.present and batches.kafka_records_of(stored.batch) is not None
        for part in kafka_runs(stored) if has_runs else (stored,):
            header = batches.parse_header(part.batch, check=False)
            if origin:
                source = replicated.source_of(part.batch, header)
            else:
                slots = ends.first_slot, ends.last_slot
                source = Source(ends.origin, *slots, part.first_offset, part.end_offset, entry.publish_time_us)
            yield Outgoing(part, header, source)
    except MalformedBatch as error:
        raise CannotSend(stored, str(error)) from error


def needs_decoding(sent: Iterable[Outgoing], targets: Sequence[SlotRange]) -> bool:
    """Returns whether some of the batches have to be decoded, which takes much longer than copying them."""
    starts = [first for first, _ in targets]
    return not all(_fits(one, *targets[bisect_right(starts, one.header.min_slot) - 1]) for one in sent)


def pieces_for(sent: Iterable[Outgoing], targets: Sequence[SlotRange], stored: Frontiers) -> list[list[bytes]]:
    """Returns the pieces for each target, in the order in which they must be stored. Raises CannotSend.

    Args:
        targets: The slots of the peer's shards, in ascending order. They must include the slots of all messages.
        stored: What the peer is known to have. These messages are left out.
    """
    starts = [first for first, _ in targets]
    found: list[list[bytes]] = [[] for _ in targets]
    for one in sent:
        header, divider = one.header, None
        try:
            if header.min_slot < starts[0] or header.max_slot > targets[-1][1]:
                raise ValueError(f"it has slots outside its shard (slots=`{header.min_slot}-{header.max_slot}`)")
            for at in range(bisect_right(starts, header.min_slot) - 1, bisect_right(starts, header.max_slot)):
                for first, last in _missing_slots(one, targets[at], stored):
                    source = Source(one.source.origin, first, last, *one.source[3:])
                    if _fits(one, first, last):
                        found[at].append(replicated.with_source(one.stored.batch, source))
                    elif first <= header.max_slot and header.min_slot <= last:
                        divider = divider or _Divider(one)
                        found[at] += filter(None, [divider.piece(source)])
        except ValueError as error:  # This includes MalformedBatch.
            raise CannotSend(one.stored, str(error)) from error
    return found


def _fits(one: Outgoing, first_slot: int, last_slot: int) -> bool:
    """Returns whether the batch can be sent with its body as the piece for these slots."""
    stored, header = one.stored, one.header
    if header.min_slot < first_slot or header.max_slot > last_slot or stored.present or stored.selection:
        return False
    # If a producer has added the extension ORIGIN itself, the peer must not take it for the positions.
    return not replicated.has_origin_extension(stored.batch, header) or replicated.is_replicated(stored.batch)


def _missing_slots(one: Outgoing, target: SlotRange, stored: Frontiers) -> list[SlotRange]:
    """Returns the ranges of the target's slots in which the peer may lack the batch. Raises ValueError."""
    source = one.source
    first, last = max(source.first_slot, target[0]), min(source.last_slot, target[1])
    missing: list[SlotRange] = []
    for step in stored.of(source.origin).steps(first, last) if first <= last else ():
        if step.end >= source.end_position:
            continue
        if step.end > source.first_position:
            raise ValueError(f"the peer has other messages at its positions (position=`{step.end}`)")
        if missing and missing[-1][1] + 1 == step.first_slot:
            missing[-1] = missing[-1][0], step.last_slot
        else:
            missing.append((step.first_slot, step.last_slot))
    return missing


class _Divider:
    """A decoded batch, from which pieces are encoded."""

    def __init__(self, one: Outgoing) -> None:
        stored, header = one.stored, one.header
        if batches.kafka_records_of(stored.batch) is not None:
            raise MalformedBatch("a batch of Kafka records cannot be divided")
        chosen = selection.intersect(stored.selection, stored.present, header.count)
        mask = selection.to_mask(chosen, header.count)
        self._header = header
        self._body = BatchBody(stored.batch, header, selection=chosen)
        self._slots = list(compress(batches.slots(stored.batch, header), mask))
        self._by_slot = sorted(range(len(self._slots)), key=self._slots.__getitem__)
        self._sorted_slots = sorted(self._slots)
        extensions = [e for e in replicated.own_extensions(stored.batch, header) if e[0] != batches.TOMBSTONES]
        self._extensions = ExtensionSlicer(extensions, header.count)
        positions: Sequence[int] = range(stored.first_offset, stored.end_offset)
        if replicated.is_replicated(stored.batch):
            positions = replicated.positions_of(stored.batch, header)
        # The messages outside a stored selection have no offsets, but the placeholders of compaction have.
        self._positions = positions if stored.selection else list(compress(positions, mask))

    def piece(self, source: Source) -> bytes:
        """Returns the piece for the source's slots, or empty bytes if it has no message. Raises ValueError."""
        body, slots = self._body, self._sorted_slots
        chosen = sorted(self._by_slot[bisect_left(slots, source.first_slot) : bisect_right(slots, source.last_slot)])
        if not chosen:
            return b""
        positions = _picked(self._positions, chosen)
        columns = Columns(
            _picked(body.payloads, chosen),
            body.keys and _picked(body.keys, chosen),
            body.properties and _picked(body.properties, chosen),
            body.event_times and _picked(body.event_times, chosen),
        )
        deleted = bytes(_picked(body.deleted, chosen)) if body.deleted else b""
        tombstones = [(batches.TOMBSTONES, selection.pack(deleted))] if 1 in deleted else []
        others = self._extensions.of(_picked(body.indices, chosen))
        data = batches.encode_batch(
            columns,
            producer_id=bytes(batches.PRODUCER_ID_SIZE),
            epoch=0,
            previous=0,
            last=source.end_position - 1,
            slots=array("H", _picked(self._slots, chosen)) if self._header.keyed else None,
            slot=self._header.min_slot,
            codec=self._header.codec,
            extensions=[replicated.origin_extension(source, positions), *tombstones, *others],
        )
        if len(data) > PIECE_BYTES_MAX:
            raise ValueError(f"a part of the batch is too large (bytes=`{len(data)}` max=`{PIECE_BYTES_MAX}`)")
        return replicated.with_source(data, source)


def _picked[T](column: Sequence[T], indices: Sequence[int]) -> list[T]:
    return [column[index] for index in indices]
