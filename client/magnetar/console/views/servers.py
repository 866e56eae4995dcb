"""The Brokers and Storage pages.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

from magnetar.console.views.staleness import empty, missing
from magnetar.console.views.traffic import kept_section
from magnetar.console.widgets.page import (
    Cell,
    Figure,
    Page,
    Section,
    Tone,
    change_path,
    command,
    measured,
    number,
    remark,
)
from magnetar.text.format import human_bytes, human_seconds, number_of, rough_period

if TYPE_CHECKING:
    from magnetar.client import BookieDescription, BrokerDescription, ClusterTraffic, RebalanceOperation, RepairStatus
    from magnetar.console.data.query_cache import Seen

OPERATIONS_MAX = 5
"""The number of rebalance operations that are shown."""

FULL_SOON_S = 24 * 3600
"""The same threshold at which brokers report a filling disk as a problem."""

FULL_PERCENT = 90
"""The usage at which a disk is highlighted. A bookie stops writing at a slightly higher usage."""


def brokers_page(brokers: Seen[list[BrokerDescription]], *, may_change: bool = False) -> Page:
    found = brokers.value or ()
    shards = sum(broker.shards for broker in found)
    return Page(
        "Brokers",
        summary=f"{number_of(len(found), 'broker')} with {number_of(shards, 'shard')}" if found else "",
        remarks=missing([brokers]),
        actions=[("Rebalance", "/cluster/change/rebalance")] if may_change else [],
        sections=[brokers_section(brokers, "", may_change=may_change)],
        command=command("brokers", "list"),
    )


def brokers_section(
    brokers: Seen[list[BrokerDescription]], title: str = "Brokers", *, may_change: bool = False
) -> Section:
    return Section(
        title,
        ("broker", "state", "shards", "address", "version", *["action"] * may_change),
        [
            (
                Cell(one.id),
                Cell(one.state.lower(), tone="" if one.state == "SERVING" else "warn"),
                number(one.shards),
                Cell(one.address),
                Cell(one.version),
                *([_drain("/brokers", one.id, is_draining=one.state == "DRAINING")] if may_change else []),
            )
            for one in brokers.value or ()
        ],
        empty(brokers, "No broker is running. Start one with: magnetar broker"),
    )


def _drain(path: str, server: str, *, is_draining: bool) -> Cell:
    change = "undrain" if is_draining else "drain"
    return Cell(
        "Stop draining" if is_draining else "Drain", href=change_path(f"{path}/{quote(server, safe='')}", change)
    )


def storage_page(
    bookies: Seen[list[BookieDescription]],
    repair: Seen[RepairStatus],
    moves: Seen[list[RebalanceOperation]],
    traffic: Seen[ClusterTraffic],
    *,
    may_change: bool = False,
) -> Page:
    found = bookies.value or ()
    return Page(
        "Storage",
        summary=f"{number_of(len(found), 'bookie')} (storage nodes) with {human_bytes(stored_bytes(found))}"
        if found
        else "",
        actions=[("Rebalance", "/cluster/change/rebalance")] if may_change else [],
        remarks=missing([bookies, repair, moves, traffic]),
        sections=[
            bookies_section(bookies, "", may_change=may_change),
            kept_section(traffic),
            _repair(repair),
            _rebalancing(moves, may_change=may_change),
        ],
        command=command("bookies", "list"),
    )


def bookies_section(
    bookies: Seen[list[BookieDescription]], title: str = "Storage", *, may_change: bool = False
) -> Section:
    return Section(
        title,
        (
            "bookie",
            "state",
            "disk used",
            "disk size",
            "full in",
            "stored",
            "ledgers",
            "replicas to move or repair",
            "rack",
            *["action"] * may_change,
        ),
        [
            (
                Cell(one.id),
                Cell(state(one), tone=_TONES.get(one.state, "warn")),
                _used(one),
                measured(human_bytes(one.disk_total_bytes)) if one.disk_total_bytes else Cell("-", is_number=True),
                _full_in(one),
                measured(human_bytes(one.bytes)),
                number(one.ledgers),
                number(one.copies, tone="warn" if one.copies else ""),
                Cell(one.rack or "-"),
                *([_drain("/bookies", one.id, is_draining=one.draining)] if may_change else []),
            )
            for one in bookies.value or ()
        ],
        empty(bookies, "No bookie is running. Start one with: magnetar bookie"),
    )


_TONES: dict[str, Tone] = {"WRITABLE": "", "LOST": "bad", "READ_ONLY": "bad"}


def state(bookie: BookieDescription) -> str:
    return bookie.state.lower().replace("_", "-")


def _used(bookie: BookieDescription) -> Cell:
    percent = used_percent(bookie)
    if percent is None:
        return Cell("-", is_number=True)
    return Cell(str(percent), "%", tone="bad" if percent >= FULL_PERCENT else "", is_number=True)


def _full_in(bookie: BookieDescription) -> Cell:
    left_s = bookie.disk_full_in_s
    if left_s is None:
        return Cell("-", is_number=True)
    return Cell(rough_period(left_s), tone="bad" if is_full_soon(bookie) else "", is_number=True)


def is_full_soon(bookie: BookieDescription) -> bool:
    return bookie.disk_full_in_s is not None and bookie.disk_full_in_s < FULL_SOON_S


def used_percent(bookie: BookieDescription) -> int | None:
    """Returns the disk usage in percent, or None if it is unknown because the bookie is not running."""
    total = bookie.disk_total_bytes
    return None if not total else round(100 * (total - bookie.disk_free_bytes) / total)


def disks_last(bookies: Sequence[BookieDescription]) -> str:
    """Returns a sentence about the disk that will fill up first, or "" if no disk is expected to fill up."""
    left = [one.disk_full_in_s for one in bookies if one.disk_full_in_s is not None]
    return f"At the current rate, the first disk will be full in about {rough_period(min(left))}" if left else ""


def stored_bytes(bookies: Sequence[BookieDescription]) -> int:
    return sum(bookie.bytes for bookie in bookies)


def fullest_disk(bookies: Sequence[BookieDescription]) -> Figure:
    """Returns the usage of the fullest disk. A sum would mislead, because several bookies may share a disk."""
    used = [(percent, one.id) for one in bookies if (percent := used_percent(one)) is not None]
    if not used:
        return Figure("-", "", "fullest disk")
    percent, bookie = max(used)
    return Figure(str(percent), "%", f"fullest disk: {bookie}" if len(used) > 1 else "of the disk is used")


def _repair(repair: Seen[RepairStatus]) -> Section:
    found = repair.value
    if found is None:
        return Section("Repair", empty=empty(repair, ""))
    remarks = [remark("warn", problem) for problem in found.problems]
    if not found.enabled:
        remarks.insert(0, remark("warn", "Automatic repair is disabled. Enable it with `magnetar cluster repair --on`"))
    return Section(
        "Repair",
        ("reason", "replicas to copy"),
        [(Cell(reason), number(copies)) for reason, copies in found.copies.items() if copies],
        f"No repairs are pending. If a bookie fails, its data is re-replicated after {found.delay:,.0f} s.",
        remarks,
    )


def _rebalancing(moves: Seen[list[RebalanceOperation]], *, may_change: bool) -> Section:
    newest = (moves.value or [])[: -OPERATIONS_MAX - 1 : -1]
    return Section(
        "Rebalancing",
        ("operation", "state", "done", "moves", "time left", *["action", "cancel"] * may_change),
        [
            (
                Cell(one.operation),
                Cell(one.state.lower(), tone="warn" if one.problems else ""),
                Cell(f"{one.percent:.0f}", "%", is_number=True),
                number(one.moves),
                Cell("-" if one.eta_s is None else human_seconds(one.eta_s)),
                *(_changes_of(one) if may_change else []),
            )
            for one in newest
        ],
        empty(moves, "No rebalance has been run. New bookies receive new data automatically."),
        [remark("warn", problem) for one in newest for problem in one.problems],
    )


def _changes_of(one: RebalanceOperation) -> Sequence[Cell]:
    path = f"/rebalancing/{quote(one.operation, safe='')}"
    if one.state not in ("RUNNING", "PAUSED"):
        return Cell("-"), Cell("-")
    change = "pause" if one.state == "RUNNING" else "resume"
    return Cell(change.capitalize(), href=change_path(path, change)), Cell("Cancel", href=change_path(path, "cancel"))
