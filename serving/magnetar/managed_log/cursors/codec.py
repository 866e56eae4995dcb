"""The storage format of cursors: cursor ledger entries, and the inline state of a cleanly closed shard."""

from collections.abc import Iterable, Iterator, Sequence

from google.protobuf.message import DecodeError
from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import (
    PART_BYTES_MAX,
    RANGE_MESSAGES_MAX,
    CursorAcked,
    CursorChange,
    CursorCreated,
    CursorDeleted,
    CursorHeld,
    CursorPiece,
    CursorReplay,
    CursorSeeked,
    FinishedTo,
    SnapshotPart,
)
from magnetar.managed_log.cursors.lease_table import LEASE_BYTES
from magnetar.managed_log.cursors.redeliveries import DELIVERIES_MAX, RESET_EXCUSED, CursorRedelivery, Range
from magnetar.managed_log.cursors.schedule_outbox import LIST_MESSAGES_MAX, OutgoingList
from magnetar.managed_log.cursors.transactions import PieceKind, TransactionPiece, TransactionSettled
from magnetar.metadata.model.records import SubscriptionType
from magnetar.v1 import cursor_pb2, metadata_pb2

_TYPE_TO_STORED = {
    SubscriptionType.UNDECIDED: metadata_pb2.SUBSCRIPTION_TYPE_UNSPECIFIED,
    SubscriptionType.STREAM: metadata_pb2.SUBSCRIPTION_TYPE_STREAM,
    SubscriptionType.QUEUE: metadata_pb2.SUBSCRIPTION_TYPE_QUEUE,
}
_TYPE_FROM_STORED: dict[int, SubscriptionType] = {int(stored): kind for kind, stored in _TYPE_TO_STORED.items()}

NO_CHANGES = cursor_pb2.CursorEntry(delta=cursor_pb2.CursorDelta()).SerializeToString()
"""The empty entry that is stored in place of a permanently lost entry (see `losses.py`)."""


class DamagedCursorEntry(ValueError):
    """The bytes are not a valid cursor ledger entry. The error message gives the reason."""


def encode_changes(changes: Iterable[CursorChange]) -> list[bytes]:
    """Encodes the changes as deltas of at most PART_BYTES_MAX each, which must be stored in order.

    Returns an empty list if there are no changes.
    """
    payloads: list[bytes] = []
    delta = cursor_pb2.CursorDelta()
    size = 0
    for change in changes:
        stored = _store_change(change)
        change_size = stored.ByteSize() + 8  # allows for the protobuf tag and length
        if size and size + change_size > PART_BYTES_MAX:
            payloads.append(cursor_pb2.CursorEntry(delta=delta).SerializeToString())
            delta, size = cursor_pb2.CursorDelta(), 0
        delta.changes.append(stored)
        size += change_size
    if size:
        payloads.append(cursor_pb2.CursorEntry(delta=delta).SerializeToString())
    return payloads


def encode_part(part: SnapshotPart) -> bytes:
    stored = cursor_pb2.CursorSnapshotPart(
        snapshot_id=part.snapshot_id,
        part=part.part,
        parts=part.parts,
        cursors=[_store_piece(piece) for piece in part.cursors],
        producers=part.producers,
        producers_covered_offset=part.covered_offset,
        transactions=map(_store_transactions, part.transactions),
        finished_to=part.finished_to,
        finished_ranges=_delta_coded(part.finished_ranges),
    )
    return cursor_pb2.CursorEntry(snapshot=stored).SerializeToString()


def with_time(payload: bytes, time_us: int) -> bytes:
    """Adds the time to an encoded entry. Protobuf merges messages that follow each other."""
    return payload + cursor_pb2.CursorEntry(time_us=time_us).SerializeToString()


def time_of(payload: bytes | memoryview) -> tuple[int, bool]:
    """Returns an entry's time, or 0, and whether the entry is a part of a snapshot. Raises DamagedCursorEntry."""
    try:
        entry = cursor_pb2.CursorEntry.FromString(bytes(payload))
    except DecodeError as error:
        raise DamagedCursorEntry(f"cannot parse a cursor entry (bytes=`{len(payload)}`)") from error
    return entry.time_us, entry.HasField("snapshot")


