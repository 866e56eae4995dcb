"""The stored form of transactions, and what the next owner of a shard recovers from it."""

from hypothesis import given
from hypothesis import strategies as st

from magnetar.managed_log.cursors.codec import encode_changes, encode_part, replay_entry
from magnetar.managed_log.cursors.cursor import CursorHeld, CursorReplay, CursorTable
from magnetar.managed_log.cursors.transactions import TransactionSettled
from magnetar.metadata.model.records import SubscriptionType
from magnetar.wire.entry import encode_entry, tags_of
from magnetar.wire.tags import tag_of

TAGS = [tag_of(bytes(range(16)), number) for number in (1, 2, 3)]
STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "add", "hold", "commit", "abort", "forget", "snapshot"]), st.sampled_from(TAGS))
)


def test_a_tagged_entry_has_these_bytes() -> None:
    payload = encode_entry(7, 9, [(b"plain", b"", 1), (b"tagged", b"", 2)], [b"", TAGS[0]])
    assert payload.hex() == (
        "05010002000000030000000000000007000000000000000900000005000000000000000600000000706c61696e746167"
        "676564000000000000000000000000000000000000000000000000000102030405060708090a0b0c0d0e0f0000000000"
        "000001"
    )
    assert tags_of(payload, 2) == [b"", TAGS[0]]


def test_changes_and_snapshots_have_these_bytes() -> None:
    (payload,) = encode_changes([CursorHeld("s", TAGS[0], ((3, 5),)), TransactionSettled(TAGS[0], committed=True)])
    assert payload.hex() == (
        "0a470a240a0173e2081e0a18000102030405060708090a0b0c0d0e0f0000000000000001120203020a1fea081c0a1800"
        "0102030405060708090a0b0c0d0e0f00000000000000011001"
    )
    table = CursorTable()
    table.transactions.add(TAGS[0], 3, 5)
    (part,) = table.snapshot(1, [], 0)
    assert encode_part(part).hex() == (
        "124c08011801e2080408031805e2083e12200100000000000000000000003a3000000100000000000100100000000300"
        "040018052218000102030405060708090a0b0c0d0e0f0000000000000001"
    )


@given(STEPS)
def test_the_next_owner_recovers_parts_holds_and_outcomes(steps: list[tuple[str, bytes]]) -> None:
    """A tag may be used again after its outcome, as it is by a request that arrives late."""
    table, ledger = CursorTable(), list[bytes]()
    table.create("s", 1, SubscriptionType.QUEUE, 0)
    log: list[bytes] = []
    parts: dict[bytes, set[int]] = {}
    holds: dict[bytes, set[int]] = {}
    aborted, acknowledged = set[int](), set[int]()
    for number, (step, tag) in enumerate(steps, 1):
        if step == "add":
            table.transactions.add(tag, len(log), len(log) + 1)
            parts.setdefault(tag, set()).add(len(log))
            log.append(tag)
        elif step == "hold":
            table.hold("s", tag, [(number, number + 1)])
            holds.setdefault(tag, set()).add(number)
        elif step == "snapshot":
            table.take()
            ledger += map(encode_part, table.snapshot(number, [], 0))
        else:
            table.settle(tag, {"commit": True, "abort": False, "forget": None}[step])
            offsets, held = parts.pop(tag, set()), holds.pop(tag, set())
            aborted |= set() if step == "commit" else offsets
            acknowledged |= held if step == "commit" else set()
    replay = CursorReplay()
    for payload in [*ledger, *encode_changes(table.take().changes)]:
        replay_entry(payload, replay)
    recovered = replay.finish()
    transactions, cursor = recovered.transactions, recovered.cursor("s")
    for offset, tag in enumerate(log):
        transactions.replay(tag, offset, offset + 1)
    transactions.replayed()

    assert {tag: set(part.offsets) for tag, part in transactions.parts.items()} == parts
    assert transactions.first_unsettled == min(map(min, parts.values()), default=-1)
    assert set(transactions.aborted) == aborted
    assert set(cursor.acked) == acknowledged
    assert {tag: {n for one in ranges for n in range(*one)} for tag, ranges in cursor.holds.items()} == holds
