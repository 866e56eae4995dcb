"""Passes a worker's handlers from one message of a burst to the next, without the event loop.

Handler threads and the event loop share the worker's `Workload` under one lock. A thread never waits for that lock,
because threads that queue up for it would then switch on every message. It waits for the event loop instead.
"""

import asyncio
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from contextvars import Context

from magnetar.client._consumer.bursts import Burst
from magnetar.client._consumer.core import ConsumerCore
from magnetar.client._consumer.receive_queue import is_fresh, is_redelivery
from magnetar.client._consumer.worker import TopicSlot, Workload
from magnetar.client._core import hooks
from magnetar.client._core.inbox import CLOSED_WINDOW, Window
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client.errors import MagnetarError
from magnetar.client.message import Message

REFILL_WAIT_S = 1.0
REFILLS_MAX = 100
"""A thread ends its job if the event loop does not respond in time, or if other threads keep taking all messages."""


class Job:
    """One of the places that a worker's concurrency allows, with the message that is being handled there.

    Attributes:
        slot: The slot that the job blocks. LEFT_RUNNING if its thread has outlasted the ack timeout.
        burst: The burst from which the job takes further messages. While it is set, a thread may change `message`.
        is_finished: Whether the message's acknowledgement is already posted.
        is_in_thread: Whether a thread is calling the handler or is about to.
        has_started: Whether the job's thread or task has begun.
        task: The task that calls an async handler, or that awaits what a plain handler has returned.
        work: The handler's `concurrent.futures.Future`, while the job waits for it.
        context: The context that a plain handler gets a copy of. With tracing, it holds the message's span.
    """

    __slots__ = (
        "burst",
        "context",
        "has_started",
        "is_finished",
        "is_in_thread",
        "message",
        "slot",
        "span",
        "task",
        "work",
    )
    context: Context

    def __init__(self, message: Message, slot: Hashable, burst: Burst | None) -> None:
        self.message = message
        self.slot = slot
        self.burst = burst
        self.has_started = self.is_finished = self.is_in_thread = False
        self.span: AbstractContextManager[object] | None = None
        self.task: asyncio.Task[None] | None = None
        self.work: Future[object] | None = None

    @property
    def has_thread(self) -> bool:
        """Whether a thread is doing the job's work or has only just finished it."""
        if self.work is not None:
            return self.work.running() or self.work.done()
        return self.is_in_thread and self.has_started

    @property
    def is_cancelling(self) -> bool:
        return self.task is not None and self.task.cancelling() > 0

    def begin_span(self, context: Context) -> None:
        """Starts the span of a plain handler. It has its own context, because another thread may have to end it."""
        self.context = context
        if hooks.messages is not None:
            self.context, span = context.copy(), hooks.messages.processing(self.message)
            self.context.run(span.__enter__)
            self.span = span

    def adopt_span(self) -> None:
        """Makes the span current in this task, for a coroutine that the handler has returned."""
        for variable, value in self.context.items():
            variable.set(value)

    def end_span(self, error: BaseException | None = None) -> None:
        span, self.span = self.span, None
        if span is not None and error is None:
            self.context.run(span.__exit__, None, None, None)
        elif span is not None and error is not None:
            self.context.run(span.__exit__, type(error), error, error.__traceback__)


