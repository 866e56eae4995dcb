"""Sends become batches and deliveries again, also after a batch was divided."""

import random
import tracemalloc
import zlib

import cramjam
import lz4.block
import pytest
import zstandard

from magnetar.broker.compaction import partitioners
from magnetar.pulsar.producers.producer import table_id
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.frames import parse_content
from magnetar.pulsar.translation.inward import MESSAGES_MAX, PLAIN_BYTES_MAX, translate
from magnetar.pulsar.translation.outward import Outgoing, UnbatchedSends
from magnetar.shard.geo import pieces
from magnetar.shard.producers.frontier import Frontiers
from magnetar.v1.compaction_pb2 import PartitionPlace
from magnetar.wire.batch import PULSAR, BatchBody, Codec, Columns, encode_batch, parse_header, slots
from magnetar.wire.entry import EntryBatch
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import SendDetails, decode_details, deliver_at_us, encode_details, is_send, mark_ids
from magnetar.wire.replicated import Source, positions_of
from magnetar.wire.slots import slot_of
from magnetar.wire.sparse import keep_messages
from testing.pulsar import batch_payload, messages_in, properties, send_content

BYTES_MAX = 1 << 20
SENDER = {"producer_id": bytes(16), "epoch": 0, "previous": -1, "last": 999}
FIELDS = [field.name for field in pb.Item.DESCRIPTOR.fields if field.name != "value_bytes"]


def unfinished_zlib(data):
    stream = zlib.compressobj()
    return stream.compress(data) + stream.flush(zlib.Z_SYNC_FLUSH)


CODECS = {
    "lz4": (pb.Envelope.LZ4, lambda data: lz4.block.compress(data, store_size=False)),
    "zlib": (pb.Envelope.ZLIB, zlib.compress),
    "unfinished zlib": (pb.Envelope.ZLIB, unfinished_zlib),
    "zstd": (pb.Envelope.ZSTD, zstandard.compress),
    "zstd without a size": (pb.Envelope.ZSTD, zstandard.ZstdCompressor(write_content_size=False).compress),
    "snappy": (pb.Envelope.SNAPPY, lambda data: bytes(cramjam.snappy.compress_raw(data))),
}


def stored(content, shard=(0, 0xFFFF), **options):
    one = translate(*parse_content(memoryview(content)), BYTES_MAX, **options)
    extensions = [*one.extensions, (PULSAR, encode_details(one.details))]
    return encode_batch(one.columns, **SENDER, slots=one.slots(*shard), codec=one.codec, extensions=extensions)


def outgoing(batch):
    return Outgoing(batch, 7_000, BYTES_MAX)


def seen(content):
    """Returns all that a client can see of each message."""
    return [
        (value, one.HasField("key"), *(getattr(one, name) for name in FIELDS)) for one, value in messages_in(content)
    ]


def random_messages(rng, count):
    choices = (
        [{"value": b""}, {"value": b"v" * 200}, {"value": b"\xff"}, {"value": b"", "value_is_null": True}],
        [{}, {"key": b""}, {"key": "é".encode()}, {"key": b"/wA=", "key_is_base64": True}, {"key_is_null": True}],
        [{}, {"ordering_key": b"\0"}, {"ordering_key": b"b"}],
        [{}, {"properties": properties(a="1")}, {"properties": properties(b="", a="é")}],
        [{}, {"event_time_ms": 5}, {"event_time_ms": 1_700_000_000_000_000_000}],
        [{}, {"sequence": 1 << 62}],
    )
    used = [rng.sample(options, rng.randint(1, len(options))) for options in choices]
    return [{name: value for options in used for name, value in rng.choice(options).items()} for _ in range(count)]


def test_every_field_of_a_send_is_delivered_whole_and_alone():
    rng = random.Random(1)
    shared = {
        "producer": "p",
        "publish_time_ms": 3,
        "schema_version": bytes(8),
        "external_schema": b"s",
        "deliver_at_ms": 9,
    }
    for _ in range(150):
        messages = random_messages(rng, rng.randint(1, 5))
        for sent in (
            send_content(messages, 40, **shared),
            send_content(messages[0].pop("value"), **messages[0], **shared),
        ):
            one, expected = outgoing(stored(sent)), seen(sent)
            assert seen(one.whole()) == expected
            assert [seen(one.lone(index))[0] for index in range(len(expected))] == expected
            envelope, _ = parse_content(memoryview(one.whole()))
            assert {name: getattr(envelope, name) for name in shared} == shared
            assert (one.is_send, one.batch_size) == (True, envelope.batch_size)


