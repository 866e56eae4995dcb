"""Runs a handler for each message of a queue consumer, until the consumer is stopped.

`worker.py` decides which messages are handled concurrently. This module takes messages, calls the handler, and then
acknowledges, nacks or releases them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from contextvars import copy_context
from dis import opname
from functools import partial
from inspect import (
    CORO_CREATED,
    GEN_CREATED,
    getcoroutinestate,
    getgeneratorstate,
    isasyncgen,
    isasyncgenfunction,
    isawaitable,
    iscoroutine,
    iscoroutinefunction,
    isgenerator,
    isgeneratorfunction,
)
from typing import Any

from magnetar.client._consumer.core import ConsumerCore
from magnetar.client._consumer.receive_queue import is_fresh
from magnetar.client._consumer.returned_work import work_in
from magnetar.client._consumer.worker import LEFT_RUNNING, LEFT_RUNNING_MAX, TopicSlot, Workload
from magnetar.client._core import hooks
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._producer.receipts import Receipt
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError
from magnetar.client.message import Message
from magnetar.client.message_id import MessageId
from magnetar.runtime.tasks import is_cancelled

CONCURRENCY_MAX = 10_000
GRACE_S_MAX = 86_400.0
NESTED_FUTURES_MAX = 100

CANCEL_S = 5.0
"""How long a cancelled handler has to finish. Its message is released in any case."""

RETURNED_WORK_S = 10.0
"""How long a worker waits for the work that a handler has returned before it logs what it is waiting for."""

THREAD_CHECK_S = 0.05
"""The interval at which a worker checks on the handler threads that have outlasted the grace period."""

Handler = Callable[[Message], object]
"""A message handler. An `async def` runs as a task, and a plain `def` runs in a thread."""

Around = Callable[[Message], AbstractContextManager[object] | AbstractAsyncContextManager[object]]
"""Returns a context manager that encloses one call of a handler, in the handler's own thread or task."""

log = logging.getLogger("magnetar.client")


def check_worker(handle: Handler, concurrency: int, grace_s: float) -> None:
    """Validates the arguments of `run`. Raises InvalidArgument."""
    if not callable(handle):
        raise InvalidArgument(f"run() takes a function that handles a message (type=`{type(handle).__name__}`)")
    if isgeneratorfunction(handle) or isasyncgenfunction(handle):
        raise InvalidArgument("run() takes a function that handles a message, not a generator: remove `yield`")
    if not 1 <= concurrency <= CONCURRENCY_MAX:
        raise InvalidArgument(f"concurrency must be 1 to {CONCURRENCY_MAX} (concurrency=`{concurrency}`)")
    if not 0.0 <= grace_s <= GRACE_S_MAX:
        raise InvalidArgument(f"grace must be 0 to {GRACE_S_MAX:.0f} seconds (grace=`{grace_s}`)")


def is_async(handle: Handler) -> bool:
    return iscoroutinefunction(handle) or iscoroutinefunction(getattr(handle, "__call__", None))  # noqa: B004


def enclosed(handle: Handler, around: Around | None) -> Handler:
    """Returns a handler of the same kind that calls `handle` inside the context manager from `around`."""
    if around is None:
        return handle
    return partial(_await_inside if is_async(handle) else _call_inside, around, handle)


def _call_inside(around: Around, handle: Handler, message: Message) -> object:
    context = around(message)
    if not isinstance(context, AbstractContextManager):
        raise TypeError("around= must return a context manager for `with`, because the handler is a plain `def`")
    with context:
        result = handle(message)
        # An `async def` behind a plain decorator has not run yet, and needs a context of its own in the event loop.
        return _await_inside(around, lambda _: result, message) if iscoroutine(result) else result
    return None  # The context manager has suppressed the handler's exception.


async def _await_inside(around: Around, handle: Callable[[Message], Any], message: Message) -> object:
    context = around(message)
    if isinstance(context, AbstractAsyncContextManager):
        async with context:
            return await handle(message)
    else:
        with context:
            return await handle(message)
    return None  # The context manager has suppressed the handler's exception.