def replay_entry(payload: bytes | memoryview, replay: CursorReplay) -> None:
    """Applies one cursor ledger entry to the replay. Call it in ledger order. Raises DamagedCursorEntry."""
    try:
        entry = cursor_pb2.CursorEntry.FromString(bytes(payload))
        match entry.WhichOneof("kind"):
            case "delta":
                replay.changed([_load_change(change) for change in entry.delta.changes])
            case "snapshot":
                replay.snapshot_part(_load_part(entry.snapshot))
            case kind:
                raise DamagedCursorEntry(f"the cursor entry has an unknown kind (kind=`{kind}` bytes=`{len(payload)}`)")
    except DecodeError as error:
        raise DamagedCursorEntry(f"cannot parse a cursor entry (bytes=`{len(payload)}`)") from error
    except DamagedCursorEntry:
        raise
    except ValueError as error:
        raise DamagedCursorEntry(f"invalid cursor entry: {error}") from error


def find_snapshot(payloads: Sequence[bytes | memoryview]) -> int | None:
    """Returns the index at which the last complete snapshot begins. The snapshot supersedes all earlier entries.

    The index is negative if the snapshot begins before these entries. Returns None if no snapshot ends within these
    entries. Raises DamagedCursorEntry.
    """
    for index in range(len(payloads) - 1, -1, -1):
        try:
            entry = cursor_pb2.CursorEntry.FromString(bytes(payloads[index]))
        except DecodeError as error:
            raise DamagedCursorEntry(f"cannot parse a cursor entry (bytes=`{len(payloads[index])}`)") from error
        if entry.WhichOneof("kind") == "snapshot" and entry.snapshot.part == entry.snapshot.parts - 1:
            return index - entry.snapshot.part
    return None


# --- changes ---


def _store_change(change: CursorChange) -> cursor_pb2.CursorChange:
    if isinstance(change, TransactionSettled):
        settled = cursor_pb2.TransactionSettled(tag=change.tag, committed=change.committed, offsets=change.offsets)
        return cursor_pb2.CursorChange(settled=settled)
    if isinstance(change, FinishedTo):
        return cursor_pb2.CursorChange(finished_to=change.offset, finished_ranges=_delta_coded(change.ranges))
    stored = cursor_pb2.CursorChange(subscription=change.subscription)
    match change:
        case CursorCreated():
            stored.created.subscription_id = change.subscription_id
            stored.created.type = _TYPE_TO_STORED[change.type]
            stored.created.floor = change.floor
            stored.created.seeks = change.seeks
        case CursorDeleted():
            stored.deleted = True
        case CursorAcked():
            stored.acked.floor = change.floor
            stored.acked.ranges.extend(_delta_coded(change.ranges))
            stored.acked.handled.extend(_delta_coded(change.handled))
            stored.acked.returned.extend(map(_store_returned, change.returned))
            if change.outgoing is not None:
                stored.acked.outgoing.CopyFrom(_store_outgoing(change.outgoing))
        case CursorSeeked():
            stored.seeked_to = change.floor
            stored.seeks = change.seeks
            stored.positions = change.positions
        case CursorHeld():
            stored.held.CopyFrom(_store_hold(change))
    return stored


def _load_change(stored: cursor_pb2.CursorChange) -> CursorChange:
    if stored.HasField("settled"):
        return TransactionSettled(stored.settled.tag, stored.settled.committed, stored.settled.offsets)
    if stored.HasField("finished_to"):
        return FinishedTo(stored.finished_to, tuple(_ranges(stored.finished_ranges)))
    name = _name(stored.subscription)
    match stored.WhichOneof("change"):
        case "created":
            created = stored.created
            kind = _load_type(created.type)
            return CursorCreated(name, created.subscription_id, kind, created.floor, created.seeks)
        case "deleted":
            return CursorDeleted(name)
        case "acked":
            acked = stored.acked
            ranges, outgoing = tuple(_ranges(acked.ranges)), _load_outgoing(acked)
            handled = tuple(_ranges(acked.handled))
            return CursorAcked(name, acked.floor, ranges, _load_returned(acked), outgoing, handled)
        case "seeked_to":
            return CursorSeeked(name, stored.seeked_to, stored.seeks, stored.positions)
        case "held":
            return _load_hold(name, stored.held)
        case unknown:
            raise DamagedCursorEntry(f"the cursor change has an unknown kind (kind=`{unknown}` subscription=`{name}`)")