def test_the_stored_format_is_fixed():
    details = SendDetails(b"E", (5, 3), 6, [b"", b"xy"], is_deduplicated=True)
    data = bytes.fromhex(
        "0f 0000000000000005 0000000000000006 00000001 45 0000000000000005 0000000000000003 00000000 00000002 7879"
    )
    assert (encode_details(details), decode_details(data, 2)) == (data, details)
    assert [one.hex() for one in mark_ids(table_id("p"))] == [
        "4d528b49176016f9a09dc31c81de4f30",
        "6fec0b85c85bf5c588f49db28655316a",
    ]


@pytest.mark.parametrize("software", ["Pulsar Go v0.12.0", "Pulsar-Go-v0.20.0"])
def test_an_empty_message_is_a_batch_of_one_so_that_go_does_not_discard_it(software):
    for batch in stored(send_content(b"")), encode_batch(Columns([b""]), **SENDER):
        assert parse_content(memoryview(Outgoing(batch, 0, BYTES_MAX, software).lone(0)))[0].batch_size == 1
        assert not parse_content(memoryview(outgoing(batch).lone(0)))[0].HasField("batch_size")
    assert outgoing(stored(send_content(b"x"))).batch_size == 0


def test_null_values_delete_their_keys_and_empty_ones_do_so_on_a_compacted_topic():
    sent = send_content([b"a", b"", {"value_is_null": True}])
    assert list(BatchBody(stored(sent)).deleted) == [0, 0, 1]
    assert list(BatchBody(compacted := stored(sent, is_compacted=True)).deleted) == [0, 1, 1]
    assert seen(outgoing(compacted).whole()) == seen(sent)


def test_a_binary_key_is_stored_as_bytes_and_delivered_in_base64():
    assert BatchBody(stored(send_content(b"v", key=b"/wA=", key_is_base64=True))).keys == [b"\xff\0"]
    [(one, _)] = messages_in(outgoing(encode_batch(Columns([b"v"], [b"\xff\0"]), **SENDER)).lone(0))
    assert (one.key, one.key_is_base64, one.publish_time_ms) == (b"/wA=", True, 7)


def test_the_ordering_key_decides_the_slot():
    batch = stored(send_content([{"key": b"a"}, {"key": b"a", "ordering_key": b"b"}]))
    assert list(slots(batch, parse_header(batch))) == [slot_of(b"a"), slot_of(b"b")]


def test_compaction_does_not_take_folded_slots_as_proof_that_no_other_partition_has_the_keys():
    batch = stored(send_content([{"key": b"%d" % number} for number in range(20)]), (0x8000, 0xFFFF))
    assert parse_header(batch).min_slot >= 0x8000
    place = PartitionPlace(partition=1, partitions=2, first_slot=0x8000, end_slot=0x10000)
    assert partitioners.followed_by_batch(batch, place, partitioners.ALL) == 0


def test_a_delivery_is_compressed_only_if_the_frame_would_be_too_large():
    large = bytes(2 * BYTES_MAX)
    one = outgoing(encode_batch(Columns([bytes(1000), large]), **SENDER))
    assert parse_content(memoryview(one.lone(0)))[0].codec == pb.Envelope.PLAIN
    envelope, payload = parse_content(memoryview(one.lone(1)))
    assert (envelope.codec, envelope.plain_bytes, zstandard.decompress(payload)) == (
        pb.Envelope.ZSTD,
        len(large),
        large,
    )


