"""How far back the topics of a cluster can be restored."""

from dataclasses import dataclass

from magnetar.v1 import undo_pb2 as pb


@dataclass(frozen=True, slots=True)
class UndoWindow:
    """What bookies keep of deleted data, so that topics can be restored to an earlier time.

    Attributes:
        period_s: How long they keep deleted data while they have the space. 0 means that undo is off.
        disk_share: The fraction of each disk that the deleted data may fill.
        reach_s: How far back every topic can be restored now.
        kept_bytes: The size of the deleted data on all bookies, which they give up when they need the space.
    """

    period_s: int
    disk_share: float
    reach_s: float
    kept_bytes: int


def undo_window(found: pb.UndoWindow) -> UndoWindow:
    return UndoWindow(found.settings.period_s, found.settings.disk_share, found.reach_s, found.kept_bytes)