def _delta_coded(ranges: Sequence[Range]) -> Iterator[int]:
    before = 0
    for start, end in ranges:
        yield start - before
        while end - start > RANGE_MESSAGES_MAX:  # Adjacent ranges were merged and may exceed the limit.
            yield from (RANGE_MESSAGES_MAX, 0)
            start += RANGE_MESSAGES_MAX
        yield end - start
        before = end


def _ranges(deltas: Sequence[int]) -> Iterator[Range]:
    before = 0
    for gap, length in _pairs(deltas):
        start = before + gap
        before = start + length
        if not 0 < length <= RANGE_MESSAGES_MAX or before >> 63:
            raise DamagedCursorEntry(f"invalid acknowledged range (start=`{start}` messages=`{length}`)")
        yield start, before


# --- redeliveries ---


def _store_returned(change: CursorRedelivery) -> cursor_pb2.CursorReturned:
    return cursor_pb2.CursorReturned(
        offsets=change.offsets.serialize(),
        count=change.count,
        due_us=change.due_us,
        lost=change.lost,
        slots=change.slots,
        time_us=change.time_us,
        leases=change.leases,
        excused=change.excused,
    )


def _load_returned(stored: cursor_pb2.CursorAcked | cursor_pb2.CursorState) -> tuple[CursorRedelivery, ...]:
    """Loads the redeliveries, including any in the format that stores an (offset, count) pair for each message."""
    older = [
        CursorRedelivery(BitMap64([offset]), count=1 << bit)
        for offset, count in _pairs(stored.delivery_counts)
        for bit in range(DELIVERIES_MAX.bit_length())
        if min(count, DELIVERIES_MAX) >> bit & 1
    ]
    return (*older, *map(_load_one_returned, stored.returned))


def _load_one_returned(stored: cursor_pb2.CursorReturned) -> CursorRedelivery:
    offsets = BitMap64.deserialize(stored.offsets)
    if stored.count & (stored.count - 1) or stored.count > DELIVERIES_MAX or stored.due_us < 0:
        raise DamagedCursorEntry(f"invalid redelivery record (count=`{stored.count}` due_us=`{stored.due_us}`)")
    if stored.slots and len(stored.slots) != 2 * len(offsets):
        raise DamagedCursorEntry(
            f"the number of slots does not match the number of delayed messages (messages=`{len(offsets)}`)"
        )
    leases, excused = stored.leases, stored.excused
    if leases and len(leases) != LEASE_BYTES * len(offsets):
        raise DamagedCursorEntry(f"the number of leases does not match that of messages (messages=`{len(offsets)}`)")
    if excused != RESET_EXCUSED and (excused & (excused - 1) or excused > DELIVERIES_MAX):
        raise DamagedCursorEntry(f"invalid redelivery record (excused=`{excused}`)")
    return CursorRedelivery(
        offsets, stored.count, stored.due_us, stored.lost, stored.slots, stored.time_us, leases, excused
    )


# --- messages that a schedule is publishing ---


def _store_outgoing(outgoing: OutgoingList) -> cursor_pb2.OutgoingMessages:
    return cursor_pb2.OutgoingMessages(
        first_number=outgoing.first_number, offsets=outgoing.offsets, to_itself=outgoing.to_itself
    )


