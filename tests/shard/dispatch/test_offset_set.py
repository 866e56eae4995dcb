import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet, first_bit, indices, lowest, ones, pieces_of

OFFSETS = st.integers(0, 3 * CHUNK)
LENGTHS = st.sampled_from([0, 1, 2, 63, 64, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK + 5])
BITS = st.one_of(st.integers(0, 1 << 80), LENGTHS.map(ones))


def offsets_of(start: int, bits: int) -> set[int]:
    return {start + i for i in range(bits.bit_length()) if bits >> i & 1}


@given(st.integers(0, 1 << 100), st.integers(0, 110))
def test_lowest_keeps_exactly_the_lowest_bits(bits: int, count: int) -> None:
    chosen = lowest(bits, count)
    assert indices(chosen) == indices(bits)[:count]
    assert first_bit(chosen) == (indices(bits)[0] if bits and count else -1)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(["add", "remove", "add_range", "remove_range", "take"]), OFFSETS, BITS, LENGTHS))
)
def test_an_offset_set_behaves_as_a_set(steps: list[tuple[str, int, int, int]]) -> None:
    offsets, model = OffsetSet(), set[int]()
    for what, start, bits, length in steps:
        some, span = offsets_of(start, bits), set(range(start, start + length))
        if what == "add":
            offsets.add(start, bits)
            model |= some
        elif what == "remove":
            assert offsets_of(start, offsets.remove(start, bits)) == model & some
            model -= some
        elif what == "add_range":
            offsets.add_range(start, start + length)
            model |= span
        elif what == "remove_range":
            assert offsets.remove_range(start, start + length) == len(model & span)
            model -= span
        else:
            taken = offsets.take_range(start, start + length)
            assert {offset for piece in taken for offset in offsets_of(*piece)} == model & span
            model -= span
        offsets.check()
        assert len(offsets) == len(model)
        assert offsets.first() == min(model, default=-1)
        assert offsets_of(start, offsets.window(start, length)) == model & span
    assert list(offsets) == sorted(model)
    assert all(offset in offsets for offset in model)


@pytest.mark.slow
@given(st.lists(st.tuples(OFFSETS, LENGTHS), max_size=8))
def test_ranges_become_pieces_of_a_chunk_each(spans: list[tuple[int, int]]) -> None:
    pieces = list(pieces_of([(start, start + length) for start, length in spans]))
    assert len({start for start, _ in pieces}) == len(pieces)
    assert all(start % CHUNK == 0 and 0 < bits < 1 << CHUNK for start, bits in pieces)
    offsets = {offset for start, length in spans for offset in range(start, start + length)}
    assert {offset for piece in pieces for offset in offsets_of(*piece)} == offsets


def test_a_huge_range_costs_no_more_than_what_the_set_holds() -> None:
    offsets = OffsetSet([(5, 10), (1 << 40, (1 << 40) + 3)])
    assert offsets.remove_range(0, 1 << 62) == 8
    assert offsets.chunks == 0


def test_the_heap_of_a_set_that_is_never_read_in_order_stays_small() -> None:
    offsets = OffsetSet()
    for start in range(0, 1000 * CHUNK, CHUNK):
        offsets.add_range(start, start + 1)
        offsets.remove_range(start, start + 1)
    assert len(offsets._heap) < 100
