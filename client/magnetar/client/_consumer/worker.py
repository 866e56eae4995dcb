"""Which messages a worker handles at once, and which of them wait. Pure.

1. At most `concurrency` messages are handled at the same time. Up to LEFT_RUNNING_MAX handlers that run on after their
   messages were given back do not count: else a few jobs that hang would stop the worker.
2. With key order, a message waits while an earlier one of its slot is handled. So each key has its order.
3. When a message fails, those that wait behind it in its slot are given back with it: they come again after it.
4. Once the worker stops, nothing new begins, and what waits is given back.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from typing import Generic, TypeVar

WAITING_MAX = 1000
"""Messages that wait behind others of their slots. With more, the worker takes none from its consumer."""

LEFT_RUNNING_MAX = 100
"""Handlers that may never end, and take no place from others. Each is a thread."""

LEFT_RUNNING = "left running"
"""The slot of such a handler: no message waits for it."""

MessageT = TypeVar("MessageT")

TopicSlot = tuple[str, int]
"""A worker may have several topics, each with its own order."""


class Workload(Generic[MessageT]):
    """The messages of one worker. A slot is None if their order does not matter."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._handled = 0
        self._waiting = 0
        self.left_running = 0
        """Handlers that run on, although their messages were given back."""
        self._slots: dict[Hashable, deque[MessageT]] = {}
        """For each slot of which a message is handled: what waits behind it."""
        self._stopped = False

    @property
    def has_capacity(self) -> bool:
        """The worker can take another message."""
        places = self._concurrency + min(self.left_running, LEFT_RUNNING_MAX)
        return not self._stopped and self._handled < places and self._waiting < WAITING_MAX

    @property
    def is_stuck(self) -> bool:
        """Handlers that were left running have every place."""
        return self.left_running >= self._concurrency + LEFT_RUNNING_MAX

    def took(self, message: MessageT, slot: Hashable) -> bool:
        """A message came. Returns whether its handling begins; else it waits. Call it only if there is room."""
        if slot is not None:
            if slot in self._slots:
                self._slots[slot].append(message)
                self._waiting += 1
                return False
            self._slots[slot] = deque()
        self._handled += 1
        return True

    def succeeded(self, slot: Hashable) -> MessageT | None:
        """A message of this slot was handled. Returns the one that begins now."""
        if self._slots.get(slot):
            self._waiting -= 1
            return self._slots[slot].popleft()
        self._end(slot)
        return None

    def failed(self, slot: Hashable) -> list[MessageT]:
        """A message of this slot was given back. Returns those that have to follow it."""
        return self._end(slot)

    def release(self, slot: Hashable) -> list[MessageT]:
        """A message of this slot was given back while its handler runs. Returns those that have to follow it."""
        behind = list(self._slots.get(slot, ()))
        if behind:
            self._slots[slot].clear()
            self._waiting -= len(behind)
        return behind

    def leave_running(self, slot: Hashable) -> list[MessageT]:
        """A message of this slot was given back, and its handler may never end: the next one does not wait for it.

        Returns those that have to follow it. When the handler ends, call `failed` or `succeeded` with LEFT_RUNNING.
        """
        self.left_running += 1
        behind = self.release(slot)
        self._slots.pop(slot, None)
        return behind

    def stop(self) -> list[MessageT]:
        """Returns what waits: it is given back."""
        self._stopped = True
        waiting = [message for behind in self._slots.values() for message in behind]
        self._slots = {slot: deque() for slot in self._slots}
        self._waiting = 0
        return waiting

    def _end(self, slot: Hashable) -> list[MessageT]:
        self._handled -= 1
        if slot is LEFT_RUNNING:
            self.left_running -= 1
        behind = self._slots.pop(slot, ()) if slot is not None else ()
        self._waiting -= len(behind)
        return list(behind)
