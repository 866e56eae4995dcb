"""Decoding a column of properties gives what decoding each message gives, also for damaged data."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.wire.columns import MalformedBatch, decode_properties, decode_property_column, encode_properties

TEXTS = st.text("ab\x00\x01é\udcff", max_size=3) | st.text("ab", max_size=2)
PAIRS = st.dictionaries(TEXTS, TEXTS, max_size=3)


def outcome(decode, column):
    try:
        return [list(pairs.items()) for pairs in decode(column)]
    except MalformedBatch:
        return None


def one_by_one(column):
    return [decode_properties(data) if data else {} for data in column]


@given(st.lists(PAIRS, min_size=1, max_size=12), st.integers(1, 9))
def test_each_message_gets_its_own_properties(messages, repeats):
    messages = messages * repeats
    decoded = decode_property_column([encode_properties(pairs) if pairs else b"" for pairs in messages])
    assert [list(pairs.items()) for pairs in decoded] == [list(pairs.items()) for pairs in messages]
    assert len(set(map(id, decoded))) == len(messages)


@pytest.mark.parametrize("place", [0, 9])
def test_no_changed_byte_passes_for_the_layout_of_its_neighbours(place):
    data = encode_properties({"a": "xy", "b": "", "long": "value"})
    for at in range(len(data)):
        for byte in (0, 1, 2, 3, ord("a"), ord("b"), 0xC3):
            column = [data] * 9
            column.insert(place, data[:at] + bytes([byte]) + data[at + 1 :])
            assert outcome(decode_property_column, column) == outcome(one_by_one, column)


def test_names_with_the_same_bytes_are_refused():
    with pytest.raises(ValueError, match="same bytes"):
        encode_properties({"é": "1", "\udcc3\udca9": "2"})
