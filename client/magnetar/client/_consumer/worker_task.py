"""Runs a handler for each message of a queue consumer, until the consumer is stopped.

`worker.py` decides which messages are handled concurrently. This module takes messages, calls the handler, and then
acknowledges, nacks or releases them. Each call of an async handler has its own task. A plain handler runs in a thread.
That thread continues with the messages of its burst (see `jobs.py`), and returns to the event loop only with the last
of them, or with one that has failed or has returned work. Such a job gets a task only if it has something to await,
because a task costs several times as much as the rest of a job.
"""

import asyncio
import logging
from collections.abc import Callable, Set
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from contextvars import copy_context
from functools import partial
from inspect import (
    isasyncgenfunction,
    isawaitable,
    iscoroutine,
    iscoroutinefunction,
    isgeneratorfunction,
)
from threading import get_ident
from typing import Any

from magnetar.client._consumer.core import ConsumerCore
from magnetar.client._consumer.handler_threads import HandlerThreads, is_caused_by_exit
from magnetar.client._consumer.jobs import Job, JobFeed, slot_of
from magnetar.client._consumer.receive_queue import is_fresh
from magnetar.client._consumer.returned_work import check_started, is_plain_value, work_in
from magnetar.client._consumer.worker import LEFT_RUNNING, TopicSlot, Workload
from magnetar.client._core import hooks
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._producer.receipts import Receipt
from magnetar.client.errors import ClientClosed, InvalidArgument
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

