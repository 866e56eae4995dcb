"""Describes how far back topics can be restored."""

from __future__ import annotations

from collections.abc import Collection

from magnetar.metadata.model.records import BookieRegistration
from magnetar.metadata.model.undo import UndoSettings, reach_s
from magnetar.v1 import undo_pb2 as pb

NOT_CHOSEN = (
    "deleted topics and messages cannot be restored: keep them for a day with `magnetar cluster undo-window --period "
    "1d`, or choose 0 to hide this notice"
)


def undo_window(settings: UndoSettings, bookies: Collection[BookieRegistration], now_us: int) -> pb.UndoWindow:
    return pb.UndoWindow(
        settings=pb.UndoSettings(period_s=settings.period_s, disk_share=settings.disk_share),
        reach_s=reach_s(settings, bookies, now_us),
        kept_bytes=sum(bookie.disk_kept_bytes for bookie in bookies),
    )
