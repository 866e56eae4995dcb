"""Batches that have lost messages to compaction, and the entries that store them."""

import os
from array import array
from itertools import compress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.wire import selection
from magnetar.wire.batch import (
    ORIGIN,
    TOMBSTONES,
    BatchBody,
    Codec,
    Columns,
    encode_batch,
    extensions,
    parse_header,
    wrap_kafka_records,
)
from magnetar.wire.entry import EntryBatch, MalformedEntry, encode_compacted, peek_entry, split_compacted
from magnetar.wire.kafka_encoding import records_of_body
from magnetar.wire.kafka_records import placed
from magnetar.wire.sparse import keep_messages, present_records
from testing.record_batches import KafkaRecord, read_records, record_batch

FIRST = 1000
PRODUCER = {"producer_id": bytes(16), "epoch": 1, "previous": -1}

# Long runs of removed messages divide a batch.
masks = st.lists(st.sampled_from([b"\0", b"\1", b"\1\1", bytes(31), bytes(40)]), min_size=1, max_size=8).map(b"".join)


def native(count: int, codec: int = Codec.NONE, more: tuple[tuple[int, bytes], ...] = ()) -> EntryBatch:
    numbers = range(count)
    columns = Columns(
        [b"" if n % 3 == 0 else b"value %d" % n for n in numbers],
        [b"key %d" % n for n in numbers],
        [{"n": f"{n}\udcff"} if n % 2 else None for n in numbers],
        [n * 1000 if n % 4 else None for n in numbers],
    )
    tombstones = (TOMBSTONES, selection.from_indices(count, numbers[::3]))
    slots = array("H", numbers)
    data = encode_batch(columns, **PRODUCER, last=count - 1, slots=slots, codec=codec, extensions=[tombstones, *more])
    return EntryBatch(FIRST, count, data)


def messages(batches: list[EntryBatch]) -> list[tuple[object, ...]]:
    found = []
    for one in batches:
        body = BatchBody(one.batch, selection=one.present)
        columns = body.keys, body.payloads, body.properties, body.event_times, body.deleted
        for position, index in enumerate(body.indices):
            values = (column[position] or None if column else None for column in columns)
            found.append((one.first_offset + index, body.header.first_sequence + index, *values))
    return found


def as_kafka(batches: list[EntryBatch]) -> list[tuple[int, KafkaRecord]]:
    """Returns the records that kafka-python decodes."""
    pieces = [
        present_records(one, 7) if one.present else records_of_body(BatchBody(one.batch), one.first_offset, 7)
        for one in batches
    ]
    return read_records(b"".join(piece for some in pieces for piece in some))


@settings(max_examples=30)
@given(masks, st.sampled_from(Codec))
def test_the_remaining_messages_of_a_native_batch_are_unchanged(mask: bytes, codec: Codec) -> None:
    batch = native(len(mask), codec)
    parts = keep_messages(batch, mask)
    assert messages(parts) == list(compress(messages([batch]), mask))
    assert as_kafka(parts) == list(compress(as_kafka([batch]), mask))
    if parts:
        again = keep_messages(parts[0], bytes(parts[0].count - 1) + b"\1")
        assert messages(again) == messages(parts[:1])[-1:]


@settings(max_examples=30)
@given(masks, st.sampled_from([0, 1, 3, 4]))
def test_kafka_records_keep_their_repeated_and_null_headers(mask: bytes, codec: int) -> None:
    count, headers = len(mask), (("a", b"1"), ("a", b"2"), ("b", None))
    sent = [KafkaRecord(None if n % 3 == 0 else b"v%d" % n, b"k%d" % n, headers, 900 - n) for n in range(count)]
    records = record_batch(sent, codec=codec)
    batch = EntryBatch(FIRST, count, wrap_kafka_records(records, count=count, **PRODUCER, last=count - 1, slot=0))
    parts = keep_messages(batch, mask)
    expected = list(compress(read_records(b"".join(placed(records, FIRST))), mask))
    assert read_records(b"".join(piece for part in parts for piece in present_records(part, 7))) == expected
    assert messages(parts) == list(compress(messages([batch]), mask))


def test_a_removed_message_leaves_none_of_its_bytes() -> None:
    (part,) = keep_messages(native(6), b"\0\1\0\0\1\0")
    assert (part.first_offset, part.count, part.present) == (FIRST + 1, 4, bytes([0b1001]))
    assert b"value 2" not in part.batch
    assert b"key 3" not in part.batch
    assert extensions(part.batch, parse_header(part.batch)) == []


def test_kafka_clients_get_the_right_offsets_from_a_batch_that_is_converted_in_slices() -> None:
    batch, mask = native(2500), b"\1\0" * 1250
    assert as_kafka(keep_messages(batch, mask)) == list(compress(as_kafka([batch]), mask))


def test_a_batch_with_an_extension_for_single_messages_keeps_its_bytes() -> None:
    batch = native(3, more=((ORIGIN, b"abc"),))
    assert keep_messages(batch, b"\0\1\0") == [batch._replace(present=b"\2")]


def test_a_batch_keeps_its_bytes_if_another_codec_would_inflate_it() -> None:
    records = record_batch([KafkaRecord(os.urandom(100_000) * 12, b"k")] * 2, codec=4)
    batch = EntryBatch(FIRST, 2, wrap_kafka_records(records, count=2, **PRODUCER, last=1, slot=0))
    (part,) = keep_messages(batch, b"\1\0")
    assert (part.batch, part.present_end) == (batch.batch, FIRST + 1)


def test_a_compacted_entry_has_these_bytes() -> None:
    (part,) = keep_messages(native(3), b"\1\0\1")
    entry = encode_compacted(990, 1010, 9, [(part, 8)])
    assert entry[:49].hex(" ", -8) == (
        "0301000100000014 00000000000003de 0000000000000009 00000000000003e8 0000000000000008 "
        f"{len(part.batch):08x}00000001 05"
    )
    assert (peek_entry(entry).end_offset, split_compacted(entry)) == (1010, [(part, 8)])
    assert split_compacted(encode_compacted(5, 9, 1, [])) == []


def test_a_truncated_or_inconsistent_compacted_entry_is_rejected() -> None:
    batch = native(2)
    entry = encode_compacted(FIRST, FIRST + 2, 9, [(batch, 8)])
    beyond = encode_compacted(FIRST, FIRST + 1, 9, [(batch, 8)])
    overlapping = encode_compacted(FIRST, FIRST + 9, 9, [(batch, 8), (batch, 8)])
    for damaged in [*(entry[:size] for size in range(len(entry))), entry + b"\0", beyond, overlapping]:
        with pytest.raises(MalformedEntry):
            split_compacted(damaged)
