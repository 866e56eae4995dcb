"""Runs background tasks, so that no failure goes unnoticed and no error ends repeated work."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.tasks import TaskSet, is_cancelled

Work = Callable[[], Awaitable[object]]

FAILURES_MIN = 3
"""A task is reported as failing after this many failures in a row."""
OUTAGE_S = 60.0
"""An operational error must also have lasted this long, because short outages are normal."""
RECOVERED_S = 30.0
"""A restarted task has recovered once it has run this long without an error."""


class Logger(Protocol):
    def warning(self, event: str, **fields: object) -> object: ...

    def exception(self, event: str, **fields: object) -> object: ...


@dataclass(slots=True)
class _Failures:
    """The consecutive failures of one task."""

    name: str
    since: float
    count: int = 0
    problem: str = ""
    """The latest error, once the task counts as failing."""


class Supervisor:
    """Owns background tasks. Iterating over it yields those that are running.

    A task's name says what it does, such as "trim logs". It becomes a metric label, so it must not contain an id.
    Pass ids as further keyword arguments, which are logged with each failure.

    Args:
        uniform: Returns a random number between 0 and 1, for the delays between restarts.
        is_operational: Returns whether an error has an outside cause, such as an outage. Such an error is logged as a
            warning. Any other is a bug, and is logged as an error with its traceback.
        count_failure: Called with the task's name after each failure.
    """

    __slots__ = ("_cancellations", "_count_failure", "_failures", "_is_operational", "_log", "_tasks", "_uniform")

    def __init__(
        self,
        log: Logger,
        uniform: Callable[[], float] = lambda: 1.0,
        is_operational: Callable[[Exception], bool] = lambda _error: False,
        count_failure: Callable[[str], None] = lambda _name: None,
    ) -> None:
        self._log = log
        self._uniform = uniform
        self._is_operational = is_operational
        self._count_failure = count_failure
        self._tasks = TaskSet()
        self._failures: dict[object, _Failures] = {}
        self._cancellations = 0
        """The number of calls of `cancel`. Loops check it, because work may turn a cancellation into another error."""

    def group(self) -> Supervisor:
        """Returns a supervisor that shares this one's reports, but whose tasks are cancelled separately."""
        group = Supervisor(self._log, self._uniform, self._is_operational, self._count_failure)
        group._failures = self._failures
        return group

    def adopt(self, *others: Supervisor) -> None:
        """Also reports and counts the failures of other supervisors, except in groups that they have already made."""
        for other in others:
            self._failures.update(other._failures)
            other._failures, other._count_failure = self._failures, self._count_failure

    def spawn(
        self, work: Work, name: str, *, on_failure: Callable[[Exception], object] | None = None, **ids: object
    ) -> asyncio.Task[None]:
        """Runs the work once. If it fails, `on_failure` can shut down whatever depends on it."""

        async def once() -> None:
            if (error := await self.attempt(work, name, **ids)) is not None and on_failure is not None:
                on_failure(error)

        return self._tasks.spawn(once(), name)

    def every(self, interval_s: float, work: Work, name: str, *, at_once: bool = False) -> asyncio.Task[None]:
        """Repeats the work with a pause between rounds, even after a failure. `at_once` skips the first pause."""

        async def repeat(cancellations: int) -> None:
            if not at_once:
                await asyncio.sleep(interval_s)
            while True:
                await self.attempt_round(work, name, asyncio.current_task())
                if cancellations != self._cancellations:
                    return
                await asyncio.sleep(interval_s)

        return self._start_loop(repeat(self._cancellations), name)

    def keep_running(
        self, work: Work, name: str, *, retry_if: Callable[[Exception], bool] = lambda _error: True, **ids: object
    ) -> asyncio.Task[None]:
        """Runs the work until it returns, and restarts it with backoff after a failure. It must be safe to repeat."""

        async def restart(cancellations: int) -> None:
            task, backoff = asyncio.current_task(), ExponentialBackoff(self._uniform)
            error = await self.attempt(work, name, **ids)
            while error is not None and retry_if(error) and cancellations == self._cancellations:
                if task not in self._failures:
                    backoff.reset()
                self._remember(task, name, error)
                await asyncio.sleep(backoff.next_s())
                recovery = asyncio.get_running_loop().call_later(RECOVERED_S, self.forget, task)
                try:
                    error = await self.attempt(work, name, **ids)
                finally:
                    recovery.cancel()

        return self._start_loop(restart(self._cancellations), name)

    async def attempt(self, work: Work, name: str, **ids: object) -> Exception | None:
        """Runs the work in the current task. If it fails, the error is logged, counted and returned."""
        try:
            await work()
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            return self._report(name, ConnectionAbortedError("an awaited call was cancelled"), ids, is_bug=False)
        except Exception as error:
            return self._report(name, error, ids, is_bug=not self._is_operational(error))
        return None

    async def attempt_round(self, work: Work, name: str, key: object, **ids: object) -> None:
        """Like `attempt`, for one round of work that the caller repeats. Rounds with the same key count as one task."""
        if (error := await self.attempt(work, name, **ids)) is None:
            self.forget(key)
        else:
            self._remember(key, name, error)

    def report_bug(self, error: Exception, name: str, key: object, **ids: object) -> None:
        """Reports an unexpected error of work that schedules its own retries. Call `forget` when the work succeeds."""
        self._remember(key, name, self._report(name, error, ids, is_bug=True))

    def forget(self, key: object) -> None:
        """Stops reporting the failures of work that is no longer repeated."""
        self._failures.pop(key, None)

    def problems(self) -> dict[str, str]:
        """Returns the latest error of each task that keeps failing, by name. This covers all groups."""
        return {failures.name: failures.problem for failures in list(self._failures.values()) if failures.problem}

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(list(self._tasks))

    def cancel(self) -> None:
        """Cancels the running tasks. New tasks can be started afterwards."""
        self._cancellations += 1
        for task in self:
            task.cancel()

    async def stop(self) -> None:
        """Cancels the running tasks and waits until they have ended."""
        self.cancel()
        await asyncio.gather(*self, return_exceptions=True)

    def _start_loop(self, loop: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._tasks.spawn(loop, name)
        task.add_done_callback(self.forget)
        return task

    def _report(self, name: str, error: Exception, ids: dict[str, object], *, is_bug: bool) -> Exception:
        self._count_failure(name)
        if is_bug:
            self._log.exception("background work failed", work=name, **ids)
        else:
            self._log.warning("background work failed", work=name, problem=str(error), **ids)
        return error

    def _remember(self, key: object, name: str, error: Exception) -> None:
        now = asyncio.get_running_loop().time()
        failures = self._failures.setdefault(key, _Failures(name, now))
        failures.count += 1
        if failures.count >= FAILURES_MIN and (now - failures.since >= OUTAGE_S or not self._is_operational(error)):
            failures.problem = f"{type(error).__name__}: {error}"
