"""A broker for Taskiq, the task framework, that keeps its tasks in a topic. Requires the `taskiq` extra.

    from magnetar.integrations.taskiq import MagnetarBroker

    broker = MagnetarBroker("localhost:7650")

    @broker.task
    async def add(x: int, y: int) -> int:
        return x + y

Start the workers with `taskiq worker MODULE:broker`.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from magnetar.client import DeadLetter
from magnetar.client._tooling.consumers import BURST_S, AckTimeoutFetcher
from magnetar.client._tooling.values import Duration
from magnetar.client.client import FROM_ENVIRONMENT, Client, connect
from magnetar.client.consumer import QueueConsumer
from magnetar.client.errors import AlreadyExists, ClientClosed, InvalidArgument, NotAuthorized, RetriableError
from magnetar.client.message import Message
from magnetar.client.producer import Producer

try:
    from taskiq import AckableMessage, AsyncBroker, BrokerMessage, SmartRetryMiddleware
except ImportError as error:
    raise ImportError("MagnetarBroker needs the package taskiq: install magnetar[taskiq]") from error

__all__ = ["MagnetarBroker"]

FAILED_REQUEUES_MAX = 10_000
"""Limit on remembered failures. Those of tasks that were acknowledged before they ran are never looked up."""

DEPLOYMENT_MAX = timedelta(minutes=15)
"""How long an unknown task waits for a worker with newer code, before it becomes a dead letter."""
UNKNOWN_TASK_DELAY_S = 5.0

ONLY_UNKNOWN_TASKS = DeadLetter(after=1000)
"""The default has the highest number of attempts that is allowed."""

RUN_S = BURST_S
"""A task that runs for less than this time is quick, and its acknowledgement may wait as long."""
ACK_GAP_S = 0.001
"""Collected acknowledgements leave when no other has followed for this long, as happens when all tasks wait for one."""

log = logging.getLogger("magnetar.client")


class MagnetarBroker(AsyncBroker):
    """A Taskiq broker whose workers share a queue subscription.

    A task is durable when `kiq` returns, and goes to another worker if its worker is lost before acknowledging it. The
    label `deliver_after` postpones the first run of a task by that many seconds.

    The label `delay` postpones both the first run and the retries of `SmartRetryMiddleware`. In the `@broker.task` of a
    task that the middleware retries, it postpones only the retries.

    A task that the worker does not know or cannot parse waits for a worker with newer code. It becomes a dead letter
    15 minutes after it was published.

    If a middleware raises, the task is delivered again when `ack_timeout` expires or the worker exits. That timeout
    excludes the time in the buffer of `--max-prefetch`, and does not cancel the running attempt. With
    `--ack-type when_received`, a killed worker loses its running tasks.

    During an outage, `kiq` raises `SendTaskError` after the client's timeout. If `context.requeue()` cannot store a
    task, it raises, and the task is delivered again unless it was already acknowledged.

    Args:
        servers: The addresses of the cluster, as for `connect`.
        topic: The topic that holds the tasks.
        subscription: The subscription that the workers share.
        dead_letter: After how many deliveries a task that keeps killing its workers moves to a dead letter topic. If
            None, such a task is delivered 1,000 times.
        ack_timeout: How long a task may run before it is delivered again. None means no limit.
        connection: Further arguments for `connect`, such as `token` and `ca`.
    """

    def __init__(
        self,
        servers: str = FROM_ENVIRONMENT,
        *,
        topic: str = "taskiq",
        subscription: str = "workers",
        dead_letter: DeadLetter | None = None,
        ack_timeout: Duration | None = None,
        **connection: Any,
    ) -> None:
        super().__init__()
        self._connect = partial(connect, servers, **connection)
        self._topic = topic
        self._subscription = subscription
        self._dead_letter = dead_letter or ONLY_UNKNOWN_TASKS
        self._ack_timeout = ack_timeout
        self._open: tuple[Client, Producer] | None = None
        self._acks = _AckCollector()
        self._failed_requeues: dict[str, None] = {}
        """The ids of the tasks that `Context.requeue` could not store. Taskiq acknowledges them regardless."""

    async def startup(self) -> None:
        """Connects to the cluster, and then runs Taskiq's startup handlers, which may already send tasks.

        Raises:
            MagnetarError: The topic could not be opened.
        """
        async with AsyncExitStack() as on_failure:
            if self._open is None:
                client = await on_failure.enter_async_context(self._connect())
                producer = await client.producer(self._topic).__aenter__()
                # The subscription retains the tasks until the first worker starts. If this client has only the
                # permission to produce, the first worker creates the subscription.
                with suppress(AlreadyExists, NotAuthorized):
                    await client.admin.subscriptions.create(self._topic, self._subscription, type="queue")
                self._open = client, producer
                on_failure.callback(setattr, self, "_open", None)
            await super().startup()
            on_failure.pop_all()

    async def shutdown(self) -> None:
        """Runs Taskiq's shutdown handlers, and then disconnects. Unacknowledged tasks go to other workers."""
        try:
            self._acks.flush()
            await asyncio.sleep(0)
            await super().shutdown()
        finally:
            opened, self._open = self._open, None
            if opened is not None:
                await opened[0].close()

    async def kick(self, message: BrokerMessage) -> None:
        """Sends a task and waits until it is durable.

        Raises:
            MagnetarError: Any error that `Producer.send` raises.
        """
        _, producer = self._opened()
        try:
            await producer.send(message.message, deliver_after=self._delay_s(message))
        except BaseException:
            if "X-Taskiq-requeue" in message.labels:
                if len(self._failed_requeues) >= FAILED_REQUEUES_MAX:
                    del self._failed_requeues[next(iter(self._failed_requeues))]
                self._failed_requeues[message.task_id] = None
            raise
        self._failed_requeues.pop(message.task_id, None)

    def _delay_s(self, message: BrokerMessage) -> float | None:
        """Returns how long to postpone this run of a task.

        The label `delay` has two meanings in Taskiq. Brokers use it to postpone a task, and `SmartRetryMiddleware`
        reads it as the pause before a retry. The middleware and `Context.requeue` copy all labels to the next run.
        """
        labels = message.labels
        retrying = next((one for one in self.middlewares if isinstance(one, SmartRetryMiddleware)), None)
        if "_retries" in labels:
            has_waited = retrying is not None and retrying.schedule_source is not None
            return None if has_waited else _seconds(labels, "delay")
        if "deliver_after" in labels and "X-Taskiq-requeue" not in labels:
            return _seconds(labels, "deliver_after")
        delay_s, task = _seconds(labels, "delay"), self.find_task(message.task_name)
        if retrying is None or task is None or delay_s != _seconds(task.labels, "delay"):
            return delay_s
        is_retried = str(labels.get("retry_on_error", retrying.default_retry_label)).lower() in ("true", "1")
        return None if is_retried else delay_s

    async def listen(self) -> AsyncGenerator[AckableMessage]:
        """Yields tasks to a worker. It keeps waiting while the cluster is unavailable."""
        client, _ = self._opened()
        # The consumer stays open until `shutdown`. Taskiq ends this generator before it lets the running tasks finish,
        # and those tasks must still be acknowledged.
        queue = await client.queue_consumer(
            self._topic,
            subscription=self._subscription,
            dead_letter=self._dead_letter,
            ack_timeout=self._ack_timeout,
        ).__aenter__()
        clock = asyncio.get_running_loop().time
        try:
            async for message in queue:
                if (problem := self._why_unknown(message)) is None:
                    yield _task_of(message, partial(self._finish, queue, message, clock()))
                elif datetime.now(UTC) - message.publish_time < DEPLOYMENT_MAX:
                    log.warning("a task waits for a newer worker, because %s", problem)
                    queue.postpone(message, UNKNOWN_TASK_DELAY_S)
                else:
                    log.error("a task becomes a dead letter, because %s", problem)
                    queue.dead_letter(message, problem)
        finally:
            queue.stop()

    def _why_unknown(self, message: Message) -> str | None:
        """Returns why Taskiq would acknowledge the task without running it, or None."""
        try:
            task = self.formatter.loads(message.payload)
            task.parse_labels()
        except Exception as error:  # The formatter and its serializer are the application's.
            return f"this worker cannot parse it (message=`{message.id}` error=`{type(error).__name__}`)"
        if self.find_task(task.task_name) is None:
            return f"this worker does not know it (task=`{task.task_name}`)"
        return None

    async def _finish(self, queue: QueueConsumer, message: Message, received_s: float) -> None:
        """Acknowledges a task, or nacks it if it has failed to requeue itself."""
        is_kept = False
        if self._failed_requeues:
            with suppress(KeyError):
                del self._failed_requeues[self.formatter.loads(message.payload).task_id]
                is_kept = True
        try:
            await (queue.nack(message) if is_kept else self._acks.ack(queue, message, received_s))
        except RetriableError as error:  # Taskiq would only leave the exception in a task that nothing awaits.
            log.warning("a task may run again: %s", error)

    def _opened(self) -> tuple[Client, Producer]:
        if self._open is None:
            raise ClientClosed("this Taskiq broker is not started: call `await broker.startup()` first")
        return self._open


