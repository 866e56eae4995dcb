"""Lets the pulls of a queue wait for messages one after another, beginning with the worker that has waited longest."""

import asyncio
from heapq import heapify, heappop, heappush, heapreplace
from itertools import count

_numbers = count()


class Worker:
    """A caller, which may wait on several queues if it names itself in its pulls.

    All its pulls have the same place in their lines. Otherwise one worker could get the next message of every queue.
    """

    def __init__(self) -> None:
        self.place = next(_numbers)

    def move_to_back(self) -> None:
        self.place = next(_numbers)


class WorkerLock:
    """A lock that passes to the waiting worker with the lowest place."""

    def __init__(self) -> None:
        self._is_taken = False
        self._waiting = 0
        self._heap: list[tuple[int, int, Worker, asyncio.Future[None]]] = []
        """Places only grow, so an outdated entry can be corrected when it reaches the top."""

    async def acquire(self, worker: Worker) -> None:
        if not self._is_taken:
            self._is_taken = True
            return
        if len(self._heap) > 2 * self._waiting:  # Most entries belong to pulls that have timed out.
            self._heap = [entry for entry in self._heap if not entry[3].done()]
            heapify(self._heap)
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heappush(self._heap, (worker.place, next(_numbers), worker, granted))
        self._waiting += 1
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                self.release()
            raise
        finally:
            self._waiting -= 1

    def release(self) -> None:
        if self._first() is None:
            self._is_taken = False
        else:
            heappop(self._heap)[3].set_result(None)

    def is_behind(self, worker: Worker) -> bool:
        """Returns whether the worker that holds the lock should leave it to one that has waited longer."""
        return (first := self._first()) is not None and first.place < worker.place

    def _first(self) -> Worker | None:
        while self._heap:
            place, number, worker, granted = self._heap[0]
            if granted.done():
                heappop(self._heap)
            elif place != worker.place:
                heapreplace(self._heap, (worker.place, number, worker, granted))
            else:
                return worker
        return None