class JobFeed:
    """Acknowledges the messages of one worker's jobs, and gives the jobs their next messages.

    Args:
        on_unblocked: Is called in the event loop after the loop has unblocked slots.
        in_threads: Whether the handler runs in threads.
    """

    def __init__(
        self, core: ConsumerCore, workload: Workload[Message], on_unblocked: Callable[[], None], *, in_threads: bool
    ) -> None:
        self.lock = threading.RLock()
        self._core = core
        self._workload = workload
        self._on_unblocked = on_unblocked
        self._has_hidden_calls = in_threads and core.end_block is None
        """Whether a handler may nack with `call_soon_threadsafe`, as the threads of an asyncio consumer do.

        Such a nack bypasses the inbox. The message's acknowledgement and its key's next message have to wait for it.
        """

    def advance(self, job: Job, context: Context | None = None) -> bool:
        """Gives a job whose handler has succeeded its next message. Returns False if its burst has none.

        Args:
            context: For a plain handler, the context in which the next message's span begins.
        """
        if not self.lock.acquire(False):
            return False
        try:
            burst, inbox = job.burst, self._core.bursts.inbox
            if burst is None:
                return False
            if not job.is_finished:
                if self._has_hidden_calls:
                    inbox.add((inbox.loop.call_soon, (self._finish_and_unblock, job.message, job.slot)), burst)
                else:
                    inbox.add((self.finish, (job.message,)), burst)
                    if job.slot is not None:
                        self._workload.unblock(job.slot)
                job.slot, job.is_finished = None, True
                if job.span is not None:
                    job.end_span()
            if not self._take(job, burst):
                return False
            job.is_finished = False
            if context is not None and (hooks.messages is not None or job.context is not context):
                job.begin_span(context)
            return True
        finally:
            self.lock.release()

    def advance_in_next_run(self, job: Job, context: Context) -> bool:
        """Like `advance`, for a thread that waits while the event loop prefetches. A new job would cost far more."""
        for _ in range(REFILLS_MAX):
            refilled = threading.Lock()
            refilled.acquire()
            if job.burst is None or not self._core.bursts.inbox.post(self._refill, job, refilled):
                break
            if not refilled.acquire(timeout=REFILL_WAIT_S):
                break
            if self.advance(job, context):
                return True
        return False

    def _take(self, job: Job, burst: Burst) -> bool:
        workload = self._workload
        if self._core.key_ordered and self._core.bursts.inbox.clock() >= burst.ends:
            return False
        while self._core.key_ordered and (message := workload.next_unblocked()) is not None:
            if is_fresh(message._batch):
                self.restart_timeout(message, burst)
                job.message, job.slot = message, slot_of(message)
                job.burst = None if is_redelivery(message._batch) else burst
                return True
            workload.unblock(slot_of(message))
        while workload.accepts_more and (message := burst.take()) is not None:
            if (slot := slot_of(message)) is None or workload.admit(message, slot):
                job.message, job.slot = message, slot
                return True
            if self._core.has_deadlines:
                self._post_for(message, AckTimeoutFetcher.pause, burst)
        return False

    def restart_timeout(self, message: Message, window: Window = CLOSED_WINDOW) -> None:
        """Restarts the ack timeout of a message that has waited. The call that paused it may still be in the inbox."""
        if self._core.has_deadlines:
            self._post_for(message, AckTimeoutFetcher.restart, window)

    def _post_for(self, message: Message, method: Callable[..., None], window: Window) -> None:
        self._core.bursts.inbox.add((method, (message._batch.source, message._batch, message._index)), window)

    # --- called in the event loop ---

    def _refill(self, job: Job, refilled: threading.Lock) -> None:
        core, workload = self._core, self._workload
        is_usable = core.failure is None and core.lifetime.over is None and not core.stopped.is_set()
        with self.lock:
            burst = core.bursts.refill() if is_usable and job.burst is not None else None
            has_more = workload.has_unblocked or (core.receive_queue.fetched and workload.accepts_more)
            job.burst = burst if has_more else None
        # The connection's writer goes first, because the loop may not get the GIL back before the burst ends.
        core.bursts.inbox.loop.call_soon(refilled.release)

    def detach(self, job: Job) -> None:
        """Makes the job's current message its last one."""
        with self.lock:
            job.burst = None

    def finish(self, message: Message, error: BaseException | None = None) -> None:
        """Acknowledges or nacks the message, bypassing the consumer's methods, which would raise an earlier failure."""
        if self._core.lifetime.over is None:  # If the consumer is closed, the broker redelivers the message.
            message._finish(error)

    def _finish_and_unblock(self, message: Message, slot: Hashable) -> None:
        self.finish(message)
        if slot is not None:
            with self.lock:
                self._workload.unblock(slot)
            self._on_unblocked()


def slot_of(message: Message) -> TopicSlot | None:
    """Returns the message's topic and slot if it must be handled in order, and None otherwise."""
    batch = message._batch
    if not batch.is_key_ordered:
        return None
    try:
        if batch.keys[message._index] is None:
            return None
    except MagnetarError:
        pass  # A message that cannot be decoded may have a key, so keep it in order.
    return batch.source.topic, batch.slots[message._index]
