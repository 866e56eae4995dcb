"""Decoders of stored and received data return a value or raise their documented error, for any bytes."""

from contextlib import suppress

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from magnetar.bookie.storage.side_file import SideFile
from magnetar.ledger.transport.bookie_rpc import STORED, AddResult, AddStatus, EntryOutcome
from magnetar.ledger.transport.bookie_wire import (
    UnexpectedResponse,
    add_results_from_frame,
    frame_of_add_results,
    lac_results_from_frame,
    read_result_from_message,
)
from magnetar.shard.producers.dedup import ProducerState, StoredBatch
from magnetar.shard.producers.snapshot import DamagedProducerTable, decode_states, encode_states
from magnetar.v1 import bookie_pb2 as pb
from magnetar.wire.selection import InvalidSelection, count_of, indices

TABLE = encode_states([ProducerState(b"p" * 16, 3, 9, 1_000_000, (StoredBatch(0, 4, 100), StoredBatch(5, 9, 105)), 3)])[
    0
]


@st.composite
def damaged(draw: st.DrawFn, sound: bytes) -> bytes:
    """The sound bytes cut off, or with some of them changed."""
    data = bytearray(sound[: draw(st.integers(0, len(sound)))] if draw(st.booleans()) else sound)
    for _ in range(draw(st.integers(0, 4))):
        if data:
            data[draw(st.integers(0, len(data) - 1))] = draw(st.integers(0, 255))
    return bytes(data)


@given(data=st.binary(max_size=200) | damaged(TABLE))
def test_a_chunk_of_the_producer_table_is_decoded_or_reported_as_damaged(data: bytes) -> None:
    with suppress(DamagedProducerTable):
        assert all(isinstance(state, ProducerState) for state in decode_states([data]))


@given(data=st.binary(max_size=40) | damaged(bytes.fromhex("00000000000000054d474e31") + bytes(4)))
def test_a_side_file_is_a_valid_number_or_none(data: bytes) -> None:
    number = SideFile._parse(data)
    assert number is None or 0 <= number < 1 << 64


RESULTS = pb.ReadEntriesResponse(
    results=[pb.ReadResult(request_id=7, outcomes=[1, 2, 3, 1], entries=[b"first", b"second"], message="why")]
).SerializeToString()


@given(data=st.binary(max_size=80) | damaged(RESULTS))
def test_read_results_of_a_bookie_have_an_entry_for_each_have(data: bytes) -> None:
    with suppress(DecodeError, UnexpectedResponse):
        for message in pb.ReadEntriesResponse.FromString(data).results:
            responses = read_result_from_message(message).responses
            assert responses
            assert all(
                (response.entry is not None) == (response.outcome is EntryOutcome.HAVE) for response in responses
            )


@pytest.mark.slow
@pytest.mark.parametrize("kind", [pb.AddEntriesResponse, pb.ReadLacResponse])
@given(data=st.data())
def test_other_results_of_a_bookie_are_of_a_known_kind(kind: type, data: st.DataObject) -> None:
    sound = frame_of_add_results([(1, [AddResult(AddStatus.FENCED, "x"), STORED]), (300, [STORED])])
    with suppress(DecodeError):
        frame = kind.FromString(data.draw(st.binary(max_size=80) | damaged(sound)))  # type: ignore[attr-defined]
        if kind is pb.AddEntriesResponse:
            assert all(isinstance(result.status, AddStatus) for _, result in add_results_from_frame(frame))
        else:
            assert all(isinstance(result.outcome, EntryOutcome) for _, result in lac_results_from_frame(frame))


@given(chosen=st.binary(max_size=40), count=st.integers(0, 300))
def test_a_received_selection_is_within_its_batch_or_refused(chosen: bytes, count: int) -> None:
    with suppress(InvalidSelection):
        assert len(indices(chosen, count)) == count_of(chosen, count) <= count