@pytest.mark.parametrize("name", CODECS)
def test_a_codec_yields_exactly_the_declared_size_and_allocates_no_more(name):
    codec, compress = CODECS[name]
    for plain in b"", b"abc" * 100:
        body = BatchBody(stored(send_content(compress(plain), codec=codec, plain_bytes=len(plain))))
        assert (body.payloads, body.header.codec) == ([plain], Codec.LZ4 if name == "lz4" else Codec.ZSTD)
    with pytest.raises(Refusal, match="declared size"):
        stored(send_content(compress(b"abc"), codec=codec, plain_bytes=4))
    inflating = compress(bytes(8 << 20))
    contents = [send_content(inflating, codec=codec, plain_bytes=size) for size in (0, 100, PLAIN_BYTES_MAX + 1)]
    tracemalloc.start()
    try:
        for content in contents:
            with pytest.raises(Refusal):
                stored(content)
        assert tracemalloc.get_traced_memory()[1] < BYTES_MAX
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"chunk_count": 2, "chunk_index": 2}, "invalid index"),
        ({"chunk_count": 2, "chunked_bytes": 1 << 30}, "send less"),
        ({"transaction_low": 0}, "transactions"),
        ({"source_cluster": b"east"}, "geo-replication"),
        ({"codec": 9}, "compression type"),
        ({"batch_size": 0}, "1 to"),
        ({"batch_size": MESSAGES_MAX + 1}, "1 to"),
        ({"batch_size": 1}, "cannot be decoded"),
        ({"batch_size": 3}, "cannot be decoded"),
        ({"key": b"?", "key_is_base64": True}, "cannot be decoded"),
    ],
)
def test_a_send_that_cannot_be_stored_as_it_is_meant_is_refused(fields, reason):
    with pytest.raises(Refusal, match=reason):
        stored(send_content(batch_payload([b"a", b"b"]), **fields))


NUMBERED = [{"value": b"v%d" % n, "key": b"%d" % n, "ordering_key": b"<%d>" % n, "sequence": n * n} for n in range(60)]


def test_compaction_keeps_the_details_of_the_remaining_messages_only():
    sent, kept = send_content(NUMBERED, deliver_at_ms=9), (1, 3, 58)
    first, second = keep_messages(EntryBatch(0, 60, stored(sent)), bytes(n in kept for n in range(60)))
    found = [seen(outgoing(part.batch).lone(index))[0] for part, index in ((first, 0), (first, 2), (second, 0))]
    assert found == [seen(sent)[n] for n in kept]
    assert b"<2>" not in first.batch
    assert (is_send(stored(sent)), is_send(second.batch), deliver_at_us(second.batch)) == (True, False, 9_000)


def test_the_pieces_of_a_batch_keep_the_details_of_their_messages():
    sent = send_content(NUMBERED)
    [batch] = keep_messages(EntryBatch(0, 60, stored(sent)), bytes(n != 2 for n in range(60)))
    one = pieces.Outgoing(batch, parse_header(batch.batch), Source(b"e" * 12, 0, 0xFFFF, 0, 60, 1))
    found = {
        position: seen(outgoing(piece).lone(index))[0]
        for [piece] in pieces.pieces_for([one], [(0, 0x7FFF), (0x8000, 0xFFFF)], Frontiers())
        for index, position in enumerate(positions_of(piece))
    }
    assert found == {n: message for n, message in enumerate(seen(sent)) if n != 2}


def test_the_fast_translation_of_an_unbatched_message_gives_the_same_bytes():
    rng, translated = random.Random(4), 0
    others = [{}, {}, {"schema_version": b"1"}, {"deliver_at_ms": 5}, {"encryption_keys": [b"k"]}]
    for sequence in range(400):
        [message] = random_messages(rng, 1)
        fields = {name: message[name] for name in message if name not in ("value", "sequence") and rng.random() < 0.6}
        content = send_content(message["value"], sequence, **fields, **rng.choice(others))
        batch = stored(content if rng.random() < 0.9 else send_content([message], sequence))
        if (fast := UnbatchedSends(BYTES_MAX).content(batch)) is not None:
            translated += 1
            assert (fast, True, 0) == (outgoing(batch).whole(), outgoing(batch).is_send, outgoing(batch).batch_size)
    assert translated > 30
    assert UnbatchedSends(BYTES_MAX).content(encode_batch(Columns([b"native"]), **SENDER)) is None
    assert UnbatchedSends(1_000).content(stored(send_content(bytes(1_000)))) is None
