"""Tells the user of a destructive command how to undo it."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from magnetar.cli.framework.output import note
from magnetar.text.format import human_bytes
from magnetar.text.undo import time_text, undo_command, undo_options

if TYPE_CHECKING:
    from magnetar.client import Client
    from magnetar.client._tooling.admin import UndoPoint


class UndoHint:
    """Call `prepare` before the change, and `show` after it. Without a topic, the change concerns several topics.

    The line goes to standard error, so that it suits every output format.
    """

    def __init__(self, topic: str | None, dry_run: bool, subscription: str = "") -> None:
        self._topic, self._subscription = topic or "", subscription
        self._is_wanted = not dry_run
        self._point: UndoPoint | None = None

    async def prepare(self, client: Client) -> None:
        from magnetar.client._tooling.admin import undo_point_if_known

        self._point = await undo_point_if_known(client.admin.topics, self._topic or None) if self._is_wanted else None

    def show(self, *, is_deleted: bool = False, size_bytes: int = 0, scope: Mapping[str, str] | None = None) -> None:
        """`size_bytes` is what the change has deleted from the bookies. `scope` says what it has covered."""
        if (point := self._point) is None:
            return
        if 0 < point.kept_bytes_max < size_bytes:
            note(
                f"this cannot be undone completely, because bookies keep at most {human_bytes(point.kept_bytes_max)} "
                f"of the topic: see `magnetar cluster undo-window` (time=`{time_text(point.at)}`)"
            )
            return
        arguments = undo_options(self._topic or "TOPIC", self._subscription, point, scope or {}, is_deleted=is_deleted)
        note(f"to undo this, run: {undo_command(*arguments)}")
