"""An index delivers exactly the messages of one key, whatever the batches and the credit."""

import random

import pytest

from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.shard.key_index import KeyIndex
from magnetar.wire import selection
from magnetar.wire.batch import FOR_SUBSCRIPTION, HEADER_SIZE, Codec, Columns, decode_batch, encode_batch
from magnetar.wire.entry import EntryBatch


def batch(keys, **options) -> bytes:
    columns = Columns([b"value"] * len(keys), keys, None, None)
    return encode_batch(columns, producer_id=bytes(16), epoch=1, previous=-1, last=len(keys), **options)


def index_of(batches: list[tuple[int, bytes]], first: int = 0, *, is_compacted: bool = False) -> KeyIndex:
    entries, offset = [], 0
    for count, data in batches:
        entries.append(StoredEntry(offset, offset + count, 1, [EntryBatch(offset, count, data)]))
        offset += count
    index = KeyIndex(Span.of(entries), first, offset)
    list(index.build(is_compacted=is_compacted))
    return index


@pytest.mark.parametrize("seed", range(20))
def test_the_deliveries_of_a_key_have_its_messages_and_no_others(seed) -> None:
    rng = random.Random(seed)
    sizes = [1, 1, 1, 2, 30] if seed % 4 else [1]
    groups = [rng.choices([b"a", b"b", b"", None], k=rng.choice(sizes)) for _ in range(40)]
    keys = [key for group in groups for key in group]
    position = rng.randrange(len(keys) // 2)
    index = index_of([(len(one), batch(one, codec=rng.choice([Codec.NONE, Codec.ZSTD]))) for one in groups], position)
    wanted, found = rng.choice([b"a", b""]), []
    expected = [offset for offset, key in enumerate(keys) if key == wanted and offset >= position]
    while len(found) < len(expected):
        delivery, position = index.delivery(wanted, position, credit := rng.choice([1, 3, 100]))
        before = len(found)
        for one in delivery.singly():
            chosen = selection.indices(one.selection, one.batch.count)
            assert {decode_batch(one.batch.data).keys[at] for at in chosen} == {wanted}
            found += [one.batch.first_offset + at for at in chosen]
        assert 0 < len(found) - before == delivery.messages <= credit
    assert found == expected


def test_an_index_ends_before_a_batch_that_cannot_be_decoded() -> None:
    intact = batch([b"a", b"b"])
    damaged = intact[:HEADER_SIZE] + bytes(len(intact) - HEADER_SIZE)
    batches = [(1, batch([b"a"])), (2, damaged), (1, batch([b"a"]))]
    index = index_of(batches)
    assert (index.offsets, index.end_offset, index.unreadable[0]) == ({b"a": [0]}, 1, 3)
    assert index_of(batches, 2).end_offset == 2
    assert index_of(batches, 3).offsets == {b"a": [3]}


def test_a_republished_dead_letter_is_no_value_of_a_compacted_topic() -> None:
    batches = [(1, batch([b"a"])), (1, batch([b"a"], extensions=[(FOR_SUBSCRIPTION, b"workers")]))]
    assert [index_of(batches, is_compacted=one).offsets[b"a"] for one in (False, True)] == [[0, 1], [0]]


def test_a_delivery_of_several_batches_has_a_limited_size(monkeypatch) -> None:
    single = batch([b"a"])
    monkeypatch.setattr("magnetar.shard.key_index.SLICE_BYTES_MAX", 3 * len(single))
    index = index_of([(1, single)] * 4)
    assert [index.delivery(b"a", position, 100)[1] for position in (0, 3)] == [3, 4]
