"""`ledgers recover` never shows a count that it does not know as 0."""

import pytest

from magnetar.cli.admin.ledgers import _losses
from magnetar.client import LedgerLoss


@pytest.mark.parametrize(
    ("state", "lost", "end_known", "needed", "waits_for", "shown"),
    [
        ("IN_RECOVERY", 0, False, True, {}, ["5", "unknown", "unknown"]),
        ("IN_RECOVERY", 2, False, True, {}, ["5", "2 or more", "2 or more"]),
        ("IN_RECOVERY", 2, True, True, {}, ["5", "2", "2"]),
        ("IN_RECOVERY", 0, False, True, {"bookie1": "down"}, ["unknown", "unknown", "unknown"]),
        ("CLOSED", 0, True, True, {"bookie1": "down"}, ["5", "unknown", "unknown"]),
        ("OPEN", 0, False, False, {}, ["5", "0", "0"]),
    ],
)
def test_counts_are_exact_only_if_they_are_known(state, lost, end_known, needed, waits_for, shown):
    found = LedgerLoss(7, state, 5, lost, lost, end_known, needed, waits_for)
    assert [str(value) for _, value in _losses(found)] == shown
