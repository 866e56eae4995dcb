"""Record batches of Kafka: what producers may send, and how shards store and deliver them."""

import struct

import pytest
from fastcrc import crc32

from magnetar.wire.batch import (
    BODY_BYTES_MAX,
    HEADER_SIZE,
    BatchHeader,
    Codec,
    Columns,
    encode_batch,
    kafka_records_of,
    only_subscription,
    parse_header,
    restamp,
    wrap_kafka_records,
)
from magnetar.wire.kafka_records import (
    RECORDS_HEADER_SIZE,
    DamagedRecords,
    MalformedRecords,
    parse_records_header,
    placed,
    with_append_time,
)
from testing.record_batches import KafkaRecord, read_records, record_batch

PRODUCER = bytes(range(16))
THREE = record_batch([b"a", b"b", KafkaRecord(None, b"k", (("h", b"v"),), 1_700_000_000_007)], producer=(7, 2, 40))


def changed(at: int, form: str, value: int) -> bytes:
    """The three records with one number replaced and a right checksum."""
    altered = bytearray(THREE)
    struct.pack_into(form, altered, at, value)
    struct.pack_into(">I", altered, 17, crc32.iscsi(bytes(altered[21:])))
    return bytes(altered)


def wrapped(records: bytes, count: int = 3) -> bytes:
    return wrap_kafka_records(records, count=count, producer_id=PRODUCER, epoch=2, previous=9, last=12, slot=512)


def test_the_header_of_what_a_client_made_is_read() -> None:
    header = parse_records_header(memoryview(THREE))
    assert header == (0, 3, 1_700_000_000_000, 1_700_000_000_007, 7, 2, 40)
    assert not header.has_append_time
    assert parse_records_header(record_batch([b"a" * 100], codec=1)).codec == 1


@pytest.mark.parametrize(
    ("records", "error", "reason"),
    [
        (b"", DamagedRecords, "truncated"),
        (THREE[: RECORDS_HEADER_SIZE - 1], DamagedRecords, "truncated"),
        (THREE[:-1], DamagedRecords, "does not have its declared length"),
        (THREE[:-1] + b"\x01", DamagedRecords, "checksum"),
        (THREE + THREE, MalformedRecords, "several record batches"),
        (changed(8, ">i", -20), DamagedRecords, "does not have its declared length"),
        (changed(16, ">b", 1), MalformedRecords, "old format"),
        (changed(57, ">i", 4), MalformedRecords, "inconsistent counts"),
        (changed(57, ">i", 0), MalformedRecords, "inconsistent counts"),
        (changed(23, ">i", -1), MalformedRecords, "inconsistent counts"),
        (changed(21, ">h", 5), MalformedRecords, "codec"),
        (changed(21, ">h", 32), MalformedRecords, "control"),
        (record_batch([b"a"], producer=(7, 2, 40), transactional=True), MalformedRecords, "transaction"),
    ],
)
def test_what_is_not_one_whole_record_batch_is_refused_with_its_reason(
    records: bytes, error: type[MalformedRecords], reason: str
) -> None:
    with pytest.raises(error, match=reason) as refused:
        parse_records_header(records)
    assert type(refused.value) is error


def test_a_shard_stores_the_records_byte_for_byte_in_a_batch_of_its_own() -> None:
    data = wrapped(THREE)
    assert len(data) == HEADER_SIZE + 6 + len(THREE)
    header = parse_header(data)
    assert header == BatchHeader(len(data), header.crc, 0, Codec.NONE, 3, 512, 512, PRODUCER, 2, 9, 12, len(THREE), 78)
    found = kafka_records_of(data)
    assert found is not None
    assert found.obj is data
    assert found == THREE
    assert only_subscription(data, 3) == ""
    assert kafka_records_of(restamp(data, previous=10)) == THREE


def test_no_other_batch_is_taken_for_one_of_kafka() -> None:
    likeness = struct.pack(">HI", 0x8009, 0)
    for columns, extensions in ((Columns([likeness]), ()), (Columns([b"a"]), ((9, b""),)), (Columns([b""]), ())):
        plain = encode_batch(columns, producer_id=PRODUCER, epoch=0, previous=-1, last=0, extensions=extensions)
        assert kafka_records_of(plain) is None


def test_numbers_that_a_batch_cannot_have_are_refused() -> None:
    with pytest.raises(ValueError, match="is empty"):
        wrapped(THREE, count=0)
    with pytest.raises(ValueError, match="sequence"):
        wrapped(THREE, count=14)
    with pytest.raises(ValueError, match="too large"):
        wrapped(bytes(BODY_BYTES_MAX + 1))


def test_consumers_get_the_records_at_their_offset_with_a_right_checksum() -> None:
    head, rest = placed(THREE, 1 << 40)
    assert rest.obj is THREE
    assert read_records(head + rest) == [
        (1 << 40, KafkaRecord(b"a")),
        ((1 << 40) + 1, KafkaRecord(b"b")),
        ((1 << 40) + 2, KafkaRecord(None, b"k", (("h", b"v"),), 1_700_000_000_007)),
    ]
    # librdkafka sends 0 as leader epoch; consumers would take that for an epoch and ask for it.
    assert (head + rest)[12:16] == b"\xff\xff\xff\xff"


@pytest.mark.parametrize("codec", [0, 1])
def test_records_with_append_time_all_have_that_time(codec: int) -> None:
    records = record_batch([KafkaRecord(b"a", timestamp=5), KafkaRecord(b"b", timestamp=9)], codec=codec)
    stamped = with_append_time(records, 1_800_000_000_000)
    assert parse_records_header(stamped).has_append_time
    assert parse_records_header(stamped).max_timestamp == 1_800_000_000_000
    assert [record.timestamp for _, record in read_records(stamped)] == [1_800_000_000_000] * 2
