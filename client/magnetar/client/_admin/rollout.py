"""Checks whether servers can be restarted one by one, as in an upgrade, and whether some bookies can be removed.

Pure: this module does no I/O.
"""

import re
from collections.abc import Sequence

from magnetar.client._admin.results import BookieDescription, RepairStatus

LOST = "LOST"
NAMED_MAX = 5
"""The maximum number of blockers that are listed. The rest are only counted."""
WANTED_COPIES = ("lost", "unreplicated", "scrub")


def number_in(bookie: str) -> int | None:
    """Returns the number at the end of an id such as `magnetar-bookie-3`, or None if there is none."""
    found = re.search(r"\d+$", bookie)
    return int(found[0]) if found else None


def broker_blockers(running: Sequence[str], crashed: Sequence[str]) -> tuple[str, ...]:
    """Returns a blocker if crashes have left only one broker. A cluster that is meant to have one may restart it."""
    if len(running) != 1 or not crashed:
        return ()
    names, more = crashed[:NAMED_MAX], len(crashed) - NAMED_MAX
    down = ", ".join(names) + (f" and {more} more" if more > 0 else "")
    return (
        f"restarting broker {running[0]} would stop the cluster, because {down} crashed: start another broker first, "
        f"or accept that with `magnetar brokers forget {' '.join(crashed)}`",
    )


def metadata_blockers(notices: Sequence[str]) -> tuple[str, ...]:
    """Returns the health notices about unavailable members of the metadata store.

    The check runs before an upgrade, so it relies on what the brokers of earlier releases report.
    """
    return tuple(notice for notice in notices if notice.startswith("the metadata store's member at "))


def rollout_blockers(bookies: Sequence[BookieDescription], repair: RepairStatus, keep: int | None) -> tuple[str, ...]:
    """Returns each blocker of the rollout with its remedy. The result is empty if there are no blockers.

    Args:
        keep: Only bookies with lower numbers remain after the rollout. None means that all remain.
    """
    leaving = [one for one in bookies if keep is not None and (number_in(one.id) or 0) >= keep]
    staying = [one for one in bookies if one not in leaving]
    found = [
        f"bookie {one.id} would be removed and stores {one.ledgers:,} ledgers: run `magnetar bookies drain {one.id} "
        f"--wait`, change the number of bookies, and run `magnetar bookies decommission {one.id}`"
        for one in leaving
        if one.ledgers or (one.state != LOST and not one.draining)
    ]
    found += [
        f"bookie {one.id} is unavailable and stores {one.ledgers:,} ledgers, so no other bookie may stop: start it, "
        "or wait until its ledgers are re-replicated, see `magnetar cluster repair`"
        for one in staying
        if one.state == LOST and one.ledgers
    ]
    found += [
        f"bookie {one.id} lost entries and has not yet determined which ones: wait until it has found and copied "
        "them, see `magnetar cluster health`"
        for one in staying
        if one.unknown_gaps
    ]
    missing = sum(repair.copies.get(reason, 0) - repair.stalled_copies.get(reason, 0) for reason in WANTED_COPIES)
    if missing > 0 and repair.enabled:
        found.append(f"{missing:,} copies of ledgers are being made: wait until `magnetar cluster repair` shows none")
    more = len(found) - NAMED_MAX
    return (*found[:NAMED_MAX], *([f"and {more} more reasons like these"] if more > 0 else []))
