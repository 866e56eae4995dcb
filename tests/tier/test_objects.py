"""The formats of archive objects, of their names and of descriptions."""

import pytest

from magnetar.tier import objects
from magnetar.tier.descriptions import decode_description
from magnetar.tier.names import NameKind, TopicFolder, parse_name
from magnetar.tier.objects import DamagedObject, decode_blocks, decode_head, decode_object, encode_head, encode_object
from magnetar.v1.tier_pb2 import ArchiveHeader
from magnetar.wire import envelope
from magnetar.wire.entry import encode_control, encode_entry, encode_lost

PAYLOADS = [encode_entry(10, 5, [(b"batch", b"", 2)]), encode_control(12, 6), encode_lost(12, 15, 7)]
ENVELOPES = [envelope.encode(9, number, -1, 0, payload) for number, payload in enumerate(PAYLOADS, 4)]
HEADER = ArchiveHeader(topic="a/b/c", shard_id=1, number=2)


def test_an_object_has_these_bytes() -> None:
    data = encode_object(HEADER, ENVELOPES)
    head = (
        "4d475341000100000028949e06f3"  # The magic, version, length and checksum.
        "0a05612f622f6310012802300940044807500a580f6005680778558001d9019201061004180a2005"
    )
    assert data == bytes.fromhex(head) + b"".join(len(one).to_bytes(4) + one for one in ENVELOPES)
    header, entries = decode_object(data)
    assert (header.first_offset, header.end_offset, header.first_time_us, header.last_time_us) == (10, 15, 5, 7)
    assert [entry.payload for entry in entries] == PAYLOADS


def test_each_block_can_be_read_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(objects, "BLOCK_BYTES", 1)
    data = encode_object(HEADER, ENVELOPES)
    head = decode_head(data)
    for block, payload in enumerate(PAYLOADS):
        start, length = head.byte_range(block, block + 1)
        assert [entry.payload for entry in decode_blocks(head, data[start:][:length], block, block + 1)] == [payload]


def test_every_flipped_bit_and_every_truncation_is_detected() -> None:
    data = encode_object(HEADER, ENVELOPES)
    flipped = [(int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)) for bit in range(8 * len(data))]
    for damaged in (*flipped, *(data[:size] for size in range(len(data))), data + b"\0"):
        with pytest.raises(DamagedObject):
            list(decode_object(damaged)[1])


def test_the_largest_header_fits_into_one_read() -> None:
    large = (1 << 63) - 1
    header = ArchiveHeader(topic="x" * 749, block_max_ms=[large] * 21)
    for _ in range(objects.PART_BYTES // objects.BLOCK_BYTES + 1):
        header.index.add(position=objects.PART_BYTES, entry_id=large, offset=large, time_us=-1)
    assert len(encode_head(header)) < objects.HEAD_BYTES_MAX - 1000


def test_names_sort_by_number_with_descriptions_last() -> None:
    folder = TopicFolder("id", "claims/about/t.x", 7)
    names = [folder.object(9, 9), folder.object(9, 10), folder.below_marker(10, 3, 4), folder.description(1)]
    assert names == sorted(names)
    assert names[0] == "id/topics/claims/about/t.x/00000000000000000007/00000000000000000009/00000000000000000009.mgs"
    assert parse_name(names[2]) == (folder, NameKind.BELOW, 10, 3, 4)
    assert not any(map(parse_name, (names[0] + "x", names[0].replace("t.x", ".."), folder.object(1 << 64, 0))))


@pytest.mark.parametrize("data", [b"", b"\xff", b"[]", b"3", b"{}", b'{"topic": 1}', b"[" * 5000], ids=range(7))
def test_a_damaged_description_is_refused(data: bytes) -> None:
    with pytest.raises(DamagedObject):
        decode_description(data)
