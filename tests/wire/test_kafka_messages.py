"""Messages cross between Kafka's records and batches of columns: same offsets, same content, both ways."""

import random
import zlib

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.wire import selection
from magnetar.wire.batch import BatchBody, Columns, MalformedBatch, encode_batch, parse_header, wrap_kafka_records
from magnetar.wire.columns import property_bytes
from magnetar.wire.kafka_compression import RecordsCodec
from magnetar.wire.kafka_encoding import SLICE, records_of_body
from magnetar.wire.kafka_messages import keys_of_records
from magnetar.wire.kafka_records import parse_records_header, seal_records, with_append_time
from testing.record_batches import KafkaRecord, read_records, record_batch

PRODUCER = bytes(16)
PROPERTY = settings(derandomize=True, deadline=None, max_examples=100)
TIME_MS = 1_700_000_000_000

header_values = st.none() | st.binary(max_size=200)
records_of_kafka = st.lists(
    st.builds(
        KafkaRecord,
        st.none() | st.binary(max_size=300),
        st.none() | st.binary(max_size=200),
        st.lists(st.tuples(st.text(max_size=5), header_values), max_size=3, unique_by=lambda pair: pair[0]).map(tuple),
        st.integers(TIME_MS - 10**7, TIME_MS + 10**7),
    ),
    min_size=1,
    max_size=10,
)


def opened(records: bytes, chosen: bytes = selection.ALL) -> BatchBody:
    """The record batch as a native consumer opens it."""
    count = parse_records_header(records).count
    data = wrap_kafka_records(records, count=count, producer_id=PRODUCER, epoch=0, previous=-1, last=count - 1, slot=0)
    return BatchBody(data, parse_header(data), selection=chosen)


def native(columns: Columns) -> BatchBody:
    last = len(columns.payloads) - 1
    return BatchBody(encode_batch(columns, producer_id=PRODUCER, epoch=0, previous=-1, last=last, codec=1))


def for_kafka(body: BatchBody, first_offset: int = 0) -> list[tuple[int, KafkaRecord]]:
    return read_records(b"".join(records_of_body(body, first_offset, TIME_MS)))


@pytest.mark.slow
@PROPERTY
@given(records_of_kafka, st.sampled_from(RecordsCodec))
def test_native_consumers_read_what_kafka_clients_sent(records: list[KafkaRecord], codec: RecordsCodec) -> None:
    body = opened(record_batch(records, codec=codec))
    assert body.payloads == [record.value or b"" for record in records]
    assert (body.keys or [None] * len(records)) == [record.key for record in records]
    keys = keys_of_records(memoryview(record_batch(records, codec=codec)), len(records), 1 << 30)
    assert keys == [record.key for record in records if record.key is not None]
    assert list(body.deleted or bytes(len(records))) == [record.value is None for record in records]
    assert body.event_times == [record.timestamp * 1000 for record in records]
    found = [dict(pairs or {}) for pairs in body.properties or [None] * len(records)]
    sent = [{name: value or b"" for name, value in record.headers} for record in records]
    assert [{name: property_bytes(value) for name, value in pairs.items()} for pairs in found] == sent


@pytest.mark.slow
@PROPERTY
@given(records_of_kafka)
def test_records_that_crossed_to_columns_and_back_are_the_same(records: list[KafkaRecord]) -> None:
    body = opened(record_batch(records))
    same = [
        record._replace(headers=tuple((name, value or b"") for name, value in record.headers)) for record in records
    ]
    assert for_kafka(body, 70) == list(enumerate(same, 70))


def test_selected_messages_of_either_batch_are_renumbered() -> None:
    chosen = selection.from_indices(3, [0, 2])
    body = opened(record_batch([b"a", KafkaRecord(None), KafkaRecord(None, b"k")]), chosen)
    assert for_kafka(body, 5) == [(5, KafkaRecord(b"a")), (6, KafkaRecord(None, b"k"))]
    body = native(Columns([b"a", b"b", b"c"], [b"x", None, None])).select(chosen)
    assert for_kafka(body, 5) == [(5, KafkaRecord(b"a", b"x")), (6, KafkaRecord(b"c"))]


def test_without_event_times_all_messages_have_the_publish_time() -> None:
    [records] = records_of_body(native(Columns([b"a", b"b"])), 0, TIME_MS)
    assert parse_records_header(records).has_append_time
    assert [record.timestamp for _, record in read_records(records)] == [TIME_MS] * 2
    [records] = records_of_body(native(Columns([b"a", b"b"], event_times=[None, -1500])), 0, TIME_MS)
    assert not parse_records_header(records).has_append_time
    assert parse_records_header(records).max_timestamp == TIME_MS
    assert [record.timestamp for _, record in read_records(records)] == [TIME_MS, -2]


