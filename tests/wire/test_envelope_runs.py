"""Verifying a run of envelopes at once gives the same answer as verifying them one by one."""

from hypothesis import given
from hypothesis import strategies as st

from magnetar.ledger.transport.bookie_rpc import Copies, EntryOutcome, EntryReply, ReadResult
from magnetar.ledger.transport.bookie_wire import encode_read_result
from magnetar.wire import envelope
from magnetar.wire.envelope import DamagedEnvelope, count_intact

SIZES = st.lists(st.sampled_from([0, 1, 100, 5_000]), max_size=6)


def run_of(sizes: list[int], first: int = 5) -> list[bytes]:
    return [envelope.encode(7, entry_id, -1, 0, b"x" * size) for entry_id, size in enumerate(sizes, first)]


def counted_singly(envelopes: list[bytes], ledger_id: int, first: int) -> int:
    for at, data in enumerate(envelopes):
        try:
            envelope.verify(data, ledger_id, first + at)
        except DamagedEnvelope:
            return at
    return len(envelopes)


@given(SIZES, st.sampled_from([7, 7, 8]), st.sampled_from([5, 5, 4]), st.data())
def test_a_run_is_intact_up_to_the_first_entry_that_fails_alone(
    sizes: list[int], ledger_id: int, first: int, data: st.DataObject
) -> None:
    envelopes = run_of(sizes)
    if sizes:
        at = data.draw(st.integers(0, len(sizes) - 1))
        one = envelopes[at]
        envelopes[at] = data.draw(st.sampled_from([one, one[:-1], one[:39], one + b"\0", b"", envelopes[0]]))
    assert count_intact(envelopes, ledger_id, first) == counted_singly(envelopes, ledger_id, first)


def test_every_flipped_bit_ends_the_run() -> None:
    before, one, after = run_of([3, 3, 3])
    for bit in range(8 * len(one)):
        flipped = (int.from_bytes(one) ^ 1 << bit).to_bytes(len(one))
        assert count_intact([before, flipped, after], 7, 5) == 1, bit


@given(SIZES)
def test_copies_are_the_same_as_single_replies(sizes: list[int]) -> None:
    envelopes = run_of(sizes)
    single = tuple(EntryReply(EntryOutcome.HAVE, one) for one in envelopes)
    copies = Copies(envelopes)
    assert (copies, copies[1:], hash(copies)) == (single, single[1:], hash(single))
    assert copies != (*single, EntryReply(EntryOutcome.UNKNOWN))
    assert encode_read_result(3, ReadResult(copies)) == encode_read_result(3, ReadResult(single))