class WorkerTask:
    """Carries out one call of `QueueConsumer.run`."""

    def __init__(
        self,
        core: ConsumerCore,
        handle: Handler,
        concurrency: int,
        grace_s: float,
        *,
        awaits_returned: bool = True,
        awaits_threads: bool = True,
    ) -> None:
        """Validates the arguments of `run`. Raises InvalidArgument."""
        check_worker(handle, concurrency, grace_s)
        self._core = core
        self._handle = handle
        self._is_async = is_async(handle)
        self._grace_s = grace_s
        self._awaits_returned = awaits_returned
        self._awaits_threads = awaits_threads
        self._has_reported_returned = False
        self._workload: Workload[Message] = Workload(concurrency)
        self._threads = (
            None if self._is_async else ThreadPoolExecutor(concurrency + LEFT_RUNNING_MAX, "magnetar-worker")
        )
        self._tasks: dict[asyncio.Task[None], tuple[Message, Coroutine[Any, Any, None]]] = {}
        self._tasks_of: dict[MessageId, list[asyncio.Task[None]]] = {}
        """The tasks of each message. There are several if a message was redelivered while its handler still runs."""
        self._overdue: set[asyncio.Task[None]] = set()
        """Tasks whose threads are still running after the ack timeout. They no longer block their slots."""
        self._capacity = asyncio.Event()
        self._signals = 0
        self._context = copy_context()
        """Each handler runs in a copy of this context.

        A handler's task may be started by the previous task of the same key, and would otherwise inherit that task's
        context variables.
        """
        self._in_threads: dict[asyncio.Task[Any] | None, Future[object]] = {}
        """Tasks whose handlers are running in a thread, where they cannot be cancelled, each with the thread's work."""

    @property
    def is_stuck(self) -> bool:
        """Whether no handler can start, because too many threads are still running after their ack timeout."""
        return self._workload.is_stuck

    def signalled(self) -> None:
        """Handles a termination signal. The first signal stops the consumer, and the second cancels the handlers."""
        self._signals += 1
        if self._signals == 1:
            log.info(
                "the worker is stopping; handlers have %g s to finish (subscription=`%s`)",
                self._grace_s,
                self._core.subscription,
            )
            if self._core.lifetime.is_open:
                self._core.stop_delivery()
        else:
            self._cancel()

    async def run(self) -> None:
        """Runs until the consumer is stopped and every acknowledgement has received its response.

        Raises MagnetarError if the consumer cannot be used.
        """
        if not self._core.key_ordered:
            await self._run()
            return
        if self._core.keyed_worker.locked():
            log.warning(
                "run() is already running on this key-ordered consumer, so the second call waits for the first: pass "
                "a higher concurrency instead (subscription=`%s`)", self._core.subscription,
            )  # fmt: skip
        async with self._core.keyed_worker:
            self._core.limit_slots(self._workload.slot_messages_max)
            try:
                await self._run()
            finally:
                self._core.limit_slots(0)

    async def _run(self) -> None:
        self._core.behind.append(self._waiting_behind)
        self._core.on_overdue.append(self._cancel_overdue)
        try:
            try:
                await self._take_until_stopped()
            finally:
                self._core.behind.remove(self._waiting_behind)
                self._core.release(self._workload.stop())
            await self._let_end(self._grace_s)
            if self._awaits_threads:
                await self._let_threads_end()
        finally:
            self._core.on_overdue.remove(self._cancel_overdue)
            self._cancel()
            await self._let_end(CANCEL_S)
            self._give_up()
        await self._core.acks_ended()

    # --- taking messages ---

    async def _take_until_stopped(self) -> None:
        taking = asyncio.create_task(self._take())
        stopped = asyncio.create_task(self._core.stopped.wait())
        try:
            await asyncio.wait({taking, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if self._core.lifetime.is_closed:
                raise ClientClosed(
                    "the consumer was closed during run(), so its handlers are cancelled: call stop() and wait for "
                    "run() to return before closing"
                )
            if taking.done():
                taking.result()
        finally:
            for task in (taking, stopped):
                task.cancel()
            await asyncio.gather(taking, stopped, return_exceptions=True)

    async def _take(self) -> None:
        while True:
            while not self._workload.has_capacity:
                self._capacity.clear()
                await self._capacity.wait()
            message = await self._core.through_outages(self._core.next_message)
            if message is None:
                return
            if self._workload.took(message, self._slot_of(message)):
                self._begin(message)
            elif isinstance(source := message.batch.source, AckTimeoutFetcher):
                source.pause(message.batch, message.index)

    def _waiting_behind(self, slot: TopicSlot) -> list[Message]:
        """Removes and returns the waiting messages of this slot.

        An earlier message of the slot was released, so the caller releases these too, to keep their order.
        """
        self._capacity.set()
        return self._workload.release(slot)

    def _slot_of(self, message: Message) -> TopicSlot | None:
        """Returns the message's topic and slot if it must be handled in order, and None otherwise."""
        if not message.batch.is_key_ordered:
            return None
        with suppress(MagnetarError):  # A message that cannot be decoded may have a key, so keep it in order.
            if message.key is None:
                return None
        return message.topic, message.batch.slots[message.index]

    # --- handling a message ---

    def _begin(self, message: Message) -> None:
        work = self._work(message)
        id = message.id
        task = asyncio.create_task(work, name=f"worker {id}", context=self._context.copy())
        self._tasks[task] = message, work
        self._tasks_of.setdefault(id, []).append(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        message, _ = self._tasks.pop(task)
        tasks = self._tasks_of[message.id]
        tasks.remove(task)
        if not tasks:
            del self._tasks_of[message.id]
        self._overdue.discard(task)
        self._capacity.set()

    async def _work(self, message: Message) -> None:
        """Handles the message, and then starts the next message of its slot."""
        try:
            if hooks.messages is None:
                await self._call(message)
            else:
                with hooks.messages.processing(message):
                    await self._call(message)
        except asyncio.CancelledError as error:
            if is_cancelled():
                self._release_with_rest(message, self._slot_kept_for(message))
                raise
            # Something that the handler awaited was cancelled, not the handler's own task.
            self._failed(message, error)
        except (KeyboardInterrupt, GeneratorExit):
            raise  # The program is exiting.
        except BaseException as error:
            self._failed(message, error)
        else:
            self._finish(message)
            slot = self._slot_kept_for(message)
            following = self._workload.succeeded(slot)
            while following is not None and not is_fresh(following.batch):
                following = self._workload.succeeded(slot)
            if following is not None:
                if isinstance(source := following.batch.source, AckTimeoutFetcher):
                    source.restart(following.batch, following.index)
                self._begin(following)

    def _slot_kept_for(self, message: Message) -> Hashable:
        """Returns the slot that the current task, which handles this message, is blocking."""
        return LEFT_RUNNING if asyncio.current_task() in self._overdue else self._slot_of(message)

    async def _call(self, message: Message) -> None:
        if self._threads is None:
            result = self._handle(message)
        else:
            result = await self._call_in_thread(self._threads, message)
        if isawaitable(result):
            result = await self._in_order(result)
        if result is None:
            return
        if self._awaits_returned and (isinstance(result, Future | asyncio.Future | Receipt) or work_in(result)):
            await self._wait_for_returned(message, result)
        else:
            check_started(result)

    async def _wait_for_returned(self, message: Message, result: object) -> None:
        report = asyncio.get_running_loop().call_later(RETURNED_WORK_S, self._report_returned, message)
        try:
            result = await self._final_result(result)
            check_started(result)
            if parts := work_in(result):
                await self._wait_for_all(parts)
        finally:
            report.cancel()

    def _report_returned(self, message: Message) -> None:
        if not self._has_reported_returned:
            self._has_reported_returned = True
            log.warning(
                "a handler returned a task or future %g s ago, and its message waits for that work and counts towards "
                "the concurrency: if the work should outlive the message, return None or pass await_returned=False to "
                "run() (subscription=`%s` message=`%s`)", RETURNED_WORK_S, self._core.subscription, message.id,
            )  # fmt: skip

    async def _wait_for_all(self, parts: list[object]) -> None:
        """Raises the first failure only after every part has ended, so that a retry does not overlap with them."""
        failures: list[BaseException] = []
        for part in parts:
            try:
                check_started(await self._final_result(part))
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, asyncio.CancelledError) and is_cancelled():
                    for other in parts:
                        if isinstance(other, asyncio.Future) and not _is_in_other_loop(other):
                            other.cancel()
                    raise
                failures.append(error)
        if failures:
            raise failures[0]

    def _in_order(self, work: Awaitable[object]) -> Awaitable[object]:
        return work if self._core.run_in_loop is None else _with_posted_calls(work)

    async def _final_result(self, result: object) -> object:
        """Waits for work that the handler has started and returned, and for any work that this work returns.

        Other awaitables, such as the lazy query of an ORM, are mere values. Awaiting them would start something new.
        """
        for _ in range(NESTED_FUTURES_MAX):
            if isinstance(result, Future):
                result = await self._result_of(result)
            elif isinstance(result, asyncio.Future) and _is_in_other_loop(result):
                if not result.done():
                    await self._result_of(asyncio.run_coroutine_threadsafe(asyncio.wait([result]), result.get_loop()))
                result = _call_for_loop(result.result)
            elif isinstance(result, asyncio.Future | Receipt):
                result = await self._in_order(result)
            else:
                return result
        raise TypeError("the handler returned futures that keep returning other futures: await them in the handler")

    async def _result_of(self, work: Future[object]) -> object:
        """Waits for a future that the handler has returned, as `lambda message: pool.submit(handle, message)` does.

        Like a thread, the future is never cancelled: it belongs to the application, and messages may share it.
        """
        loop, task, ended = asyncio.get_running_loop(), asyncio.current_task(), asyncio.Event()

        def notify(_: Future[object]) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(ended.set)

        work.add_done_callback(notify)
        self._in_threads[task] = work
        try:
            await ended.wait()
        finally:
            del self._in_threads[task]
        return _call_for_loop(work.result)

    async def _call_in_thread(self, threads: ThreadPoolExecutor, message: Message) -> object:
        """Calls a plain function. It may return a coroutine, as `lambda message: handle(message, db)` does."""
        task = asyncio.current_task()
        work = self._in_threads[task] = threads.submit(copy_context().run, _call_for_loop, self._handle, message)
        try:
            running = asyncio.wrap_future(work)
            if running.done():
                await asyncio.sleep(0)  # A nack that the handler has passed to the loop must precede the ack.
            result = await running
        finally:
            del self._in_threads[task]
        if task in self._overdue and iscoroutine(result):
            result.close()
            raise TimeoutError("the ack timeout expired before the handler's coroutine started")
        return result

    def _failed(self, message: Message, error: BaseException) -> None:
        source = message.batch.source
        letters = source.letters if isinstance(source, QueueFetcher) else None
        given_up = letters is not None and message.batch.failed_attempts(message.index) + 1 >= letters.after
        log.exception(
            "a message could not be handled, and %s (topic=`%s` subscription=`%s` message=`%s` redelivery_count=`%d`)",
            "becomes a dead letter" if given_up else "will be delivered again",
            message.topic, self._core.subscription, message.id, message.redelivery_count,
        )  # fmt: skip
        self._finish(message, error)
        self._core.release(self._workload.failed(self._slot_kept_for(message)))

    def _finish(self, message: Message, error: BaseException | None = None) -> None:
        """Acknowledges or nacks the message, bypassing the consumer's methods, which would raise an earlier failure."""
        if self._core.lifetime.over is None:  # If the consumer is closed, the broker redelivers the message.
            message._finish(error)

    def _release_with_rest(self, message: Message, slot: Hashable) -> None:
        self._core.release([message, *self._workload.failed(slot)])

    # --- shutdown ---

    async def _let_end(self, seconds: float) -> None:
        """Waits until no handler is running, for at most `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._tasks:
                    await asyncio.wait(self._tasks)

    async def _let_threads_end(self) -> None:
        """Cancels the handlers that can be cancelled, and waits for those that are running in a thread.

        Releasing a thread's message would make another worker do the job at the same time, and returning would let the
        application close the client that the thread uses. The process waits for the thread in any case. A second signal
        or the message's ack timeout ends the wait.
        """
        if threads := self._held_by_threads():
            log.warning(
                "%d handler threads are still running after the grace period, so the worker keeps their messages and "
                "waits: a second signal releases the messages, as run(await_threads=False) would (subscription=`%s`)",
                len(threads), self._core.subscription,
            )  # fmt: skip
        while threads and self._core.lifetime.over is None:
            for task in self._tasks.keys() - threads:
                if not task.cancelling():
                    self._cancel_one(task)
            await asyncio.wait(threads, timeout=THREAD_CHECK_S)
            threads = self._held_by_threads()

    def _held_by_threads(self) -> set[asyncio.Task[None]]:
        """Returns the tasks that still hold their message, and whose thread is running or has only just returned."""
        return {
            task
            for task in self._tasks.keys() - self._overdue
            if (work := self._in_threads.get(task)) is not None
            and (work.running() or work.done())
            and not task.cancelling()
        }

    def _cancel(self) -> None:
        for task, work in self._in_threads.items():
            if task is not None and work.running() and not task.cancelling() and task not in self._overdue:
                log.warning(
                    "a handler thread cannot be cancelled, so it continues while its message goes to another consumer "
                    "(subscription=`%s` message=`%s`)", self._core.subscription, self._tasks[task][0].id,
                )  # fmt: skip
        for task in self._tasks:
            self._cancel_one(task)

    def _cancel_one(self, task: asyncio.Task[None]) -> None:
        message, work = self._tasks[task]
        if task.cancel() and getcoroutinestate(work) == CORO_CREATED:
            # The coroutine will never start, so it cannot release the message itself.
            self._release_with_rest(message, self._slot_of(message))

    def _cancel_overdue(self, shard_id: int, offset: int) -> None:
        """Cancels the handler of this message. A thread keeps running and may still acknowledge the message."""
        for task in self._tasks_of.get(MessageId(shard_id, offset), ()):
            message, _ = self._tasks[task]
            if task in self._overdue:
                continue
            if task not in self._in_threads:
                self._cancel_one(task)
            else:
                self._overdue.add(task)
                self._capacity.set()
                self._core.release(self._workload.leave_running(self._slot_of(message)))
                if self._workload.is_stuck:
                    log.error(
                        "the worker takes no more messages, because %d handlers are still running after their ack "
                        "timeout and threads cannot be cancelled: set timeouts in the handler, and restart the "
                        "worker (subscription=`%s`)",
                        self._workload.left_running, self._core.subscription,
                    )  # fmt: skip

    def _give_up(self) -> None:
        """Abandons the handlers that are still running: tasks that ignored cancellation, and threads."""
        if self._tasks:
            log.warning(
                "%d cancelled handlers are still running; their messages are released to other consumers",
                len(self._tasks),
            )
            self._core.release([message for message, _ in self._tasks.values()])
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)


def _is_in_other_loop(work: asyncio.Future[Any]) -> bool:
    return work.get_loop() is not asyncio.get_running_loop()


def _call_for_loop(function: Callable[..., object], *arguments: object) -> object:
    """Calls a function, and replaces the exceptions that must not pass from another thread to the event loop."""
    try:
        return function(*arguments)
    except (StopIteration, GeneratorExit, KeyboardInterrupt) as error:
        # An asyncio future does not accept StopIteration, and GeneratorExit and KeyboardInterrupt would stop the
        # event loop.
        raise RuntimeError(f"the handler raised {type(error).__name__}") from error


async def _with_posted_calls(handling: Awaitable[object]) -> object:
    """Awaits a handler of the blocking client, and then lets the loop run the acks and nacks that it has posted."""
    try:
        result = await handling
    except Exception:
        await asyncio.sleep(0)
        raise
    await asyncio.sleep(0)
    return result


def _is_unstarted(generator: Any) -> bool:
    """Returns whether no code of an async generator has run. Python 3.11 has no `ag_suspended`."""
    if (frame := generator.ag_frame) is None or generator.ag_running:
        return False
    if hasattr(generator, "ag_suspended"):
        return not generator.ag_suspended
    return bool(opname[frame.f_code.co_code[frame.f_lasti]] != "YIELD_VALUE")


def check_started(result: object) -> None:
    """Raises TypeError if a handler has returned its work instead of doing it, as a wrapped generator function does."""
    if iscoroutine(result) and getcoroutinestate(result) == CORO_CREATED:
        result.close()
        raise TypeError("the handler returned a coroutine whose code has not run: add `await`")
    if isgenerator(result) and getgeneratorstate(result) == GEN_CREATED:
        # Unlike a lambda, a function can do its work and then return a generator expression.
        is_work = result.__name__ != "<genexpr>" or result.__qualname__.endswith("<lambda>.<locals>.<genexpr>")
    else:
        is_work = isasyncgen(result) and _is_unstarted(result)
    if is_work:
        raise TypeError("the handler returned a generator whose code has not run: iterate over it, or return None")