def test_with_append_time_or_no_timestamp_there_is_no_event_time() -> None:
    assert opened(with_append_time(record_batch([b"a"]), TIME_MS)).event_times is None
    record = b"\x0c\0\0\0\x01\x01\0"
    sealed = seal_records([record], count=1, first_offset=0, attributes=0, first_timestamp=-1, max_timestamp=-1)
    assert opened(sealed).event_times is None


def test_many_messages_become_several_batches_with_consecutive_offsets() -> None:
    payloads = [b"%d" % number for number in range(2 * SLICE + 1)]
    batches = list(records_of_body(native(Columns(payloads)), 10, TIME_MS))
    assert [parse_records_header(records).count for records in batches] == [SLICE, SLICE, 1]
    found = read_records(b"".join(batches))
    assert [(offset, record.value) for offset, record in found] == list(enumerate(payloads, 10))


def test_properties_of_any_kind_reach_kafka_as_headers() -> None:
    pairs = {"größe": "1 µm", "raw": b"\xff\x00\xfe".decode("utf-8", "surrogateescape"), "": ""}
    [(_, record)] = for_kafka(native(Columns([b"a"], properties=[pairs])))
    assert record.headers == (("größe", "1 µm".encode()), ("raw", b"\xff\x00\xfe"), ("", b""))


def test_of_equal_headers_the_last_one_wins() -> None:
    [pairs] = opened(record_batch([KafkaRecord(b"a", headers=(("n", b"1"), ("n", b"2")))])).properties or []
    assert pairs == {"n": "2"}


def test_a_table_shows_a_replacement_for_what_is_not_text() -> None:
    table = opened(record_batch([KafkaRecord(b"a", headers=(("n", b"\xff!"),))])).to_arrow()
    assert table["properties"].to_pylist() == [[("n", "�!")]]


def test_snappy_of_librdkafka_has_no_frame() -> None:
    from cramjam import snappy

    plain = record_batch([b"a" * 500, b"b"])
    compressed = bytes(snappy.compress_raw(plain[61:]))
    records = seal_records([compressed], count=2, first_offset=0, attributes=2, first_timestamp=5, max_timestamp=5)
    assert opened(records).payloads == [b"a" * 500, b"b"]


@pytest.mark.parametrize("codec", RecordsCodec)
def test_damaged_records_are_refused_and_never_crash_the_reader(codec: RecordsCodec) -> None:
    rng = random.Random(codec)
    headers = (("name", b"value"), ("other", None))
    whole = record_batch([KafkaRecord(b"abc" * 100, b"key", headers), b"x" * 200] * 3, codec=codec)
    refused = 0
    for _ in range(400):
        damaged = bytearray(whole[61:])
        for _ in range(rng.randrange(1, 4)):
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        damaged = damaged[: rng.randrange(len(damaged) + 1)] if rng.random() < 0.3 else damaged
        header = {"first_offset": 0, "attributes": int(codec), "first_timestamp": 0, "max_timestamp": 0}
        sealed = seal_records([bytes(damaged)], count=6, **header)
        try:
            keys = keys_of_records(memoryview(sealed), 6, 1 << 30)
            body = opened(sealed)
            assert keys == [key for key in body.keys or () if key is not None]
            assert len(body.payloads) == 6
            _ = body.properties
        except MalformedBatch:
            refused += 1
    assert refused > 50


def bombs() -> dict[RecordsCodec, bytes]:
    """Few bytes that become 80 MiB."""
    import lz4.frame
    from cramjam import snappy

    zeros = bytes(80 << 20)
    return {
        RecordsCodec.GZIP: zlib.compress(zeros, 1, wbits=31),
        RecordsCodec.SNAPPY: bytes(snappy.compress_raw(zeros)),
        RecordsCodec.LZ4: lz4.frame.compress(zeros),
        RecordsCodec.ZSTD: zstandard.ZstdCompressor(level=1).compress(zeros),
    }


@pytest.mark.slow
def test_records_that_grow_beyond_the_limit_are_refused() -> None:
    for codec, data in bombs().items():
        records = seal_records([data], count=1, first_offset=0, attributes=codec, first_timestamp=0, max_timestamp=0)
        wrapped = wrap_kafka_records(records, count=1, producer_id=PRODUCER, epoch=0, previous=-1, last=0, slot=0)
        with pytest.raises(MalformedBatch, match="too large"):
            BatchBody(wrapped)


def test_a_batch_that_counts_other_records_than_its_header_is_refused() -> None:
    records = record_batch([b"a", b"b"])
    data = wrap_kafka_records(records, count=3, producer_id=PRODUCER, epoch=0, previous=-1, last=2, slot=0)
    with pytest.raises(MalformedBatch, match="expected=`3`"):
        BatchBody(data)
