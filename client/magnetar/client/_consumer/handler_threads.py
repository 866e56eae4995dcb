"""The threads in which a worker calls a plain handler.

Jobs wait in one queue, and only one thread is being woken at a time. A thread that takes a job wakes the next thread if
more jobs wait. Handlers that block therefore get a thread each, whereas one thread runs a whole burst of quick ones.

The threads belong to an executor, so the process waits for running handlers when it exits.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from magnetar.client._consumer.jobs import Job
from magnetar.client._consumer.worker import LEFT_RUNNING_MAX

THREAD_NAME = "magnetar-worker"

log = logging.getLogger("magnetar.client")


class HandlerThreads:
    """Runs jobs in at most `concurrency` threads, until `allow_overdue` is called.

    Args:
        run: Runs one job. It must not raise.
        on_refused: Is called in any thread if no thread can take the jobs, as after the end of the main thread.
    """

    def __init__(
        self, concurrency: int, run: Callable[[Job], None], on_refused: Callable[[RuntimeError], None]
    ) -> None:
        self._concurrency = concurrency
        self._run = run
        self._on_refused = on_refused
        self._executors = [ThreadPoolExecutor(concurrency, THREAD_NAME)]
        self._queue = deque[Job]()
        self._is_waking = self._has_reported_limit = False
        self._with_thread: ThreadPoolExecutor | None = None
        """The latest executor that has started a thread."""

    def put(self, job: Job) -> None:
        self._queue.append(job)
        if not self._is_waking:
            self._wake()

    def take_queued(self) -> list[Job]:
        """Removes and returns the jobs that no thread has taken."""
        jobs = []
        with suppress(IndexError):
            while True:
                jobs.append(self._queue.popleft())
        return jobs

    def allow_overdue(self) -> None:
        """Makes room for handlers that outlast their ack timeout. An executor cannot grow, so a larger one is added."""
        if len(self._executors) == 1:
            self._executors.append(ThreadPoolExecutor(self._concurrency + LEFT_RUNNING_MAX, THREAD_NAME))
            self._wake()  # An earlier request may be waiting behind the overdue handler.

    def close(self) -> None:
        """Lets the threads end after their current jobs."""
        self._queue.clear()
        for executor in self._executors:
            executor.shutdown(wait=False, cancel_futures=True)

    def _wake(self) -> None:
        self._is_waking, executor = True, self._executors[-1]
        try:
            executor.submit(self._serve, executor)
        except RuntimeError as error:
            if executor is not self._with_thread or "shutdown" in str(error):
                self._is_waking = False
                self._on_refused(error)
            elif not self._has_reported_limit:  # The executor has kept the request for one of its existing threads.
                self._has_reported_limit = True
                log.warning(
                    "the worker runs fewer handlers at once, because the system allows no more threads: raise its "
                    "limit, or lower the concurrency (concurrency=`%d` error=`%s`)", self._concurrency, error,
                )  # fmt: skip

    def _serve(self, executor: ThreadPoolExecutor) -> None:
        if executor is self._executors[-1]:
            self._with_thread = executor
        self._is_waking = False  # This precedes the loop, so that this thread finds any job for which nobody was woken.
        while True:
            try:
                job = self._queue.popleft()
            except IndexError:
                return
            if self._queue and not self._is_waking:
                self._wake()
            self._run(job)


def is_caused_by_exit(error: BaseException) -> bool:
    """Returns whether an executor, such as that of `asyncio.to_thread`, has refused work because the program exits."""
    return isinstance(error, RuntimeError) and "shutdown" in str(error) and getattr(threading, "_SHUTTING_DOWN", False)