class _AckCollector:
    """Sends the acknowledgements of quick tasks together, after at most RUN_S.

    Taskiq needs several turns of the event loop for each task, so each would otherwise have its own request and write.
    Every call still waits for its confirmation, because with `when_received` Taskiq starts the task afterwards.
    """

    def __init__(self) -> None:
        self._unconfirmed = 0
        self._collected = 0
        self._flushed: asyncio.Event | None = None

    async def ack(self, queue: QueueConsumer, message: Message, received_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        # A redelivered task could become a dead letter if the next one kills the worker again.
        may_wait = self._unconfirmed > 0 and now_s < received_s + RUN_S and not message.redelivery_count
        self._unconfirmed += 1
        try:
            try:
                if may_wait:
                    await self._collect(now_s).wait()
            finally:  # A cancelled call acknowledges its task too.
                confirmation = queue.ack(message)
            await confirmation
        finally:
            self._unconfirmed -= 1

    def flush(self) -> None:
        flushed, self._flushed = self._flushed, None
        if flushed is not None:
            flushed.set()

    def _collect(self, now_s: float) -> asyncio.Event:
        self._collected += 1
        if self._flushed is None:
            self._flushed = asyncio.Event()
            asyncio.get_running_loop().call_later(ACK_GAP_S, self._check, self._collected, now_s + RUN_S)
        return self._flushed

    def _check(self, collected: int, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        if self._collected > collected and loop.time() + ACK_GAP_S < until_s:
            loop.call_later(ACK_GAP_S, self._check, self._collected, until_s)
        else:
            self.flush()


class _TimedTask(AckableMessage):
    """A task whose ack timeout starts when Taskiq reads its data, and not while it waits in Taskiq's prefetch buffer.

    Taskiq has no hook for this: middlewares do not learn which delivery they are called for.
    """

    start: Callable[[], None]

    def __getattribute__(self, name: str) -> Any:
        if name == "data":
            self.start()
        return super().__getattribute__(name)


def _task_of(message: Message, ack: Callable[[], Awaitable[None]]) -> AckableMessage:
    source = message.batch.source
    if not isinstance(source, AckTimeoutFetcher):
        return AckableMessage(data=message.payload, ack=ack)
    source.pause(message.batch, message.index)
    return _TimedTask(data=message.payload, ack=ack, start=partial(source.restart, message.batch, message.index))


def _seconds(labels: Mapping[str, Any], name: str) -> float | None:
    label = labels.get(name)
    try:
        return None if label is None else float(label)
    except TypeError, ValueError:
        raise InvalidArgument(f"the label {name} must be a number of seconds ({name}=`{label}`)") from None
