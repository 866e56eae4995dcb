"""Describes how far back topics can be restored, and the restores that have not finished."""

from collections.abc import Collection, Mapping

from magnetar.metadata.model.records import BookieRegistration, TopicRecord
from magnetar.metadata.model.undo import UndoSettings, reach_s
from magnetar.v1 import undo_pb2 as pb
from magnetar.wire.names import schedule_of

RESTORES_SHOWN_MAX = 10
NOT_CHOSEN = (
    "deleted topics and messages cannot be restored: keep them for a day with `magnetar cluster undo-window --period "
    "1d`, or choose 0 to hide this notice"
)


def unfinished_restores(topics: Mapping[str, TopicRecord]) -> list[str]:
    """Their topics are in no listing, but take disk space."""
    names = {name for name, record in topics.items() if record.restoring and not record.deleting}
    return [
        f"the restore of {name} has not finished: wait for its command, run that again if it was interrupted, or run "
        f"`magnetar topics cancel-restore {name}`"
        for name in sorted(names - set(map(schedule_of, names)))[:RESTORES_SHOWN_MAX]
    ]


def undo_window(settings: UndoSettings, bookies: Collection[BookieRegistration], now_us: int) -> pb.UndoWindow:
    return pb.UndoWindow(
        settings=pb.UndoSettings(period_s=settings.period_s, disk_share=settings.disk_share),
        reach_s=reach_s(settings, bookies, now_us),
        kept_bytes=sum(bookie.disk_kept_bytes for bookie in bookies),
    )
