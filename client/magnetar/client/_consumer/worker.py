"""Decides which messages a worker handles concurrently and which must wait.

A *worker* is one call of `QueueConsumer.run`. A *slot* is the 16-bit hash of a message's key. To *release* a message is
to return it to the broker for redelivery.

1. At most `concurrency` messages are handled at the same time. A handler may keep running after its message was
   released, for example after the ack timeout. Up to LEFT_RUNNING_MAX such handlers do not count toward the limit,
   because otherwise a few hung jobs would stall the worker.
2. In key-ordered mode, a message waits while an earlier message of its slot is being handled. This preserves the order
   of each key.
3. When a message fails, the messages that wait behind it in its slot are released with it, and are redelivered after
   it.
4. The worker asks the brokers for at most `slot_messages_max` messages of each slot, so that a few busy keys cannot use
   up WAITING_MAX while handlers that could process other keys are idle.
5. Once the worker stops, no new handler starts, and the waiting messages are released.
6. During a burst (see `bursts.py`), a handler's place passes from one message to the next. The slot of each finished
   message is *unblocked*, and its next message goes to the first handler that asks for one.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Hashable

WAITING_MAX = 1000
"""Limit on messages that wait behind others in their slots. At the limit, the worker takes no more messages."""

WAITING_BYTES_MAX = 64 << 20
"""Like WAITING_MAX, for the payloads of these messages, which are unpacked."""

SLOT_MESSAGES_MIN = 16
"""The lowest per-slot limit that a worker asks for.

With a lower limit, a busy key would mostly wait for round trips.
"""

LEFT_RUNNING_MAX = 100
"""Limit on handlers that may never finish and do not count against the concurrency. Each occupies a thread."""

LEFT_RUNNING = "left running"
"""The placeholder slot of a handler that still runs after its message was released. No message waits for this slot."""


TopicSlot = tuple[str, int]
"""A topic and a slot. A worker may consume several topics, each with its own ordering."""


class Workload[MessageT]:
    """Tracks the running and waiting messages of one worker. A message's slot is None if order does not matter."""

    def __init__(self, concurrency: int, size_of: Callable[[MessageT], int] = lambda _: 0) -> None:
        self._size_of = size_of
        self._concurrency = concurrency
        self.slot_messages_max = max(SLOT_MESSAGES_MIN, WAITING_MAX // concurrency)
        self._handled = 0
        self._waiting = self._waiting_bytes = 0
        self.left_running = 0
        """The number of handlers that are still running although their messages were released."""
        self._slots: dict[Hashable, deque[MessageT]] = {}
        """For each slot with a message being handled, the messages that wait behind it."""
        self._unblocked: deque[Hashable] = deque()
        """The slots that had waiting messages when they were unblocked. None of their messages is being handled."""
        self._stopped = False

    @property
    def has_capacity(self) -> bool:
        """Whether the worker can take another message."""
        return self._has_place and self.accepts_more

    @property
    def _has_place(self) -> bool:
        return self._handled < self._concurrency + min(self.left_running, LEFT_RUNNING_MAX)

    @property
    def accepts_more(self) -> bool:
        """Whether a handler that already has its place may take another message."""
        return not self._stopped and self._waiting < WAITING_MAX and self._waiting_bytes < WAITING_BYTES_MAX

    @property
    def has_unblocked(self) -> bool:
        return bool(self._unblocked)

    @property
    def has_waiting(self) -> bool:
        return self._waiting > 0

    @property
    def is_stuck(self) -> bool:
        """Whether all capacity is used by handlers that still run after their messages were released."""
        return self.left_running >= self._concurrency + LEFT_RUNNING_MAX

    def took(self, message: MessageT, slot: Hashable) -> bool:
        """Adds a message, and returns True if its handler starts now or False if it waits. Requires `has_capacity`."""
        starts = self.admit(message, slot)
        self._handled += starts
        return starts

    def admit(self, message: MessageT, slot: Hashable) -> bool:
        """Like `took`, for a handler that already has its place. Requires `accepts_more`."""
        if slot is not None:
            if slot in self._slots:
                self._slots[slot].append(message)
                self._waiting += 1
                self._waiting_bytes += self._size_of(message)
                return False
            self._slots[slot] = deque()
        return True

    def unblock(self, slot: Hashable) -> None:
        """Records that a message of this slot was handled, while its handler keeps its place."""
        if self._slots[slot]:
            self._unblocked.append(slot)
        else:
            del self._slots[slot]

    def next_unblocked(self) -> MessageT | None:
        """Returns the next message of an unblocked slot, for a handler that already has its place."""
        while self._unblocked:
            if behind := self._slots[slot := self._unblocked.popleft()]:
                return self._no_longer_waiting(behind.popleft())
            del self._slots[slot]
        return None

    def start_unblocked(self) -> MessageT | None:
        """Like `next_unblocked`, for a new handler. Returns None if no place is free."""
        message = self.next_unblocked() if self._unblocked and self._has_place else None
        self._handled += message is not None
        return message

    def succeeded(self, slot: Hashable) -> MessageT | None:
        """Records that a message of this slot was handled. Returns the message to start next, if any."""
        if self._slots.get(slot):
            return self._no_longer_waiting(self._slots[slot].popleft())
        self._end(slot)
        return None

    def failed(self, slot: Hashable) -> list[MessageT]:
        """Records that a message of this slot was nacked or released. Returns the messages to release with it."""
        return self._end(slot)

    def release(self, slot: Hashable) -> list[MessageT]:
        """Records that a message was released while its handler runs. Returns the messages to release with it."""
        behind = list(map(self._no_longer_waiting, self._slots.get(slot, ())))
        if behind:
            self._slots[slot].clear()
        return behind

    def release_all(self, is_wanted: Callable[[Hashable], bool]) -> list[MessageT]:
        """Removes and returns the waiting messages of the wanted slots."""
        return [message for slot in self._slots if is_wanted(slot) for message in self.release(slot)]

    def remove(self, is_wanted: Callable[[MessageT], bool]) -> list[MessageT]:
        """Removes and returns the wanted messages among those that wait. The others keep their order."""
        removed = []
        for behind in self._slots.values():
            for message in [message for message in behind if is_wanted(message)]:
                behind.remove(message)
                removed.append(self._no_longer_waiting(message))
        return removed

    def leave_running(self, slot: Hashable) -> list[MessageT]:
        """Records that a message was released and its handler may never finish, and unblocks the message's slot.

        Returns the messages to release with it. When the handler finishes, call `failed` or `succeeded` with
        LEFT_RUNNING.
        """
        self.left_running += 1
        behind = self.release(slot)
        self._slots.pop(slot, None)
        return behind

    def stop(self) -> list[MessageT]:
        """Stops the workload and returns the waiting messages, which the caller releases."""
        self._stopped = True
        waiting = [message for behind in self._slots.values() for message in behind]
        self._slots = {slot: deque() for slot in self._slots}
        self._waiting = self._waiting_bytes = 0
        return waiting

    def _end(self, slot: Hashable) -> list[MessageT]:
        self._handled -= 1
        if slot is LEFT_RUNNING:
            self.left_running -= 1
        return [] if slot is None else list(map(self._no_longer_waiting, self._slots.pop(slot, ())))

    def _no_longer_waiting(self, message: MessageT) -> MessageT:
        self._waiting -= 1
        self._waiting_bytes -= self._size_of(message)
        return message
