"""Stores how far each subscription has consumed a sealed shard, retrying until the metadata store responds.

A shard is sealed when a split or merge replaces it. To preserve key order, its descendants wait for these records
before they deliver messages.

1. When a subscription has fully consumed the shard, that is recorded immediately.
2. For a queue with key order or a limit per key, the slots that still have messages are also recorded, so that the
   shard's descendants can deliver all other slots. The queue is checked at growing intervals. A message that keeps
   failing for hours therefore costs few writes, and there is no write per message.
"""

import asyncio
from collections.abc import Awaitable, Callable
from enum import Enum

from magnetar.catalog.errors import is_operational
from magnetar.managed_log.errors import LogReleased
from magnetar.runtime.supervisor import Supervisor

RETRY_S = 1.0

UNREAD_S = 0.5
"""Interval between checks of a queue that has not yet examined all messages in the shard."""

SLOTS_FIRST_S = 0.1
SLOTS_MAX_S = 10.0
"""First and maximum delay after recording the remaining slots. The delay doubles each time."""


class DrainProgress(Enum):
    """A subscription's progress in a sealed shard, which determines when it is checked again."""

    SETTLED = "the shard is fully consumed, or no consumer needs per-slot progress"
    UNREAD = "some messages have not been examined, so the remaining slots are unknown"
    LEFT = "messages are left in some slots"


class DrainedRecorder:
    """A background task that runs while there is progress to record.

    Args:
        record: Records the progress of one subscription. If its second argument is true, it also records the remaining
            slots.
    """

    def __init__(
        self, shard_id: int, record: Callable[[str, bool], Awaitable[DrainProgress]], tasks: Supervisor
    ) -> None:
        self._tasks = tasks
        self._shard_id = shard_id
        self._record = record
        self._waiting: dict[str, bool] = {}
        self._checks: dict[str, asyncio.TimerHandle] = {}
        self._pauses_s: dict[str, float] = {}
        self._task: asyncio.Task[None] | None = None

    def note(self, subscription: str, *, with_slots: bool = False) -> None:
        """Schedules a check of a subscription that may have fully consumed the shard or become key-ordered."""
        self._waiting[subscription] = with_slots or self._waiting.get(subscription, False)
        if self._task is None:
            self._task = self._tasks.keep_running(self._run, "record progress in a sealed shard", shard=self._shard_id)

    def stop(self) -> None:
        for look in self._checks.values():
            look.cancel()
        self._checks.clear()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self) -> None:
        while self._waiting:
            name = next(iter(self._waiting))
            with_slots = self._waiting.pop(name)
            try:
                self._check_later(name, await self._record(name, with_slots))
            except LogReleased:
                return  # The shard's next owner checks again.
            except Exception as error:
                self._waiting[name] = with_slots
                if not is_operational(error):
                    raise
                await asyncio.sleep(RETRY_S)
        self._task = None

    def _check_later(self, name: str, progress: DrainProgress) -> None:
        if progress is DrainProgress.SETTLED or name in self._checks:
            return
        pause_s = UNREAD_S
        if progress is DrainProgress.LEFT:
            pause_s = self._pauses_s.get(name, SLOTS_FIRST_S)
            self._pauses_s[name] = min(2 * pause_s, SLOTS_MAX_S)
        self._checks[name] = asyncio.get_running_loop().call_later(pause_s, self._check, name)

    def _check(self, name: str) -> None:
        del self._checks[name]
        self.note(name, with_slots=True)
