"""Buffers, in bounded memory, the requests that a connection has received but not yet started to handle.

1. While too many requests are queued, the connection stops reading.
2. A large request reserves memory from a budget shared by all connections as soon as its length is known. If the budget
   is exhausted, the connection stops reading, which blocks the client. `request_memory.py` has the rules for clients
   that send slowly.
3. Once a client has begun to send a request, it must make progress in every interval of UNFINISHED_S: it must either
   finish the request or send another SMALL_BYTES. Intervals in which the broker stopped reading the connection do not
   count.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial

from magnetar.broker_api.network.slow_requests import Disconnect
from magnetar.broker_api.turns import Turn
from magnetar.kafka.network.request_memory import PROMPT_S, RequestMemory
from magnetar.kafka.protocol.requests import HUGE_BYTES, Frame, Frames

WAITING_MAX = 16
UNFINISHED_S = 30.0
SMALL_BYTES = 64 << 10
"""Requests up to this size take no shared memory."""


class RequestQueue:
    """The queued requests of one connection. The `arrived` event is set while a request is queued.

    Args:
        disconnect: Closes the connection.
        host: The client's host.
        is_slow: Returns whether the client itself is preventing its requests from being handled.
        principal: Returns the client's principal, which can change when it logs in.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        memory: RequestMemory,
        disconnect: Disconnect,
        host: str,
        is_slow: Callable[[], bool],
        principal: Callable[[], str] = str,
    ) -> None:
        self.frames = Frames()
        self.waiting: deque[Frame] = deque()
        self.arrived = asyncio.Event()
        self._transport = transport
        self._memory = memory
        self._disconnect = disconnect
        self._host = host
        self._is_slow = is_slow
        self._principal = principal
        self._loop = asyncio.get_running_loop()
        self._arriving: Turn | None = None
        """The reservation for the large request that is arriving, until that request is considered slow."""
        self._slow_from: asyncio.TimerHandle | None = None
        """The timer that marks the arriving request as slow. It is set while a large request is arriving."""
        self._held_bytes = 0
        """The bytes of large requests that are queued or being handled."""
        self._kept: deque[Turn] = deque()
        """Their reservations, unless they count as slow."""
        self._counts_as_slow = False
        self._handled_s = 0.0
        """The event loop time at which a request was last handled."""
        self._progress_check: asyncio.TimerHandle | None = None
        """While large requests are held, the timer that checks whether the connection is making progress."""
        self._turns: deque[Turn] = deque()
        """The turns of the huge requests that have arrived and are not handled yet."""
        self._next_turn: Turn | None = None
        """The turn of the huge request that is arriving."""
        self._paused = self._stopped = self._closed = False
        self._pauses = 0
        """The number of `pause` calls that have not been followed by `resume`."""
        self._deadline: asyncio.TimerHandle | None = None
        self._is_excused = False
        """Whether a request was completed, or reading was paused, since `_deadline` was set."""

    def received(self, data: bytes) -> None:
        """Processes received bytes and queues the complete requests. Raises MalformedMessage."""
        if self._closed:
            return
        found = self.frames.feed(data)
        if found:
            self._is_excused = True
            self._stop_timing_arrival()
            if self._next_turn is not None:
                self._turns.append(self._next_turn)
                self._next_turn = None
            self.waiting.extend(found)
            self.arrived.set()
            for size_bytes in filter(None, map(_from_budget, found)):
                self._keep(size_bytes)
            self._release_arriving()  # Only now, or the reservation would let another request in.
        if self._deadline is None and self.frames.arrived_bytes:
            self._set_deadline()
        missing = self.frames.missing
        if self._slow_from is not None:
            if self._arriving is None:
                self._count_slow()
        elif self.frames.arrived_bytes + missing - 4 > HUGE_BYTES:
            if self._next_turn is None and not self._closed:
                lost = partial(self._disconnect, "a large request took too long while other clients waited")
                size_bytes = self.frames.arrived_bytes + missing
                self._next_turn = Turn(size_bytes, self._read_or_pause, lost, principal=self._principal())
                self._memory.turns.request(self._next_turn)
        elif missing > SMALL_BYTES and self._arriving is None and not self._closed:
            self._arriving = Turn(missing, self._begin_arrival, principal=self._host)
            self._memory.prompt.request(self._arriving)
        self._read_or_pause()

    def next(self) -> Frame:
        """Removes and returns the next request. Call `handled` afterwards to release its memory."""
        frame = self.waiting.popleft()
        if not self.waiting:
            self.arrived.clear()
        return frame

    def handled(self, frame: Frame) -> None:
        if self._turns and frame.size_bytes > HUGE_BYTES:
            self._memory.turns.end(self._turns.popleft())
        if self._held_bytes:
            self._handled_s = self._loop.time()
            if size_bytes := _from_budget(frame):
                self._return(size_bytes, 1)
        self._read_or_pause()

    def pause(self) -> None:
        """Stops reading until `resume` is called."""
        self._pauses += 1
        self._read_or_pause()

    def resume(self) -> None:
        self._pauses -= 1
        self._read_or_pause()

    def stop_reading(self) -> None:
        """Permanently stops reading, and discards the queued requests."""
        self.close()
        self._stopped = True
        self._read_or_pause()

    def close(self) -> None:
        """Discards the queued requests and releases their memory."""
        self._closed = True
        self._release_arriving()
        self._stop_timing_arrival()
        if self._deadline is not None:
            self._deadline.cancel()
        if self._progress_check is not None:
            self._progress_check.cancel()
        self._return(self._held_bytes, len(self._kept))
        turns, self._turns, self._next_turn = [self._next_turn, *self._turns], deque(), None
        for turn in filter(None, turns):
            self._memory.turns.end(turn)
        self.waiting.clear()
        self.arrived.clear()

    # --- the deadline for an unfinished request ---

    def _set_deadline(self) -> None:
        self._is_excused = self._paused
        self._deadline = self._loop.call_later(UNFINISHED_S, self._check_deadline, self.frames.arrived_bytes)

    def _check_deadline(self, before_bytes: int) -> None:
        self._deadline = None
        if not self.frames.arrived_bytes or self._closed:
            return
        if self._is_excused or self.frames.arrived_bytes - before_bytes >= SMALL_BYTES:
            self._set_deadline()
        else:
            self._disconnect("the client did not finish sending its request in time")

    # --- large requests that have fully arrived ---

    def _keep(self, size_bytes: int) -> None:
        self._held_bytes += size_bytes
        if self._counts_as_slow:
            self._count_slow()
            return
        self._kept.append(Turn(size_bytes, self._read_or_pause, principal=self._host))
        self._memory.prompt.seize(self._kept[-1])
        if self._progress_check is None:
            self._handled_s = self._loop.time()
            self._progress_check = self._loop.call_later(PROMPT_S, self._check_progress)

    def _check_progress(self) -> None:
        self._progress_check = None
        if not self._held_bytes or self._counts_as_slow:
            return
        if self._is_slow() and self._loop.time() - self._handled_s >= PROMPT_S:
            self._end_kept(len(self._kept))
            self._counts_as_slow = True
            self._count_slow()
        else:
            self._progress_check = self._loop.call_later(PROMPT_S, self._check_progress)

    def _return(self, size_bytes: int, requests: int) -> None:
        self._held_bytes -= size_bytes
        if self._counts_as_slow:
            self._counts_as_slow = self._held_bytes > 0
            self._count_slow()
        else:
            self._end_kept(requests)

    def _end_kept(self, requests: int) -> None:
        for _ in range(requests):
            self._memory.prompt.end(self._kept.popleft())

    def _count_slow(self) -> None:
        size_bytes = self._held_bytes if self._counts_as_slow else 0
        if self._slow_from is not None and self._arriving is None:
            size_bytes += self.frames.arrived_bytes
        self._memory.count_slow(self._disconnect, self._host, 0 if self._closed else size_bytes)

    # --- a large request that is still arriving ---

    def _begin_arrival(self) -> None:
        self._slow_from = self._loop.call_later(PROMPT_S, self._arrives_slowly)
        self._read_or_pause()

    def _arrives_slowly(self) -> None:
        self._release_arriving()
        self._count_slow()

    def _release_arriving(self) -> None:
        turn, self._arriving = self._arriving, None
        if turn is not None:
            self._memory.prompt.end(turn)

    def _stop_timing_arrival(self) -> None:
        if self._slow_from is not None:
            self._slow_from.cancel()
            self._slow_from = None
            self._count_slow()

    def _read_or_pause(self) -> None:
        pause = self._stopped or self._pauses > 0 or len(self.waiting) > WAITING_MAX
        pause = pause or self._arriving in self._memory.prompt.waiting or self._next_turn in self._memory.turns.waiting
        self._is_excused |= pause
        if pause != self._paused and not self._transport.is_closing():
            self._paused = pause
            (self._transport.pause_reading if pause else self._transport.resume_reading)()


def _from_budget(frame: Frame) -> int:
    return frame.size_bytes if SMALL_BYTES < frame.size_bytes <= HUGE_BYTES else 0
