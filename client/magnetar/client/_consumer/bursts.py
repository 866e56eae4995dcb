"""The way from the event loop to the application's threads and handlers, which take messages in bursts.

A *burst* is a period of at most BURST_S in which the application takes prefetched messages without the event loop's
help. The acknowledgements of these messages collect in the inbox, and leave together when the burst ends.

1. Only an application that has just finished a message within BURST_S gets a burst. Slow jobs pass through the loop
   singly.
2. A burst gets about as many messages as the application has recently taken in that time.
3. A timer ends the burst, so an acknowledgement does not wait for the next job. A failure or a stop ends it earlier.
4. A redelivered message is never part of a burst. If the next job crashed the process before its acknowledgement had
   left, the message would share the blame again, and could become a dead letter.
5. Prefetched messages stay in the receive queue, where a seek, a nack or a topic of higher priority finds them.
6. Prefetching unpacks messages, so it ends at a limit in unpacked bytes.
7. An ack timeout starts when a message is prefetched, so the messages that a burst leaves over are put back at its end.
"""

import asyncio
from collections.abc import Sequence
from functools import cached_property

from magnetar.client._consumer.receive_queue import ReceiveQueue, is_redelivery
from magnetar.client._consumer.status import ConsumerStatus
from magnetar.client._core.inbox import Inbox, Window
from magnetar.client._core.lifetime import BURST_S
from magnetar.client._core.real_time import monotonic_clock
from magnetar.client.message import Message

BURST_MESSAGES_MAX = 1000
"""The maximum number of messages that are prefetched for a burst at a time."""

READER_BURST_S = 1.0
"""A reader has no acknowledgements that its bursts could delay, so they may be long."""


class Burst(Window):
    """One burst. Any thread may take its messages.

    Attributes:
        messages: The messages whose acknowledgements may wait for the burst's end.
        taken: About how many messages the application has taken without the event loop.
        joined: How often the event loop has let a thread or a handler join the burst.
    """

    __slots__ = ("_clock", "_has_deadlines", "_queue", "_status", "joined", "messages", "taken")

    def __init__(self, queue: ReceiveQueue, status: ConsumerStatus, *, has_deadlines: bool = False) -> None:
        super().__init__()
        self._queue = queue
        self._status = status
        self._has_deadlines = has_deadlines
        self._clock = monotonic_clock()
        self.messages: set[Message] = set()
        self.taken = self.joined = 0

    def take(self) -> Message | None:
        """Returns the next message, or None if the caller has to ask the event loop."""
        status = self._status
        if self._clock() < self.ends and status.failure is None and status.lifetime.over is None:
            message = self._queue.next_fetched()
            self.taken += message is not None
            return message
        return None

    def close(self) -> None:
        super().close()
        if self.messages and self._has_deadlines and self._queue.fetched:
            self._queue.requeue()
            self._status.changed.set()
        self.messages = set()


class Bursts:
    """Starts the bursts of one consumer or reader.

    Attributes:
        current: The latest burst, which may have ended.
        messages_max: The maximum number of prefetched messages. With 0, there are no bursts.
        length_s: How long a burst lasts. An application that finishes a message within this time is *quick*.
        is_stopped: Whether the consumer was asked to stop. The event loop may not have heard of that yet.
        peers: The bursts of the consumers that stop together with this one.
    """

    def __init__(self, queue: ReceiveQueue, status: ConsumerStatus, *, has_acks: bool, has_deadlines: bool) -> None:
        self._queue = queue
        self._status = status
        self._has_acks = has_acks
        self._has_deadlines = has_deadlines
        self._size = queue.chunk_messages - 1
        self.is_stopped = False
        self.peers: Sequence[Bursts] = ()
        self.current = Burst(queue, status)
        self.messages_max = BURST_MESSAGES_MAX
        self.length_s = BURST_S

    @cached_property
    def inbox(self) -> Inbox:
        """The inbox of the consumer's event loop. A blocking consumer sets it to the inbox of its client."""
        return Inbox(asyncio.get_running_loop())

    def join(self, message: Message) -> Burst | None:
        """Prefetches the messages after one that a quick application is about to get. Returns their burst, if any."""
        if is_redelivery(message._batch) or not self.messages_max:
            self.current.end_early()
            return None
        burst = self.refill()
        if self._has_acks:
            burst.messages.add(message)
        return burst

    def refill(self) -> Burst:
        """Returns the current burst, after starting a new one or prefetching more messages if that is needed."""
        burst, queue = self.current, self._queue
        if (left_s := burst.ends - self.inbox.clock()) <= 0:
            burst, size = self._begin(), self._size
        elif not queue.fetched:
            # This many messages last until the end of the burst, but a few quick ones prove little.
            size = burst.joined + int(burst.taken * min(2.0, left_s / max(self.length_s - left_s, 1e-6)))
        else:
            size = 0
        burst.joined += 1
        if size:
            queue.prefetch(min(size, self.messages_max))
            if self._has_acks:  # A reader's long burst would keep all its messages in memory.
                burst.messages.update(queue.fetched.copy())
        return burst

    def _begin(self) -> Burst:
        self._size = max((self.current.taken + self.current.joined) * 5 // 4 + 1, self._size * 3 // 4)
        self.current.close()
        self.inbox.wake()
        burst = self.current = Burst(self._queue, self._status, has_deadlines=self._has_deadlines)
        burst.open(self.inbox, self.length_s)
        if self.is_stopped:  # This check comes last, because another thread may call `stop` at any time.
            burst.end_early()
        return burst

    def slow_down(self) -> None:
        """Records that a job was slow, so that the next burst is smaller."""
        self._size, self.current.taken = self._size // 4, 0

    def stop(self) -> None:
        """Ends the current burst and prevents further ones. Any thread and any signal handler may call this method."""
        for bursts in (self, *self.peers):
            bursts.is_stopped = True
            bursts.current.end_early()
