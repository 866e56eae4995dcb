"""Tells the user of a destructive command how to undo it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from magnetar.cli.framework.output import note
from magnetar.text.undo import undo_command

if TYPE_CHECKING:
    from datetime import datetime

    from magnetar.client import Client


class UndoHint:
    """Call `prepare` before the change, and `show` after it. Without a topic, the change concerns several topics.

    The line goes to standard error, so that it suits every output format.
    """

    def __init__(self, topic: str | None, dry_run: bool) -> None:
        self._topic = topic
        self._is_wanted = not dry_run
        self._at: datetime | None = None

    async def prepare(self, client: Client) -> None:
        from magnetar.client._admin.undo.topics import undo_time_if_known

        self._at = await undo_time_if_known(client.admin.topics, self._topic) if self._is_wanted else None

    def show(self, *, is_deleted: bool = False) -> None:
        if self._at is not None:
            note(f"to undo this, run: {undo_command(self._topic or 'TOPIC', self._at, is_deleted=is_deleted)}")
