"""What children of splits and merges know of producers, against a model that keeps it for each slot."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.shard.producers.dedup import (
    NO_SEQUENCE,
    InheritedSequence,
    LastStored,
    PersistedBatch,
    ProducerState,
    ProducerTable,
    StoredBatch,
)
from magnetar.shard.producers.inherited import ParentProducers, child_producers
from magnetar.shard.producers.snapshot import (
    UNNAMED_KEPT_US,
    TooManyProducers,
    decode_states,
    encode_states,
    encode_within,
)

A, B = b"a" * 16, b"b" * 16
SLOTS = 6

layouts = st.sets(st.integers(1, SLOTS - 1)).map(lambda cuts: list(pairwise([0, *sorted(cuts), SLOTS])))
steps = st.lists(
    st.tuples(st.lists(st.tuples(st.integers(0, SLOTS - 1), st.integers(0, 9)), max_size=3), layouts), max_size=5
)


class Shard:
    """`known`: by slot the last sequence and its epoch, of the ancestors."""

    def __init__(self, slots: range, table: ProducerTable, known: dict[int, tuple[int, int]]) -> None:
        self.slots = slots
        self.table = table
        self.known = known
        self.own = (NO_SEQUENCE, 0)

    def store(self, sequence: int, epoch: int) -> None:
        if sequence > self.own[0]:
            end = self.table.covered_offset
            self.table.replay(PersistedBatch(A, epoch, sequence, sequence, end), end + 1, 0)
            self.own = (sequence, epoch)

    def stored_in(self, slot: int) -> tuple[int, int]:
        """As a client sees it that opens the producer."""
        stored = self.table.last_stored(A)
        found = [(p.last_sequence, p.stored_epoch) for p in stored.inherited if p.first_slot <= slot <= p.last_slot]
        assert len(found) <= 1
        return found[0] if found else (stored.sequence, stored.epoch)


@pytest.mark.slow
@given(history=steps)
@settings(deadline=None)
def test_each_slot_has_the_highest_sequence_of_all_ancestors_through_any_cuts(
    history: list[tuple[list[tuple[int, int]], list[tuple[int, int]]]],
) -> None:
    shards = [Shard(range(SLOTS), ProducerTable(), dict.fromkeys(range(SLOTS), (NO_SEQUENCE, 0)))]
    for epoch, (stored, layout) in enumerate(history, 1):
        for slot, sequence in stored:
            next(shard for shard in shards if slot in shard.slots).store(sequence, epoch)
        known = {slot: max(shard.own, shard.known[slot]) for shard in shards for slot in shard.slots}
        parents = [ParentProducers(s.slots[0], s.slots[-1], list(s.table.states())) for s in reversed(shards)]
        start = max(shard.table.covered_offset for shard in shards)
        shards = []
        for first, end in layout:
            table = ProducerTable(start)
            table.restore(decode_states(encode_states(child_producers(parents, first, end - 1))))
            shards.append(Shard(range(first, end), table, known))
        for shard in shards:
            assert {slot: shard.stored_in(slot) for slot in shard.slots} == {slot: known[slot] for slot in shard.slots}
            ranges = shard.table.last_stored(A).inherited
            assert not any(a.last_slot + 1 == b.first_slot and a[2:] == b[2:] for a, b in pairwise(ranges))


def test_what_the_shard_stores_itself_replaces_what_it_has_inherited() -> None:
    table = ProducerTable(100)
    low, high = InheritedSequence(0, 9, 4, 1), InheritedSequence(10, 19, 8, 2)
    table.restore([ProducerState(A, 2, NO_SEQUENCE, 0, (), 0, (low, high))])
    assert table.last_stored(A) == LastStored(NO_SEQUENCE, [], 0, (low, high))
    table.replay(PersistedBatch(A, 3, 5, 5, 100), 101, 0)
    assert table.last_stored(A) == LastStored(5, [StoredBatch(5, 5, 100)], 3, (high,))
    (state,) = table.states()
    assert state.inherited == (high,)
    table.replay(PersistedBatch(A, 3, 8, 8, 101), 102, 0)
    assert table.last_stored(A).inherited == ()


def producer(number: int, *, epoch: int = 0, last_time_us: int = 0) -> ProducerState:
    own = InheritedSequence(0, 9, 1 << 60, epoch)
    return ProducerState(number.to_bytes(16, "big"), epoch, NO_SEQUENCE, last_time_us, (), 0, (own,))


def test_a_large_table_leaves_out_the_longest_idle_unnamed_producers() -> None:
    now_us = 2 * UNNAMED_KEPT_US
    idle = [producer(number, last_time_us=100 - number) for number in range(100)]
    used = [producer(100 + number, last_time_us=now_us - UNNAMED_KEPT_US + 1) for number in range(50)]
    named = [producer(150 + number, epoch=1) for number in range(50)]
    states = [*idle, *used, *named]
    size = sum(map(len, encode_states(states)))
    assert encode_within(states, size, now_us) == encode_states(states)
    chunks = encode_within(states, size * 3 // 4, now_us)
    assert sum(map(len, chunks)) <= size * 3 // 4
    left = list(decode_states(chunks))
    assert left == [*idle[: len(left) - 100], *used, *named]
    assert len(left) > 140
    with pytest.raises(TooManyProducers) as refused:
        encode_within(states, size // 4, now_us)
    assert (refused.value.producers, refused.value.fitting) == (200, 50)
