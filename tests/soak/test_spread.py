"""The long-lived cluster test notices when a slow host leaves an ack quorum on another one."""

import pytest
from soak.spread import is_on_one_host, misplaced

from magnetar.metadata.model.records import VACANT, Fragment, LedgerPurpose, LedgerRecord, LedgerState

NODES = {name: name.lower() for name in "aAbBcC"}


def ledger(*ensembles, id=1, ack_quorum=2, created_us=0) -> LedgerRecord:
    fragments = tuple(Fragment(first, tuple(bookies)) for first, bookies in enumerate(ensembles))
    quorums = len(ensembles[0]), ack_quorum
    return LedgerRecord(id, 1, LedgerPurpose.DATA, LedgerState.OPEN, 1, b"", *quorums, fragments, created_us=created_us)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (ledger("abc", "aBc"), False),
        (ledger("aAc", "abc"), True),
        (ledger(("a", VACANT, VACANT)), False),
        (ledger("aAbc", ack_quorum=3), False),
    ],
)
def test_each_fragment_is_compared_with_the_ack_quorum(record: LedgerRecord, expected: bool) -> None:
    assert is_on_one_host(record, NODES) is expected


def test_new_and_changed_ledgers_are_reported_but_not_those_of_earlier_faults() -> None:
    changed, new = ledger("abc", "aAc", id=1), ledger("aAc", id=2, created_us=10)
    earlier, unlisted = ledger("aAc", id=3), ledger("aAc", id=4)
    assert misplaced([ledger("abc", id=1), earlier], [changed, new, earlier, unlisted], 10, NODES) == [changed, new]
