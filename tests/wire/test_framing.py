"""Messages joined from pieces are the messages that protobuf reads."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.ledger.transport.bookie_rpc import AddGroup, EntryOutcome, EntryReply, ReadResult
from magnetar.ledger.transport.bookie_wire import (
    adds_from_frame,
    encode_read_result,
    frame_of_adds,
    frame_of_items,
    read_result_from_message,
)
from magnetar.v1 import bookie_pb2 as pb
from magnetar.v1 import broker_pb2
from magnetar.wire.framing import bytes_fields, message_field

PROPERTY = settings(derandomize=True, deadline=None, max_examples=50)
ENTRIES = st.lists(st.binary(max_size=300), min_size=1, max_size=4)


@pytest.mark.parametrize("size", [0, 1, 127, 128, 16_383, 16_384, 1 << 21])
def test_a_length_of_any_size_is_read_back(size: int) -> None:
    batches = [b"x" * size, b"", b"y" * size]
    handles = broker_pb2.ProduceBatches(handles=[9, 8, 300]).SerializeToString()
    data = b"".join(message_field(3, [handles, *bytes_fields(2, batches)]))
    expected = broker_pb2.ProduceRequest(batches=broker_pb2.ProduceBatches(handles=[9, 8, 300], batches=batches))
    assert broker_pb2.ProduceRequest.FromString(data) == expected


@PROPERTY
@given(st.lists(ENTRIES, min_size=1, max_size=5))
def test_groups_of_adds_are_read_back(groups: list[list[bytes]]) -> None:
    adds = [
        AddGroup(number + 1, 1 << 40, b"token", tuple(entries), recovery=number % 2 == 1, reserve=number % 3 == 0)
        for number, entries in enumerate(groups)
    ]
    frame = pb.AddEntriesRequest.FromString(frame_of_adds(70, adds))
    assert frame.request_id == 70
    assert adds_from_frame(frame) == adds
    frame.ClearField("reserve")
    assert [add.reserve for add in adds_from_frame(frame)] == [add.recovery for add in adds], "of an older writer"


@PROPERTY
@given(ENTRIES)
def test_answers_with_entries_are_read_back(entries: list[bytes]) -> None:
    have = [EntryReply(EntryOutcome.HAVE, entry) for entry in entries]
    result = ReadResult((*have, EntryReply(EntryOutcome.UNKNOWN)), "the last one is damaged")
    [read] = pb.ReadEntriesResponse.FromString(frame_of_items([encode_read_result(7, result)])).results
    assert read.request_id == 7
    assert read_result_from_message(read) == result
