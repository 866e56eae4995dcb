"""The table of idempotency keys, its stored form, and the fingerprints in a batch."""

import pytest

from magnetar.shard.producers import idempotency
from magnetar.shard.producers.idempotency import FirstMessage, KeyTable
from magnetar.shard.producers.snapshot import CHUNK_BYTES_MAX, DamagedProducerTable, restore_keys
from magnetar.wire.batch import IDEMPOTENCY, Columns, MalformedBatch, encode_batch, parse_header
from magnetar.wire.idempotency import fingerprint, fingerprints_in

A, B, C = (fingerprint(slot, None, b"request") for slot in (1, 2, 3))
STORED = bytes.fromhex("e212280807 1210" + A.hex() + "1a08 0500000000000000 2208 6400000000000000")


def restored(chunks, shard_id=7, covered_offset=1 << 40) -> KeyTable:
    keys = None
    for chunk in chunks:
        keys = restore_keys(keys, chunk, shard_id, covered_offset)
    return keys


def test_the_formats_are_fixed():
    assert fingerprint(258, b"ann", b"a").hex() == "0102683d270816dfb323db0bcca585ea"
    table = KeyTable(7)
    table.remember({A: 1}, 4, 100)
    assert list(table.encoded()) == [STORED]
    assert restored([STORED]).first_message(A, 100) == FirstMessage(7, 5, 100)
    with pytest.raises(DamagedProducerTable):
        restored([bytes.fromhex("e21212 1210") + A])


def test_a_full_chunk_fits_into_a_snapshot():
    table, numbers = KeyTable(1 << 62), range(idempotency.CHUNK_KEYS + 1)
    table.remember({n.to_bytes(16): n for n in numbers}, 0, 0, numbers)
    assert [len(chunk) <= CHUNK_BYTES_MAX for chunk in table.encoded()] == [True, True]


def test_a_key_in_flight_is_neither_new_nor_a_first_message():
    table, batch = KeyTable(7), object()
    table.push(batch, {A: 2})
    table.persisted(object(), 0, 100)
    assert (table.are_new([A]), table.first_message(A, 0)) == (False, None)
    table.persisted(batch, 10, 100)
    assert (len(table), table.first_message(A, 0)) == (1, FirstMessage(7, 12, 100))


@pytest.mark.parametrize("chunk_keys", [1, 2, 3])
def test_a_key_that_is_used_again_after_its_window_survives_its_earlier_use(monkeypatch, chunk_keys):
    monkeypatch.setattr(idempotency, "CHUNK_KEYS", chunk_keys)
    table = KeyTable(7)
    table.remember({A: 0, B: 1}, 0, 100)
    assert (table.first_message(A, 101), table.are_new([A])) == (None, True)
    table.remember({A: 0}, 2, 200)
    for one in (restored(table.encoded()), table):
        while one.forget_oldest(101):
            pass
        assert [one.first_message(key, 101) for key in (A, B)] == [FirstMessage(7, 2, 200), None]


def test_a_snapshot_counts_only_the_shards_own_messages_that_it_covers():
    table = KeyTable(7)
    table.remember({A: 0, B: 1, C: 2}, 10, 100)
    assert [restored(table.encoded(), covered_offset=11).are_new([key]) for key in (A, B, C)] == [False, True, True]
    assert len(restored(table.encoded(), shard_id=8, covered_offset=11)) == 3
    assert list(table.chunks[0].within(2, 2)) == [B]


@pytest.mark.parametrize(("column", "problem"), [(A + A, "the same idempotency key"), (A * 3, "one fingerprint for")])
def test_a_batch_with_invalid_fingerprints_is_malformed(column, problem):
    options = {"producer_id": bytes(16), "epoch": 0, "previous": -1, "last": 1}
    data = encode_batch(Columns([b"", b""]), extensions=[(IDEMPOTENCY, column)], **options)
    with pytest.raises(MalformedBatch, match=problem):
        fingerprints_in(data, parse_header(data))
