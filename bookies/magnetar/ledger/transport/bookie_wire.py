"""The wire format of bookie calls: converts between the types of `bookie_rpc` and `magnetar.v1.bookie_pb2`.

Messages are encoded as lists of byte strings, so that envelopes are copied only once, into their frame. Repeated fields
(columns) are read as slices, because in protobuf finishing an iteration costs as much as reading ten values.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain, repeat

from magnetar.ledger.transport.bookie_rpc import (
    STORED,
    AddGroup,
    AddResult,
    AddStatus,
    Copies,
    DiskLoad,
    EntryOutcome,
    EntryReply,
    LacQuery,
    LacResult,
    Pace,
    ReadGroup,
    ReadResult,
    TimedWrites,
)
from magnetar.v1 import bookie_pb2 as pb
from magnetar.v1 import metadata_pb2
from magnetar.wire.framing import Pieces, bytes_fields, many_bytes_fields, message_field

PROTOCOL_MIN = 2
PROTOCOL_MAX = 2
FRAME_BYTES_MAX = 1 << 20
"""The maximum size of a frame, unless the frame has exactly one item."""
GROUPS_PER_FRAME_MAX = 1024
"""The maximum number of groups in a frame of adds.

Without this limit, a frame could list millions of empty groups, each of which would use memory.
"""
ITEMS_PER_FRAME_MAX = 256
"""A client ends a frame once it has this many items, so that the bookie can work while the client encodes the rest."""
ITEM_OVERHEAD_BYTES = 64
"""An upper bound for the size of an item in a frame, not counting its envelopes."""
_ITEMS_FIELD = 2
"""The protobuf field number of the reads, LAC queries and results in their requests and responses."""
_ADDED_ENTRIES_FIELD = 8
_READ_ENTRIES_FIELD = 3

_STATUSES: Mapping[int, AddStatus] = {status.value: status for status in AddStatus if status is not AddStatus.NO_ANSWER}
_OUTCOMES: Mapping[int, EntryOutcome] = {outcome.value: outcome for outcome in EntryOutcome}
_HAVE: int = EntryOutcome.HAVE.value


class UnexpectedFrame(ValueError):
    """A request is internally inconsistent."""


class UnexpectedResponse(ValueError):
    """A response is internally inconsistent, and is ignored entirely."""


def frame_of_items(items: Sequence[Pieces]) -> bytes:
    """Returns a request or response frame containing the items, which were encoded by functions of this module."""
    return b"".join(chain.from_iterable([message_field(_ITEMS_FIELD, item) for item in items]))


def frame_bytes_of(group: AddGroup) -> int:
    """Returns an upper bound for the size of the group in a frame."""
    size_bytes = ITEM_OVERHEAD_BYTES
    for entry in group.entries:
        size_bytes += len(entry) + ITEM_OVERHEAD_BYTES
    return size_bytes


def frame_of_adds(first_request: int, groups: Sequence[AddGroup]) -> bytes:
    """Returns a request frame containing the groups, with consecutive request ids starting at `first_request`."""
    first = pb.AddEntriesRequest(request_id=first_request).SerializeToString()
    columns = [
        _columns_of_add(ledger_id, epoch, token, len(entries), recovery, reserve)
        for ledger_id, epoch, token, entries, recovery, reserve in groups
    ]
    entries = bytes_fields(_ADDED_ENTRIES_FIELD, [entry for group in groups for entry in group.entries])
    return b"".join([first, *columns, *entries])


@lru_cache(maxsize=4096)
def _columns_of_add(ledger_id: int, epoch: int, token: bytes, count: int, recovery: bool, reserve: bool) -> bytes:
    """Encodes one group's values for the repeated fields (columns) of a frame, without its entries.

    The results for several groups can be concatenated, because protobuf parses concatenated messages as one message
    with longer columns. The result is cached because three bookies receive the same group, and a ledger's next group
    usually has the same number of entries.
    """
    columns = pb.AddEntriesRequest(
        ledger_ids=[ledger_id], epochs=[epoch], tokens=[token], recovery=[recovery], counts=[count], reserve=[reserve]
    )
    return columns.SerializeToString()


def adds_from_frame(frame: pb.AddEntriesRequest) -> list[AddGroup]:
    """Returns the frame's groups in order. Raises UnexpectedFrame if there are too many or the columns do not match."""
    ledger_ids = frame.ledger_ids
    if len(ledger_ids) > GROUPS_PER_FRAME_MAX:
        raise UnexpectedFrame(f"too many groups in a frame: groups=`{len(ledger_ids)}` max=`{GROUPS_PER_FRAME_MAX}`")
    entries = tuple(frame.entries[:])
    recoveries = frame.recovery[:]
    groups = []
    end = 0
    try:
        for ledger_id, epoch, token, recovery, count, reserve in zip(
            ledger_ids[:],
            frame.epochs[:],
            frame.tokens[:],
            recoveries,
            frame.counts[:],
            frame.reserve[:] or recoveries,
            strict=True,
        ):
            start, end = end, end + count
            groups.append(AddGroup(ledger_id, epoch, token, entries[start:end], recovery, reserve))
    except ValueError:
        raise UnexpectedFrame("the columns of a frame of adds have different lengths") from None
    if end != len(entries):
        raise UnexpectedFrame(
            f"the group sizes of a frame do not add up to its number of entries: counted=`{end}` "
            f"entries=`{len(entries)}`"
        )
    return groups


