"""The fuzz targets: for each decoder, a function that feeds it arbitrary bytes, and seeds from our own encoders.

A target returns normally if the decoder accepts the bytes or raises its documented error. Targets repair lengths and
checksums first, because the fuzzer could otherwise never get past them.
"""

import struct
import zlib
from array import array
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import cramjam
from fastcrc import crc32

from magnetar.kafka.groups.consumer_protocol import subscribed_topics
from magnetar.kafka.protocol import requests, sasl
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.frames import MalformedFrame, parse_content, parse_frame
from magnetar.pulsar.translation.inward import translate
from magnetar.pulsar.translation.outward import Outgoing
from magnetar.wire import batch, compression, entry
from magnetar.wire.batch import BatchBody, Codec, Columns, MalformedBatch
from magnetar.wire.kafka.codec import FORMATS, MalformedMessage, encode_request
from magnetar.wire.kafka.fields import Field
from magnetar.wire.kafka.tables import MESSAGES
from magnetar.wire.kafka_compression import decompress_records
from magnetar.wire.kafka_encoding import records_of_body
from magnetar.wire.kafka_messages import block_of_records
from magnetar.wire.kafka_records import RECORDS_HEADER_SIZE, parse_records_header
from magnetar.wire.kafka_validation import largest_timestamp_delta
from magnetar.wire.pulsar.extension import encode_details
from testing.pulsar import batch_payload, command, messages_in, properties, send_content

BODY_BYTES_MAX = 1 << 20
"""Lower than a broker's limit, so that a decoder that ignores its limit exceeds the fuzzer's memory limit."""

SENDER: dict[str, Any] = {"producer_id": bytes(16), "epoch": 1, "previous": -1, "last": 99}
MESSAGE_SETS = (
    Columns([b"one"]),
    Columns([b"", b"x" * 200, b"abc"], [b"k", None, b""], [{"a": "b", "": "c"}, None, {"n": "v" * 70}], [5, None, -1]),
    Columns([b"%d" % number for number in range(70)], event_times=[number * 9_000 for number in range(70)]),
)


class Target(NamedTuple):
    run: Callable[[bytes], None]
    seeds: Callable[[], Iterator[bytes]]


# --- the batch format ---


