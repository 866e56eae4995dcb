"""Decides which offsets of a gap are missing rows, from the causes that the broker gives.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from typing import NamedTuple

from magnetar.pipelines._state.progress import count_within

type Causes = Sequence[tuple[range, str]]

_NO_LOSS = {"aborted", "compacted", "republished"}


class Missing(NamedTuple):
    """The number of missing rows, and whether the topic no longer has some of them."""

    rows: int
    are_gone: bool


def without_rows(causes: Causes) -> list[range]:
    """Returns the offsets that are no loss. A republished dead letter only repeats an earlier row."""
    return [offsets for offsets, cause in causes if cause in _NO_LOSS]


def missing_in(gap: range, causes: Causes, *, is_sparse: bool, trims_superseded: bool) -> Missing:
    """Counts the missing rows of a gap. Offsets without a cause are missing too.

    Args:
        is_sparse: Whether the shard is compacted. Its offsets without a cause, for which an older broker has not
            looked, are then taken for superseded messages.
        trims_superseded: Whether the shard deletes its first messages only after later ones have superseded them.
    """
    lost = {"lost"} if trims_superseded else {"lost", "trimmed"}
    gone = count_within([offsets for offsets, cause in causes if cause in lost], gap)
    stored = count_within([offsets for offsets, cause in causes if cause == "stored"], gap)
    unexplained = 0 if is_sparse else len(gap) - count_within([offsets for offsets, _ in causes], gap)
    return Missing(gone + stored + unexplained, bool(gone))
