"""The changes that a restore can still undo."""

from dataclasses import dataclass
from datetime import datetime
from typing import Literal, cast

from magnetar.client.message import from_microseconds
from magnetar.v1 import undo_pb2 as pb

type ChangeKind = Literal["delete", "seek", "skip", "filter"]


@dataclass(frozen=True, slots=True)
class UndoableChange:
    """A change of a topic or a subscription, with the arguments of `client.admin.topics.restore` that undo it.

    Attributes:
        subscription: The changed subscription, or None if the topic was deleted.
        time: When the change was made.
        until: When the undo period ends. Bookies give up deleted data earlier if they need the space.
        is_within_reach: Whether the bookies still have all data that was deleted since the change.
        at: The time to restore. `only`, `former_filter`, `last_positions` and `merge` are the other arguments.
    """

    kind: ChangeKind
    topic: str
    subscription: str | None
    time: datetime
    until: datetime
    is_within_reach: bool
    at: datetime
    only: str | None
    former_filter: bool
    last_positions: bool
    merge: bool


def undoable_change(found: pb.UndoableChange) -> UndoableChange:
    return UndoableChange(
        cast("ChangeKind", found.kind),
        found.topic,
        found.subscription or None,
        from_microseconds(found.time_us),
        from_microseconds(found.until_us),
        found.is_within_reach,
        from_microseconds(found.at_us),
        only=found.only or None,
        former_filter=found.kind == "filter",
        last_positions=found.kind in ("delete", "seek"),
        merge=found.merges,
    )