CHECK_S = 0.05
"""The interval at which a stopping worker checks on its handlers."""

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

    def __init__(self, core: ConsumerCore, handle: Handler, concurrency: int, grace_s: float) -> None:
        """Validates the arguments of `run`. Raises InvalidArgument."""
        check_worker(handle, concurrency, grace_s)
        self._core = core
        self._handle = handle
        self._is_async = is_async(handle)
        self._concurrency = concurrency
        self._grace_s = grace_s
        self._has_reported_returned = False
        self._workload: Workload[Message] = Workload(concurrency, lambda message: len(message.payload))
        self._threads = (
            None if self._is_async else HandlerThreads(concurrency, self._run_in_thread, self._thread_refused)
        )
        self._feed = JobFeed(core, self._workload, self._begin_unblocked, in_threads=not self._is_async)
        self._lock = self._feed.lock
        self._is_quick = False
        """Whether the handler that ended last was quick enough for a burst."""
        self._jobs: dict[Job, None] = {}
        self._has_no_jobs = asyncio.Event()
        self._returned_at: dict[Job, float] = {}
        """The jobs that wait for the work that their handlers have returned, oldest first."""
        self._returned_check: asyncio.TimerHandle | None = None
        self._by_id: dict[MessageId, list[Job]] = {}
        """The jobs of each message. There are several if a message was redelivered while its handler still runs."""
        self._unindexed: dict[Job, None] = {}
        """The jobs that are not in `_by_id`, which is brought up to date only when an ack timeout expires."""
        self._capacity = asyncio.Event()
        self._signals = 0
        self._context = copy_context()
        """Each handler runs in a copy of this context.

        A handler's task may be started by the previous task of the same key, and would otherwise inherit that task's
        context variables.
        """

    @property
    def is_stuck(self) -> bool:
        """Whether no handler can start, because too many threads are still running after their ack timeout."""
        return self._workload.is_stuck

    def on_signal(self, post: Callable[[Callable[[], None]], object]) -> None:
        """Starts no further handler, and uses `post` to call `signalled` in the event loop. For a signal handler."""
        self._core.bursts.stop()
        post(self.signalled)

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
                self._core.expect_exit()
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
        self._inbox = self._core.bursts.inbox
        self._loop_thread = get_ident()
        self._call_soon = partial(self._inbox.loop.call_soon, context=self._context)
        self._core.handlers += self._concurrency
        self._core.behind.append(self._waiting_behind)
        self._core.all_behind.append(self._waiting_in_topic)
        self._core.on_overdue.append(self._cancel_overdue)
        self._core.on_skipped.append(self._cancel_skipped)
        try:
            try:
                await self._take_until_stopped()
            finally:
                self._core.handlers -= self._concurrency
                self._core.behind.remove(self._waiting_behind)
                self._core.all_behind.remove(self._waiting_in_topic)
                with self._lock:
                    self._core.release(self._workload.stop())
                if self._core.receive_queue.fetched:
                    self._core.receive_queue.requeue()  # An asyncio consumer's `receive` would pass them.
            await self._let_end(self._grace_s)
            await self._let_threads_end()
        finally:
            self._core.on_overdue.remove(self._cancel_overdue)
            self._core.on_skipped.remove(self._cancel_skipped)
            self._cancel()
            await self._let_end(CANCEL_S)
            self._give_up()
        await asyncio.sleep(0)  # The last job may have left acknowledgements as callbacks of the loop.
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
            if not await self._core.through_outages(self._core.wait_for_message):
                return
            with self._lock:
                while self._workload.has_capacity and (message := self._core.receive_queue.next_created()):
                    if self._workload.took(message, slot_of(message)):
                        self._begin(message)
                    elif isinstance(source := message._batch.source, AckTimeoutFetcher):
                        source.pause(message.batch, message.index)

    def _waiting_behind(self, slot: TopicSlot) -> list[Message]:
        """Removes and returns the waiting messages of this slot.

        An earlier message of the slot was released, so the caller releases these too, to keep their order.
        """
        self._capacity.set()
        with self._lock:
            return self._workload.release(slot)

    def _waiting_in_topic(self, topic: str) -> list[Message]:
        self._capacity.set()
        with self._lock:
            return self._workload.release_all(lambda slot: isinstance(slot, tuple) and slot[0] == topic)

    # --- handling a message ---

    def _begin(self, message: Message) -> None:
        """Starts a job for a message that has a place in the workload."""
        has_more = self._is_quick and (self._core.receive_queue or self._workload.has_waiting)
        self._start(Job(message, slot_of(message), self._core.bursts.join(message) if has_more else None))

    def _begin_waiting(self, message: Message | None) -> None:
        """Like `_begin`, for a message that has waited behind another. The caller holds the lock."""
        while message is not None and not is_fresh(message._batch):
            message = self._workload.succeeded(slot_of(message))
        if message is not None:
            self._feed.restart_timeout(message)
            self._begin(message)

    def _begin_unblocked(self) -> None:
        """Gives the free places to waiting messages, and then to new ones."""
        if self._workload.has_unblocked:
            with self._lock:
                while not self._core.stopped.is_set() and (message := self._workload.start_unblocked()):
                    self._begin_waiting(message)
        self._capacity.set()

    def _start(self, job: Job) -> None:
        self._jobs[job] = self._unindexed[job] = None
        if self._threads is None:
            self._start_task(job, None)
        else:
            job.begin_span(self._context)
            job.is_in_thread = True
            self._threads.put(job)

    def _start_task(self, job: Job, returned: object) -> None:
        job.has_started = False
        job.task = self._inbox.loop.create_task(self._work(job, returned), name="worker", context=self._context.copy())

    def _ended(self, job: Job) -> None:
        if self._jobs.pop(job, True):
            return
        if job in self._unindexed:
            del self._unindexed[job]
        else:
            self._by_id[id := job.message.id].remove(job)
            if not self._by_id[id]:
                del self._by_id[id]
        if not self._jobs:
            self._has_no_jobs.set()

    async def _work(self, job: Job, returned: object) -> None:
        """Calls an async handler, or follows what a plain handler has returned. Then passes the job's place on."""
        if job.task is None:
            await asyncio.sleep(0)  # An eager task factory runs this code before `_start_task` has recorded the task.
        job.has_started = True
        if returned is None and self._core.bursts.is_stopped:
            self._abandon(job)
            return
        try:
            if returned is not None:
                await self._follow_thread(job, returned)
            elif hooks.messages is None:
                await self._call(job)
            else:
                with hooks.messages.processing(job.message):
                    await self._call(job)
        except asyncio.CancelledError as error:
            if is_cancelled():
                self._release_with_rest(job)
                raise
            # Something that the handler awaited was cancelled, not the handler's own task.
            self._failed(job, error)
        except KeyboardInterrupt, GeneratorExit:
            raise  # The program is exiting.
        except BaseException as error:
            self._failed(job, error)
        else:
            following = Job(job.message, job.slot, job.burst)
            if self._is_quick and self._feed.advance(following):
                self._start(following)
            else:
                self._succeeded(following if following.is_finished else job)
        finally:
            self._ended(job)

    def _succeeded(self, job: Job) -> None:
        self._finish(job)
        if not self._is_quick:
            self._core.bursts.slow_down()
        with self._lock:
            if self._core.stopped.is_set():
                self._core.release(self._workload.failed(job.slot))
            else:
                self._begin_waiting(self._workload.succeeded(job.slot))
        self._begin_unblocked()

    async def _call(self, job: Job) -> None:
        began = self._inbox.clock()
        result = self._handle(job.message)
        if isawaitable(result):
            result = await result
        if result is not None:
            await self._follow_result(job, result)
        self._is_quick = self._inbox.clock() - began < self._core.bursts.length_s

    # --- work that a handler has returned ---

    async def _follow_result(self, job: Job, result: object) -> None:
        if not (isinstance(result, Future | asyncio.Future | Receipt) or work_in(result)):
            check_started(result)
            return
        self._note_returned(job)
        try:
            result = await self._final_result(job, result)
            check_started(result)
            if parts := work_in(result):
                await self._wait_for_all(job, parts)
        finally:
            del self._returned_at[job]

    def _note_returned(self, job: Job) -> None:
        self._returned_at[job] = self._inbox.loop.time()
        if self._returned_check is None and not self._has_reported_returned:
            self._returned_check = self._inbox.loop.call_later(RETURNED_WORK_S, self._check_returned)

    def _check_returned(self) -> None:
        self._returned_check = None
        if (job := next(iter(self._returned_at), None)) is None:
            return
        if (left_s := self._returned_at[job] + RETURNED_WORK_S - self._inbox.loop.time()) > 0:
            self._returned_check = self._inbox.loop.call_later(left_s, self._check_returned)
            return
        self._has_reported_returned = True
        log.warning(
            "a handler returned a task or future %g s ago, and its message waits for that work and counts towards "
            "the concurrency: if the work should outlive the message, return None (subscription=`%s` message=`%s`)",
            RETURNED_WORK_S, self._core.subscription, job.message.id,
        )  # fmt: skip

    async def _wait_for_all(self, job: Job, parts: list[object]) -> None:
        """Raises the first failure only after every part has ended, so that a retry does not overlap with them."""
        failures: list[BaseException] = []
        for part in parts:
            try:
                check_started(await self._final_result(job, part))
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, asyncio.CancelledError) and is_cancelled():
                    for other in parts:
                        if isinstance(other, asyncio.Future) and not _is_in_other_loop(other):
                            other.cancel()
                    raise
                failures.append(error)
        if failures:
            raise failures[0]

    async def _final_result(self, job: Job, result: object) -> object:
        """Waits for work that the handler has started and returned, and for any work that this work returns.

        Other awaitables, such as the lazy query of an ORM, are mere values. Awaiting them would start something new.
        """
        for _ in range(NESTED_FUTURES_MAX):
            if isinstance(result, Future):
                result = await self._result_of(job, result)
            elif isinstance(result, asyncio.Future) and _is_in_other_loop(result):
                if not result.done():
                    ended = asyncio.run_coroutine_threadsafe(asyncio.wait([result]), result.get_loop())
                    await self._result_of(job, ended)
                result = _call_for_loop(result.result)
            elif isinstance(result, asyncio.Future | Receipt):
                result = await result
            else:
                return result
        raise TypeError("the handler returned futures that keep returning other futures: await them in the handler")

    async def _result_of(self, job: Job, work: Future[Any]) -> object:
        """Waits for a future that the handler has returned, as `lambda message: pool.submit(handle, message)` does.

        Like a thread, the future is never cancelled: it belongs to the application, and messages may share it.
        """
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def notify(_: Future[object]) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(ended.set)

        work.add_done_callback(notify)
        job.work = work
        try:
            await ended.wait()
        finally:
            job.work = None
        return _call_for_loop(work.result)

    # --- plain handlers ---

    def _run_in_thread(self, job: Job) -> None:
        if self._core.bursts.is_stopped or job not in self._jobs:
            self._post(self._abandon, job)
            return
        job.has_started = True
        try:
            result = self._handle_run(job)
        except BaseException as error:
            self._post(self._conclude, job, error)
        else:
            self._post(self._thread_returned, job, result)

    def _handle_run(self, job: Job) -> object:
        """Calls the handler for each message that the job gets, in a thread. Returns any work of the last call."""
        clock, feed = self._inbox.clock, self._feed
        while True:
            began = clock()
            result = job.context.copy().run(_call_for_loop, self._handle, job.message)
            if result is not None and not is_plain_value(result):
                self._is_quick = False
                return result
            self._is_quick = is_quick = clock() - began < self._core.bursts.length_s
            if not (is_quick and (feed.advance(job, self._context) or feed.advance_in_next_run(job, self._context))):
                return None

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        """Has the event loop call a function. Any thread may call this method.

        The call does not run while the inbox is drained, but in a later callback. It therefore follows a nack that the
        handler has passed to `call_soon_threadsafe`, and interrupts no other method of the worker.
        """
        self._inbox.post(self._call_soon, function, *arguments)

    def _thread_returned(self, job: Job, result: object) -> None:
        if result is None:
            self._conclude(job, None)
        elif job not in self._jobs:
            if iscoroutine(result):
                result.close()
        else:
            job.is_in_thread, job.burst = False, None
            if isinstance(result, Future):
                job.work = result
                self._note_returned(job)
                result.add_done_callback(partial(self._notice_work_ended, job))
            else:
                self._start_task(job, result)

    def _notice_work_ended(self, job: Job, work: Future[object]) -> None:
        if self._core.end_block is not None and get_ident() == self._loop_thread:
            self._work_ended(job, work)  # The blocking client has completed one of its own futures.
        else:
            self._post(self._work_ended, job, work)

    def _work_ended(self, job: Job, work: Future[object]) -> None:
        if job not in self._jobs:
            return
        job.work = None
        del self._returned_at[job]
        try:
            is_final = is_plain_value(_call_for_loop(work.result))
        except BaseException as error:
            self._conclude(job, error)
        else:
            if is_final:
                self._conclude(job, None)
            else:
                self._start_task(job, work)

    async def _follow_thread(self, job: Job, result: object) -> None:
        """A plain function may return a coroutine, as `lambda message: handle(message, db)` does."""
        try:
            if job.slot is LEFT_RUNNING and iscoroutine(result):
                result.close()
                raise TimeoutError("the ack timeout expired before the handler's coroutine started")
            if iscoroutine(result) and job.message.skipped:
                result.close()
                result = None
            job.adopt_span()
            await self._follow_result(job, await result if isawaitable(result) else result)
        except BaseException as error:
            job.end_span(error)
            raise
        job.end_span()

    def _conclude(self, job: Job, error: BaseException | None) -> None:
        """Ends a job that has no task, unless it was abandoned."""
        if job in self._jobs:
            job.end_span(error)
            self._ended(job)
            if error is None:
                self._succeeded(job)
            else:
                self._failed(job, error)

    def _thread_refused(self, error: RuntimeError) -> None:
        self._core.bursts.stop()
        self._post(self._stop_for, error)

    def _stop_for(self, error: BaseException) -> None:
        """Stops a worker that cannot start handlers. That is no fault of the messages, which keep their attempts."""
        if self._core.lifetime.is_open and not self._core.stopped.is_set():
            log.error(
                "the worker stops and releases its messages, because Python starts no more threads: if the program is "
                "exiting, call stop() and wait for run() before the main thread ends (subscription=`%s` error=`%s`)",
                self._core.subscription, error,
            )  # fmt: skip
            self._core.stop_delivery()
        for job in self._threads.take_queued() if self._threads else ():
            self._abandon(job)

    # --- outcomes ---

    def _failed(self, job: Job, error: BaseException) -> None:
        if is_caused_by_exit(error):
            self._stop_for(error)
            self._release_with_rest(job)
            return
        self._log_failure(job.message, error)
        self._finish(job, error)
        with self._lock:
            self._core.release(self._workload.failed(job.slot))
        self._begin_unblocked()

    def _log_failure(self, message: Message, error: BaseException) -> None:
        if message.skipped:
            log.info(
                "the handler of a skipped message has ended with %r (topic=`%s` subscription=`%s` message=`%s`)",
                error, message.topic, self._core.subscription, message.id,
            )  # fmt: skip
            return
        source = message.batch.source
        letters = source.letters if isinstance(source, QueueFetcher) else None
        given_up = letters is not None and message.batch.failed_attempts(message.index) + 1 >= letters.after
        log.error(
            "a message could not be handled, and %s (topic=`%s` subscription=`%s` message=`%s` redelivery_count=`%d`)",
            "becomes a dead letter" if given_up else "will be delivered again",
            message.topic, self._core.subscription, message.id, message.redelivery_count, exc_info=error,
        )  # fmt: skip

    def _finish(self, job: Job, error: BaseException | None = None) -> None:
        self._inbox.drain()  # The handler's own acknowledgements come first, and so do those of earlier messages.
        if not job.is_finished:
            self._feed.finish(job.message, error)

    def _release_with_rest(self, job: Job) -> None:
        self._inbox.drain()
        with self._lock:
            self._core.release([*(() if job.is_finished else (job.message,)), *self._workload.failed(job.slot)])
        self._begin_unblocked()

    def _abandon(self, job: Job) -> None:
        """Releases the message of a job whose code is not running in a task. A thread may continue regardless."""
        if job in self._jobs:
            self._feed.detach(job)
            job.end_span(asyncio.CancelledError())
            self._returned_at.pop(job, None)
            self._ended(job)
            self._release_with_rest(job)

    # --- shutdown ---

    async def _let_end(self, seconds: float) -> None:
        """Waits until no handler is running, for at most `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._jobs:
                    await self._check_jobs_soon()

    async def _check_jobs_soon(self) -> None:
        """Waits for the end of all jobs, or for CHECK_S."""
        self._has_no_jobs.clear()
        timer = self._inbox.loop.call_later(CHECK_S, self._has_no_jobs.set)
        try:
            await self._has_no_jobs.wait()
        finally:
            timer.cancel()
        for job in [job for job in self._jobs if job.task is not None and job.task.done()]:
            self._ended(job)  # A task that was cancelled before its start has not done this itself.

    async def _let_threads_end(self) -> None:
        """Cancels the handlers that can be cancelled, and waits for those that are running in a thread.

        Releasing a thread's message would make another worker do the job at the same time, and returning would let the
        application close the client that the thread uses. The process waits for the thread in any case. A second signal
        or the message's ack timeout ends the wait.
        """
        if threads := self._held_by_threads():
            log.warning(
                "%d handler threads are still running after the grace period, so the worker keeps their messages and "
                "waits: a second signal releases the messages (subscription=`%s`)",
                len(threads), self._core.subscription,
            )  # fmt: skip
        while threads and self._core.lifetime.over is None:
            for job in [job for job in self._jobs if job not in threads and not job.is_cancelling]:
                self._cancel_one(job)
            await self._check_jobs_soon()
            threads = self._held_by_threads()

    def _held_by_threads(self) -> set[Job]:
        """Returns the jobs that still hold their message, and whose thread is running or has only just returned."""
        return {job for job in self._jobs if job.slot is not LEFT_RUNNING and job.has_thread and not job.is_cancelling}

    def _cancel(self) -> None:
        for job in self._held_by_threads():
            if job.work is None or job.work.running():
                log.warning(
                    "a handler thread cannot be cancelled, so it continues while its message goes to another consumer "
                    "(subscription=`%s` message=`%s`)", self._core.subscription, job.message.id,
                )  # fmt: skip
        for job in list(self._jobs):
            self._cancel_one(job)

    def _cancel_one(self, job: Job) -> None:
        self._feed.detach(job)
        # A task that is cancelled before its start cannot release the message itself.
        if job.task is None or (job.task.cancel() and not job.has_started):
            self._abandon(job)

    def _cancel_overdue(self, shard_id: int, offset: int) -> None:
        """Cancels the handler of this message. A thread keeps running and may still acknowledge the message."""
        for job in self._unindexed:
            self._feed.detach(job)
            self._by_id.setdefault(job.message.id, []).append(job)
        self._unindexed.clear()
        for job in list(self._by_id.get(MessageId(shard_id, offset), ())):
            if job.slot is LEFT_RUNNING:
                continue
            if job.is_in_thread or job.work is not None:
                self._leave_running(job)
            else:
                self._cancel_one(job)

    def _cancel_skipped(self, source: object, offsets: Set[int]) -> None:
        """Drops those of the messages that wait behind others, and cancels the async handlers of the rest.

        A thread keeps its place until it returns. So does a handler that has begun to commit its transaction.
        """

        def is_meant(message: Message) -> bool:
            return message._batch.source is source and message._batch.offsets[message._index] in offsets

        with self._lock:
            for message in self._workload.remove(is_meant):
                message._batch.source.release(message._batch.part(message._index, message._index + 1))
            jobs = [job for job in self._jobs if not job.is_finished and is_meant(job.message)]
        self._capacity.set()
        for job in jobs:
            batch = job.message._batch
            is_committing = batch.indices[job.message._index] in (batch.committing or ())
            # `_follow_thread` closes a returned coroutine whose task has not started.
            has_task = job.task is not None and job.work is None and (job.has_started or self._is_async)
            # Reading `skipped` records that the handler knows, in case it suppresses the cancellation.
            if has_task and not is_committing and job.message.skipped and not job.is_cancelling:
                self._cancel_one(job)

    def _leave_running(self, job: Job) -> None:
        with self._lock:
            self._core.release(self._workload.leave_running(job.slot))
        job.slot = LEFT_RUNNING
        if self._threads is not None:
            self._threads.allow_overdue()
        self._begin_unblocked()
        if self._workload.is_stuck:
            log.error(
                "the worker takes no more messages, because %d handlers are still running after their ack timeout and "
                "threads cannot be cancelled: set timeouts in the handler, and restart the worker (subscription=`%s`)",
                self._workload.left_running, self._core.subscription,
            )  # fmt: skip

    def _give_up(self) -> None:
        """Abandons the handlers that are still running: tasks that ignored cancellation, and threads."""
        if self._jobs:
            log.warning(
                "%d cancelled handlers are still running; their messages are released to other consumers",
                len(self._jobs),
            )
            self._core.release([job.message for job in self._jobs])
        if self._returned_check is not None:
            self._returned_check.cancel()
        if self._threads is not None:
            self._threads.close()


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