def frame_of_add_results(responses: Iterable[tuple[int, Sequence[AddResult]]]) -> bytes:
    """Returns one response frame for one or more whole request frames.

    Each request frame is given as its first request id and its results, in order.
    """
    frame = pb.AddEntriesResponse()
    stored = []
    for first_request, results in responses:
        for request_id, result in enumerate(results, first_request):
            if result == STORED:
                stored.append(request_id)
            else:
                frame.results.add(request_id=request_id, status=result.status.value, message=result.message)
    frame.stored.extend(stored)
    return frame.SerializeToString()


def add_results_from_frame(frame: pb.AddEntriesResponse) -> Iterable[tuple[int, AddResult]]:
    """Returns the frame's results as (request id, result) pairs."""
    others = [(message.request_id, add_result_from_message(message)) for message in frame.results[:]]
    return chain(zip(frame.stored[:], repeat(STORED), strict=False), others)


def add_result_from_message(message: pb.AddResult) -> AddResult:
    """Decodes the result of an add. An unknown status is treated as a bookie failure (IO_ERROR)."""
    return AddResult(_STATUSES.get(message.status, AddStatus.IO_ERROR), message.message)


def frame_of_reads(first_request: int, groups: Sequence[ReadGroup]) -> bytes:
    """Returns a request frame containing the reads, with consecutive request ids starting at `first_request`."""
    frame = pb.ReadEntriesRequest()
    for request_id, group in enumerate(groups, first_request):
        frame.groups.add(
            request_id=request_id,
            ledger_id=group.ledger_id,
            epoch=group.epoch,
            token=group.token,
            fence=group.fence,
            first_entry=group.first_entry,
            last_entry=group.last_entry,
            max_bytes=group.max_bytes,
            headers_only=group.headers_only,
        )
    return frame.SerializeToString()


def read_from_message(message: pb.ReadGroup) -> ReadGroup:
    return ReadGroup(
        message.ledger_id,
        message.epoch,
        message.token,
        message.first_entry,
        message.last_entry,
        message.fence,
        message.max_bytes,
        message.headers_only,
    )


def encode_read_result(request_id: int, result: ReadResult) -> Pieces:
    entries = result.entries
    outcomes = [_HAVE] * len(entries)
    if len(entries) != len(result.responses):
        outcomes = [response.outcome.value for response in result.responses]
    rest = pb.ReadResult(request_id=request_id, outcomes=outcomes, message=result.message)  # type: ignore[arg-type]
    return [rest.SerializeToString(), *many_bytes_fields(_READ_ENTRIES_FIELD, entries)]


def read_results_from_frame(frame: pb.ReadEntriesResponse) -> Iterator[tuple[int, ReadResult]]:
    """Yields the frame's results as (request id, result) pairs. An inconsistent result becomes UNKNOWN."""
    for message in frame.results:
        try:
            yield message.request_id, read_result_from_message(message)
        except UnexpectedResponse as unexpected:
            yield message.request_id, ReadResult((EntryReply(EntryOutcome.UNKNOWN),), str(unexpected))