def decode_batch(data: bytes) -> None:
    with suppress(entry.MalformedEntry):
        entry.split_entry(data)
    if len(data) >= 12:
        data = data[:4] + struct.pack(">II", len(data), crc32.iscsi(data[12:])) + data[12:]
    with suppress(MalformedBatch):
        header = batch.parse_header(data)
        batch.only_subscription(data, header.count)
        batch.extensions(data, header)
        body = BatchBody(data, header, max_body_bytes=BODY_BYTES_MAX)
        assert len(body.payloads) == len(batch.slots(data, header)) == header.count
        if header.count > 1:
            first = body.select(b"\x01".ljust((header.count + 7) // 8, b"\0"))
            assert first.payloads == body.payloads[:1]
        for records in records_of_body(body, 0, 0):  # What we convert for Kafka clients must be valid.
            _must_be_valid(records)
        body.columns()


def _must_be_valid(records: bytes) -> None:
    try:
        largest_timestamp_delta(records[RECORDS_HEADER_SIZE:], parse_records_header(records).count)
    except MalformedBatch as error:
        raise AssertionError("the conversion wrote invalid records") from error


def batch_seeds() -> Iterator[bytes]:
    for columns in MESSAGE_SETS:
        count = len(columns.payloads)
        for codec in Codec:
            yield batch.encode_batch(columns, codec=codec, **SENDER)
        keyed = batch.encode_batch(
            columns, slots=array("H", range(count)), extensions=[(batch.FOR_SUBSCRIPTION, b"mail")], **SENDER
        )
        yield keyed
        yield entry.encode_entry(7, 1, [(keyed, b"", count), (keyed, b"", count)])
    for records in record_seeds():
        yield batch.wrap_kafka_records(records, count=parse_records_header(records).count, slot=0, **SENDER)


# --- Kafka records ---


def decode_records(data: bytes) -> None:
    """Also checks that native clients can read whatever the broker's validation accepts."""
    data = _resealed(data)
    try:
        header = parse_records_header(data)
    except MalformedBatch:
        return
    block = None
    with suppress(MalformedBatch):
        block = block_of_records(memoryview(data), header.count, BODY_BYTES_MAX)
    try:
        records = decompress_records(header.codec, memoryview(data)[RECORDS_HEADER_SIZE:], BODY_BYTES_MAX, strict=True)
        largest = header.first_timestamp + largest_timestamp_delta(records, header.count)
    except MalformedBatch:
        return
    assert block is not None or len(records) > 0xFFFF  # Properties have a lower size limit than Kafka's headers.
    if block is not None and block.event_times is not None and abs(largest) < 1 << 53:
        assert max(block.event_times) == largest * 1000


def _resealed(data: bytes) -> bytes:
    if len(data) < RECORDS_HEADER_SIZE:
        return data
    length, checksum = struct.pack(">i", len(data) - 12), struct.pack(">I", crc32.iscsi(data[21:]))
    return data[:8] + length + data[12:17] + checksum + data[21:]


def record_seeds() -> Iterator[bytes]:
    import gzip

    import lz4.frame
    import zstandard
    from cramjam import snappy

    def xerial(data: bytes) -> bytes:
        block = bytes(snappy.compress_raw(data))
        return b"\x82SNAPPY\0" + struct.pack(">III", 1, 1, len(block)) + block

    codecs: list[tuple[int, Callable[[bytes], Any]]] = [
        (0, bytes),
        (1, gzip.compress),
        (2, snappy.compress_raw),
        (2, xerial),
        (3, lz4.frame.compress),
        (4, zstandard.compress),
    ]
    for columns in MESSAGE_SETS:
        (plain,) = records_of_body(BatchBody(batch.encode_batch(columns, **SENDER)), 0, 1_000)
        for codec, compress in codecs:
            header = plain[:22] + bytes([plain[22] | codec]) + plain[23:RECORDS_HEADER_SIZE]
            yield _resealed(header + bytes(compress(plain[RECORDS_HEADER_SIZE:])))


# --- Kafka requests ---


def decode_request(data: bytes) -> None:
    with suppress(MalformedMessage):
        frames = requests.Frames()
        frames.feed(data[:5])
        frames.feed(data[5:])
    with suppress(MalformedMessage):
        for frame in requests.Frames().feed(len(data).to_bytes(4, "big") + data):
            header = requests.read_header(frame)
            if requests.is_known(header.key, header.version):
                _decode_embedded(requests.read_body(frame, header))


def _decode_embedded(body: dict[str, Any]) -> None:
    """Decodes the formats that requests carry as bytes."""
    for protocol in body.get("protocols", ()):
        list(subscribed_topics(protocol["metadata"]))
    if "auth_bytes" in body:
        for mechanism in sasl.Mechanism:
            with suppress(sasl.SaslError):
                if mechanism.sends_token:
                    sasl.token_in(mechanism, body["auth_bytes"])
                else:
                    sasl.ScramServer(mechanism, body["auth_bytes"], "nonce")


def request_seeds() -> Iterator[bytes]:
    for key, messages in MESSAGES.items():
        for version in range(messages.lowest, messages.highest + 1):
            header = struct.pack(">hhih", key, version, 1, 1) + b"c" + b"\0" * (version >= messages.flexible_from)
            body = {field.name: _example(field, field.type) for field in messages.request}
            yield header + b"".join(encode_request(key, version, body))


def _example(field: Field, kind: str) -> Any:
    if kind.startswith("[]"):
        return [_example(field, kind[2:])] * 2
    if kind == "struct":
        return {part.name: _example(part, part.type) for part in field.fields}
    if kind in FORMATS:
        return bytes(16) if kind == "uuid" else 1
    if kind == "string":
        return "name"
    return b"n,,n=user,r=nonce" if field.name == "auth_bytes" else b"\0\1\0\0\0\1\0\6orders"


# --- Pulsar's frames ---


def decode_pulsar(data: bytes) -> None:
    """Takes the bytes as a stored extension, and as a frame. Every Send that is accepted must be deliverable."""
    with suppress(MalformedBatch):
        Outgoing(batch.encode_batch(MESSAGE_SETS[1], **SENDER, extensions=[(batch.PULSAR, data)]), 0, 1 << 30).whole()
    try:
        envelope, payload = parse_content(parse_frame(data)[2])
        incoming = translate(envelope, payload, 1 << 16)
    except MalformedFrame, Refusal:
        return
    extensions = [*incoming.extensions, (batch.PULSAR, encode_details(incoming.details))]
    stored = batch.encode_batch(incoming.columns, **SENDER | {"last": 1 << 20}, extensions=extensions)
    content = Outgoing(stored, 0, 1 << 30).whole()
    is_opaque = envelope.encryption_keys or incoming.chunk
    assert is_opaque or [value for _, value in messages_in(content)] == incoming.columns.payloads


def pulsar_seeds() -> Iterator[bytes]:
    full = {
        "key": b"a2V5",
        "key_is_base64": True,
        "ordering_key": b"o",
        "event_time_ms": 5,
        "properties": properties(a="b"),
    }
    messages = [b"one", {"value": b"two" * 9, "sequence": 9, **full}, {"value_is_null": True}]
    plain = batch_payload(messages)
    lz4, zstd = (compression.compress(codec, plain) for codec in (Codec.LZ4, Codec.ZSTD))
    contents = [send_content(b"lone", deliver_at_ms=7, **full), send_content(b"secret", encryption_keys=[b"k"])]
    for codec, payload in enumerate(
        [plain, lz4, zlib.compress(plain), zstd, bytes(cramjam.snappy.compress_raw(plain))]
    ):
        contents.append(send_content(payload, batch_size=3, codec=codec, plain_bytes=len(plain)))
    for content in contents:
        yield command("send", content[6:], producer_id=0, sequence=0)[4:]  # The checksum is optional.
    yield encode_details(translate(*parse_content(memoryview(send_content(messages))), 1 << 16).details)


TARGETS = {
    "batch": Target(decode_batch, batch_seeds),
    "requests": Target(decode_request, request_seeds),
    "records": Target(decode_records, record_seeds),
    "pulsar": Target(decode_pulsar, pulsar_seeds),
}