def _load_outgoing(within: cursor_pb2.CursorAcked | cursor_pb2.CursorState) -> OutgoingList | None:
    if not within.HasField("outgoing"):
        return None
    stored = within.outgoing
    if len(stored.offsets) > LIST_MESSAGES_MAX or stored.first_number >> 62:
        raise DamagedCursorEntry(
            f"invalid list of outgoing scheduled messages (messages=`{len(stored.offsets)}` "
            f"first_number=`{stored.first_number}`)"
        )
    return OutgoingList(stored.first_number, tuple(stored.offsets), stored.to_itself)


# --- transactions ---

_KINDS_TO_STORED = {
    PieceKind.PART: cursor_pb2.TransactionPiece.KIND_UNSPECIFIED,
    PieceKind.DOUBTFUL_PART: cursor_pb2.TransactionPiece.KIND_DOUBTFUL,
    PieceKind.ABORTED: cursor_pb2.TransactionPiece.KIND_ABORTED,
    PieceKind.SETTLED: cursor_pb2.TransactionPiece.KIND_SETTLED,
}


def _store_hold(hold: CursorHeld) -> cursor_pb2.CursorHold:
    return cursor_pb2.CursorHold(tag=hold.tag, ranges=_delta_coded(hold.ranges))


def _load_hold(subscription: str, stored: cursor_pb2.CursorHold) -> CursorHeld:
    return CursorHeld(subscription, stored.tag, tuple(_ranges(stored.ranges)))


def _store_transactions(piece: TransactionPiece) -> cursor_pb2.TransactionPiece:
    return cursor_pb2.TransactionPiece(
        kind=_KINDS_TO_STORED[piece.kind], offsets=piece.offsets, covered_offset=piece.covered_offset, tag=piece.tag
    )


def _load_transactions(stored: cursor_pb2.TransactionPiece) -> TransactionPiece:
    return TransactionPiece(PieceKind(stored.kind), stored.offsets, stored.covered_offset, stored.tag)


# --- snapshots ---


def _store_piece(piece: CursorPiece) -> cursor_pb2.CursorState:
    return cursor_pb2.CursorState(
        subscription=piece.subscription,
        subscription_id=piece.subscription_id,
        type=_TYPE_TO_STORED[piece.type],
        floor=piece.floor,
        acked=piece.acked,
        seeks=piece.seeks,
        positions=piece.positions,
        returned=map(_store_returned, piece.returned),
        outgoing=None if piece.outgoing is None else _store_outgoing(piece.outgoing),
        holds=map(_store_hold, piece.holds),
    )


def _load_part(stored: cursor_pb2.CursorSnapshotPart) -> SnapshotPart:
    if stored.part >= stored.parts:
        raise DamagedCursorEntry(
            f"the snapshot's part number is out of range (part=`{stored.part}` parts=`{stored.parts}`)"
        )
    pieces = tuple(_load_piece(piece) for piece in stored.cursors)
    place, covered = (stored.snapshot_id, stored.part, stored.parts), stored.producers_covered_offset
    transactions = tuple(map(_load_transactions, stored.transactions))
    finished = stored.finished_to, tuple(_ranges(stored.finished_ranges))
    return SnapshotPart(*place, pieces, tuple(stored.producers), covered, transactions, *finished)


def _load_piece(stored: cursor_pb2.CursorState) -> CursorPiece:
    name, kind, returned = _name(stored.subscription), _load_type(stored.type), _load_returned(stored)
    own = name, stored.subscription_id, kind, stored.floor
    holds = tuple(_load_hold(name, hold) for hold in stored.holds)
    return CursorPiece(*own, stored.acked, returned, stored.seeks, stored.positions, _load_outgoing(stored), holds)


def _pairs(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    if len(numbers) % 2:
        raise DamagedCursorEntry(f"a list of pairs has an odd length (numbers=`{len(numbers)}`)")
    return zip(numbers[::2], numbers[1::2], strict=True)


def _load_type(stored: int) -> SubscriptionType:
    try:
        return _TYPE_FROM_STORED[stored]
    except KeyError:
        raise DamagedCursorEntry(f"the subscription has an unknown type (type=`{stored}`)") from None


def _name(stored: str) -> str:
    if not stored:
        raise DamagedCursorEntry("the cursor has no subscription name")
    return stored
