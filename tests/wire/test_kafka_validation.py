"""Validation accepts what a Kafka client writes, and rejects records that consumers would fail on."""

import random

import lz4.frame
import pytest
import zstandard

from magnetar.wire import kafka_validation
from magnetar.wire.columns import MalformedBatch
from magnetar.wire.kafka_compression import decompress_records
from magnetar.wire.kafka_records import MalformedRecords
from magnetar.wire.kafka_validation import RUNS_END, SLICE, largest_timestamp_delta, scan_records
from testing.record_batches import KafkaRecord, record_batch


def records_of(records):
    return record_batch(records)[61:]


@pytest.mark.parametrize("seed", range(10))
def test_records_of_a_kafka_client_are_valid_and_their_largest_timestamp_is_found(seed):
    rng = random.Random(seed)

    def data():
        return rng.choice([None, *(bytes(size) for size in (0, 63, 64, 8_191, 8_192))])

    records = [
        KafkaRecord(
            data(),
            data(),
            tuple(("n" * rng.choice([0, 63, 64]), data()) for _ in range(rng.choice([0, 0, 1, 3]))),
            (1 << 40) + rng.randint(-(1 << 4 * seed), 1 << 4 * seed),
        )
        for _ in range(rng.choice([1, 70]))
    ]
    expected = max(record.timestamp for record in records) - records[0].timestamp
    assert largest_timestamp_delta(records_of(records), len(records)) == expected


@pytest.mark.parametrize(
    "records",
    [
        [b""] * (5 * SLICE),
        [KafkaRecord(b"", headers=(("", None),) * (5 * SLICE)), b""],
        [KafkaRecord(b"", headers=(("", None),) * 100)] * (SLICE // 20),
    ],
    ids=["records", "headers of one record", "headers of many records"],
)
def test_a_long_scan_yields_between_slices(records):
    assert len(list(scan_records(records_of(records), len(records)))) >= 4


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "truncated"),
        (b"\x0e\0\0\0\1\2x", "truncated"),
        (b"\x0e\0\0\0\1\2x\0\0", "do not add up"),
        (b"\x10\0\0\0\1\2x\0\0", "declared length"),
        (b"\x0f\0\0\0\1\2x\0", "declared length"),
        (b"\x0e\0\0\2\1\2x\0", "offset delta"),
        (b"\x0e\0\0\0\3\2x\0", "negative length"),
        (b"\x0e\0\0\0\1\2x\1", "negative length"),
        (b"\x12\0\0\0\1\2x\2\1\1", "negative length"),
        (b"\x8e\x80\x80\x80\x80\0\0\0\0\1\2x\0", "too long"),
    ],
)
def test_an_invalid_record_is_rejected(data, reason):
    assert largest_timestamp_delta(b"\x0e\0\0\0\1\2x\0", 1) == 0
    with pytest.raises(MalformedRecords, match=reason):
        largest_timestamp_delta(data, 1)


def verdict(data, count):
    try:
        return largest_timestamp_delta(data, count)
    except MalformedRecords as error:
        return str(error)


@pytest.mark.parametrize(
    "fields",
    [(b"v", None, ()), (None, b"k", ()), (bytes(64), bytes(64), ()), (b"v", b"k", (("n", b"h"),))],
    ids=["no key", "no value", "lengths of two bytes", "headers"],
)
def test_damage_in_a_run_gets_the_same_verdict_as_when_each_record_is_checked(fields, monkeypatch):
    times = [1_000, 990, 1_005, 1_200, 1_300, 700]
    data = records_of([KafkaRecord(*fields, time) for time in times])
    cases = [(data, len(times) + more) for more in (-1, 0, 1)]
    for at, byte in enumerate(data):
        cases.append((data[:at], len(times)))
        cases += [(data[:at] + bytes([byte ^ bit]) + data[at + 1 :], len(times)) for bit in (1, 2, 128)]
    one_by_one = [verdict(*case) for case in cases]
    monkeypatch.setattr(kafka_validation, "RUN_MIN", 2)
    assert [verdict(*case) for case in cases] == one_by_one


