"""The page that lists the changes that can be undone, and the page of a topic that does not exist.

Pure: this module does no I/O.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.page import Cell, Page, Section, change_path, command, remark, restore_path, short
from magnetar.console.widgets.paging import Paging
from magnetar.text.undo import change_options, change_text

if TYPE_CHECKING:
    from magnetar.client import UndoableChange
    from magnetar.console.data.query_cache import Seen

UNDO_PATH = "/undo"


def undo_page(changes: Seen[list[UndoableChange]], paging: Paging, *, may_change: bool) -> Page:
    matches = [one for one in changes.value or () if paging.matches(one.topic, one.subscription or "")]
    columns = ("topic", "change", "time (UTC)", "restorable until (UTC)", *["action"] * may_change)
    rows = [_row(one)[: len(columns)] for one in paging.of(matches)]
    none = "No name matches the filter." if paging.query else "No change can be undone."
    note = (
        "Bookies give up deleted data earlier if they need the space. To undo a change of a policy or a compaction, "
        "restore the topic to an earlier time."
    )
    return Page(
        "Undo",
        "Deletions, seeks, skips and changes of filters that can still be undone",
        remarks=missing([changes]),
        actions=[("Restore a topic", change_path("/topics", "restore"))] if may_change else [],
        form=paging.form("topic or subscription"),
        sections=[Section("", columns, rows, empty(changes, none), note=note)],
        links=paging.links(len(matches)),
        command=command("topics", "undoable"),
    )


def _row(change: UndoableChange) -> tuple[Cell, ...]:
    until = f"{change.until:%Y-%m-%d %H:%M:%S}"
    return (
        Cell(short(change.topic)),
        Cell(change_text(change)),
        Cell(f"{change.time:%Y-%m-%d %H:%M:%S}"),
        Cell(until) if change.is_within_reach else Cell(until, "some data may be gone", tone="warn"),
        Cell("Undo", href=restore_path(short(change.topic), change_options(change))),
    )


def gone_page(topic: str, subscription: str | None, changes: Seen[list[UndoableChange]], *, may_change: bool) -> Page:
    """Builds the page of a topic or a subscription that does not exist."""
    page = Page(subscription or short(topic), links=[("All topics", "/topics")])
    for one in changes.value or ():
        if one.kind == "delete" and one.subscription in (None, subscription):
            text = (
                f"The {'subscription' if one.subscription else 'topic'} was deleted at {one.time:%Y-%m-%d %H:%M:%S} "
                f"UTC. It can be restored until {one.until:%Y-%m-%d %H:%M:%S} UTC."
            )
            undo = [("Undo the deletion", restore_path(short(topic), change_options(one)))]
            return replace(page, remarks=[remark("bad", text)], actions=undo if may_change else [])
    return replace(page, remarks=[remark("bad", f"The {'subscription' if subscription else 'topic'} does not exist.")])
