"""An event loop in its own thread, for blocking callers."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import ContextVar, copy_context
from queue import SimpleQueue
from typing import Any, TypeVar

from magnetar.client._core import forks
from magnetar.client._core.inbox import Inbox
from magnetar.client._core.interrupts import keeping_wakeup_descriptor, next_item, wait_for_future
from magnetar.client._core.real_time import monotonic_clock
from magnetar.client.errors import ClientClosed
from magnetar.rpc.library_logs import is_harmless_poller_error

T = TypeVar("T")


class Portal:
    """Runs coroutines and functions in its loop. It starts and stops once, and does not work after a fork."""

    def __init__(self) -> None:
        with keeping_wakeup_descriptor():
            self._loop = asyncio.new_event_loop()
        if isinstance(self._loop, asyncio.BaseEventLoop):
            self._loop.time = monotonic_clock()  # type: ignore[method-assign]
        self._loop.set_exception_handler(_report)
        self.inbox = Inbox(self._loop)
        self._stopping = threading.Lock()
        # A daemon thread, so that a program can end without leaving its `with` block.
        self._thread = threading.Thread(target=self._loop.run_forever, name="magnetar-client", daemon=True)
        self._thread.start()

    @property
    def inherited(self) -> bool:
        """Whether this is a copy in a forked child process, which does not have the loop's thread."""
        return not self.inbox.process[0]

    @property
    def stopped(self) -> bool:
        return self.inbox.is_closed

    def check(self) -> None:
        """Raises ClientClosed if the loop cannot run anything."""
        if self.inherited:
            raise ClientClosed(f"this client belongs to the parent process: {forks.remedy()}")
        if self.inbox.is_closed:
            raise ClientClosed("this client is closed: connect again")

    @property
    def is_calling(self) -> bool:
        """Whether the caller is running in the loop's thread, as a future's callback does."""
        return threading.current_thread() is self._thread

    def _check_thread(self) -> None:
        if self.is_calling:
            raise ClientClosed(
                "a blocking call in a callback or an async handler would deadlock the client: make the call in another "
                "thread, such as with `await asyncio.to_thread(producer.send, ...)`"
            )

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result. If the wait is interrupted, as by Ctrl-C, the coroutine is
        cancelled."""
        future = self._start(work)
        try:
            return self._result(future)
        except BaseException:
            future.cancel()
            raise

    def run_with_calls(self, work: Coroutine[Any, Any, T]) -> T:
        """Like `run`, but while waiting, this thread runs the functions that the coroutine passes to `call_back`."""
        calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        ends: list[Callable[[], None]] = []
        former = _calls.set((calls, ends))
        try:
            future = self._start(work)
        finally:
            _calls.reset(former)
        future.add_done_callback(lambda _: calls.put(None))
        try:
            while (call := next_item(calls)) is not None:
                call()
            return self._result(future)
        except BaseException:
            future.cancel()
            # After Ctrl-C, treat the callbacks that have not run as finished, because other tasks may wait for them.
            self.post(lambda: [end() for end in ends])
            raise

    def _start(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Submits the coroutine to the loop. Raises ClientClosed if the loop cannot run it."""
        try:
            self._check_thread()
            self.check()
            if self.inbox.calls:  # The calls that this thread has posted come first.
                self._loop.call_soon_threadsafe(self.inbox.drain)
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
        except ClientClosed:
            work.close()
            raise
        except RuntimeError:
            if self._loop.is_closed():  # Another thread has just stopped the portal.
                work.close()
                self.check()
            raise
        if self.stopped:  # The loop may never run the coroutine. A lock would prevent that, but Ctrl-C can leak one.
            future.cancel()
        return future

    def _result(self, future: Future[T]) -> T:
        """Returns the future's result. Raises ClientClosed if another thread has stopped the loop meanwhile."""
        try:
            return future.result(wait_for_future(future))
        except CancelledError:
            if not self.inbox.is_closed:
                raise
            raise ClientClosed(
                "the client was closed during this call, so the call may or may not have been carried out: connect "
                "again"
            ) from None

    def post(self, function: Callable[[], object]) -> bool:
        """Schedules the function in the loop. Functions run in the order in which they are posted, and must not raise.

        Returns False if the portal has stopped.
        """
        return self.inbox.post(function)

    def stop(self) -> None:
        """Cancels the remaining tasks and stops the thread. Raises ClientClosed if called from a callback."""
        self._check_thread()
        if self.inherited:
            return
        with self._stopping:
            if self.inbox.is_closed:
                return
            self.inbox.is_closed = True
        self._loop.call_soon_threadsafe(self.inbox.drain)
        asyncio.run_coroutine_threadsafe(_cancel_all(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        with keeping_wakeup_descriptor():
            self._loop.close()


def _report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Logs an unhandled error of the loop, except for the harmless errors of gRPC's poller."""
    if not is_harmless_poller_error(context.get("exception")):
        loop.default_exception_handler(context)


async def _cancel_all() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()


_calls: ContextVar[tuple[SimpleQueue[Callable[[], None] | None], list[Callable[[], None]]]] = ContextVar(
    "magnetar_calls"
)
"""The state of a thread that waits in `run_with_calls`.

The queue holds the callbacks that the thread must run. The list holds, for each callback, a function that wakes the
task that waits for it.
"""


def call_back(function: Callable[[], object]) -> asyncio.Future[None]:
    """Runs the function in the thread that waits in `run_with_calls`.

    The returned future completes when the function returns, or fails with the function's exception.
    """
    loop = asyncio.get_running_loop()
    context = copy_context()
    ended: asyncio.Future[None] = loop.create_future()

    def end(error: Exception | None = None) -> None:
        if ended.done():
            return
        if error is None:
            ended.set_result(None)
        else:
            ended.set_exception(error)

    def call() -> None:
        failure = None
        try:
            context.run(function)
        except Exception as error:
            failure = error
        finally:  # This also runs on Ctrl-C.
            with suppress(RuntimeError):  # The client is closed.
                loop.call_soon_threadsafe(end, failure)

    calls, ends = _calls.get()
    ends.append(end)
    calls.put(call)
    return ended