def test_few_records_of_a_fixed_size_are_checked_one_by_one(monkeypatch):
    count, checked, scan_slice = RUNS_END + 100, [], kafka_validation._scan_slice

    def counting(data, at, first, stop, largest):
        checked.extend(range(first, stop))
        return scan_slice(data, at, first, stop, largest)

    monkeypatch.setattr(kafka_validation, "_scan_slice", counting)
    data = records_of([KafkaRecord(b"v", timestamp=900 if n == 9_500 else n // 100) for n in range(count)])
    assert largest_timestamp_delta(data, count) == 900
    assert 100 <= len(checked) < 300


@pytest.mark.parametrize("encoded", [b"\x80\x02", b"\x80\x82\x01"], ids=["128", "8320"])
def test_each_byte_of_a_long_offset_delta_is_checked_in_a_run(encoded):
    data = records_of([KafkaRecord(b"v", timestamp=0)] * 8_400)
    begin = data.index(b"\0" + encoded) + 1
    for at in range(begin, begin + len(encoded)):
        assert "wrong offset delta" in verdict(data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :], 8_400)


@pytest.mark.parametrize("codec", [1, 2, 3, 4])
def test_a_compressed_stream_of_a_new_batch_must_end_with_the_batch(codec):
    records = [b"value" * 100] * 3
    data = record_batch(records, codec=codec)[61:]
    assert decompress_records(codec, memoryview(data), 10_000, strict=True) == records_of(records)
    for damaged in (data + b"\0", *(data[:size] for size in range(17, len(data)))):
        with pytest.raises(MalformedBatch):
            decompress_records(codec, memoryview(damaged), 10_000, strict=True)


@pytest.mark.parametrize("option", ["store_size", "block_checksum", "content_checksum", "block_linked"])
def test_an_lz4_frame_ends_after_its_optional_fields(option):
    plain = random.Random(0).randbytes(70_000) + bytes(100_000)  # The first block is stored uncompressed.
    data = lz4.frame.compress(plain, **{"store_size": False, "block_linked": False, option: True})
    assert decompress_records(3, memoryview(data), len(plain), strict=True) == plain
    for damaged in (data[:-1], data[:-4], data + b"\0", data + data):
        assert decompress_records(3, memoryview(damaged), len(plain)) == plain
        with pytest.raises(MalformedBatch, match="truncated or followed"):
            decompress_records(3, memoryview(damaged), len(plain), strict=True)
        with pytest.raises(MalformedBatch, match="too large"):
            decompress_records(3, memoryview(damaged), len(plain) - 1)


def test_only_a_new_batch_is_refused_for_its_number_of_zstd_frames():
    frame = zstandard.compress(b"a")
    assert decompress_records(4, memoryview(frame * 1000), 2000, strict=True) == b"a" * 1000
    with pytest.raises(MalformedBatch, match="too many zstd frames"):
        decompress_records(4, memoryview(frame * 1001), 2000, strict=True)
    assert decompress_records(4, memoryview(frame * 1001), 2000) == b"a" * 1001


def test_the_limit_covers_all_zstd_frames_and_the_last_must_be_complete():
    skippable = b"\x50\x2a\x4d\x18\1\0\0\0x"
    last = zstandard.ZstdCompressor(write_checksum=True, write_content_size=False).compress(b"b" * 300_000)
    data, plain = zstandard.compress(b"a" * 100) + skippable + last, b"a" * 100 + b"b" * 300_000
    assert decompress_records(4, memoryview(data), len(plain), strict=True) == plain
    assert decompress_records(4, memoryview(data[:-2]), len(plain)) == plain
    with pytest.raises(MalformedBatch, match="truncated"):
        decompress_records(4, memoryview(data[:-2]), len(plain), strict=True)
    with pytest.raises(MalformedBatch, match="too large"):
        decompress_records(4, memoryview(data), len(plain) - 1)


def test_a_stored_batch_without_its_gzip_trailer_is_still_read():
    records = [b"value" * 100]
    data = record_batch(records, codec=1)[61:-8]
    assert decompress_records(1, memoryview(data), 10_000) == records_of(records)