def read_result_from_message(message: pb.ReadResult) -> ReadResult:
    """Decodes a read result. Raises UnexpectedResponse unless it has outcomes and exactly one entry per HAVE."""
    if message.entries and message.outcomes[:] == [_HAVE] * len(message.entries):
        return ReadResult(Copies(message.entries[:]), message.message)
    outcomes = [_OUTCOMES.get(outcome, EntryOutcome.UNKNOWN) for outcome in message.outcomes]
    if not outcomes or outcomes.count(EntryOutcome.HAVE) != len(message.entries):
        raise UnexpectedResponse(
            f"a response has different numbers of outcomes and entries: outcomes=`{len(outcomes)}` "
            f"entries=`{len(message.entries)}`"
        )
    entries = iter(message.entries)
    return ReadResult(
        tuple(EntryReply(o, next(entries)) if o is EntryOutcome.HAVE else EntryReply(o) for o in outcomes),
        message.message,
    )


def frame_of_lac_queries(first_request: int, queries: Sequence[LacQuery]) -> bytes:
    """Returns a request frame containing the queries, with consecutive request ids starting at `first_request`."""
    frame = pb.ReadLacRequest()
    for request_id, query in enumerate(queries, first_request):
        frame.queries.add(
            request_id=request_id,
            ledger_id=query.ledger_id,
            epoch=query.epoch,
            token=query.token,
            fence=query.fence,
            session=query.session,
            suspect=query.suspect,
            needs_revision=query.needs_revision,
            timed=None if query.timed is None else pb.TimedWrites(writes=query.timed.writes, slow=query.timed.slow),
        )
    return frame.SerializeToString()


def lac_from_message(message: pb.LacQuery) -> LacQuery:
    return LacQuery(
        message.ledger_id,
        message.epoch,
        message.token,
        message.fence,
        message.session,
        message.suspect,
        message.needs_revision,
        TimedWrites(message.timed.writes, message.timed.slow) if message.HasField("timed") else None,
    )


def encode_lac_result(request_id: int, result: LacResult) -> Pieces:
    message = pb.LacResult(
        request_id=request_id,
        outcome=result.outcome.value,  # type: ignore[arg-type]
        lac=result.lac,
        last_entry=result.last_entry,
        fenced=result.fenced,
        epoch=result.epoch,
        message=result.message,
        time_us=result.time_us,
        silence_ms=result.silence_ms,
        slow_commit_ms=result.slow_commit_ms,
        copied_revision=result.copied_revision,
        pace=None if result.pace is None else pace_message(result.pace),
        load=None if result.load is None else pb.DiskLoad(**result.load._asdict()),
    )
    return [message.SerializeToString()]


def lac_results_from_frame(frame: pb.ReadLacResponse) -> Iterator[tuple[int, LacResult]]:
    """Returns the frame's results as (request id, result) pairs."""
    return ((message.request_id, lac_result_from_message(message)) for message in frame.results)


def lac_result_from_message(message: pb.LacResult) -> LacResult:
    outcome = _OUTCOMES.get(message.outcome, EntryOutcome.UNKNOWN)
    return LacResult(
        outcome,
        message.lac,
        message.last_entry,
        message.fenced,
        message.epoch,
        message.message,
        message.time_us,
        message.silence_ms,
        message.slow_commit_ms,
        message.copied_revision,
        _pace_from_message(message.pace) if message.HasField("pace") else None,
        _load_from_message(message.load) if message.HasField("load") else None,
    )


def _load_from_message(load: pb.DiskLoad) -> DiskLoad:
    sync_s = load.sync_s if load.HasField("sync_s") else None
    return DiskLoad(load.busy_share, load.bytes_per_s, load.commit_s, sync_s, load.idle_s)


def pace_message(pace: Pace) -> metadata_pb2.BookiePace:
    return metadata_pb2.BookiePace(
        work=pace.work,
        limit=pace.limit,
        bytes_per_s=pace.bytes_per_s,
        copies_per_s=pace.copies_per_s,
        above_floor=pace.is_above_floor,
        unchecked=pace.unchecked,
    )


def _pace_from_message(pace: metadata_pb2.BookiePace) -> Pace:
    return Pace(pace.work, pace.limit, pace.bytes_per_s, pace.copies_per_s, pace.above_floor, pace.unchecked)
