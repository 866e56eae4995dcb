"""Publishes one message at each time that matches a cron expression, regardless of how many instances of a program run.

No instance is a leader. At each matching time, every instance opens a producer with the same name, and sends the
message with that time, in seconds since 1970, as its sequence number. The topic stores the first copy and discards the
others as duplicates. Opening the producer fences the producers of the other instances. A fenced instance tries again,
because the instance that fenced it may exit before any copy is stored.

If two clusters accept producers, the instances at the standby go second. The primary's message has arrived by then,
so the standby discards theirs as duplicates too.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from datetime import UTC, datetime, timedelta, tzinfo
from types import TracebackType
from typing import Any, Self

from magnetar.client._core.cron import Cron
from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._senders.handoff import ThreadHandoff
from magnetar.client.errors import ClientClosed, MagnetarError, ProducerFenced
from magnetar.client.message_id import MessageId
from magnetar.client.producer import Producer
from magnetar.wire.names import PERIODIC_PREFIX

LATE_MAX = timedelta(days=6)
"""How late a message may be published. After seven days, the topic would no longer recognize it as a duplicate."""

NEW_NAME_LATE_MAX = timedelta(minutes=1)
"""How late a message may be published if its name or its expression is new."""

CLOCK_CHECKED_S = 1.0
"""The longest sleep. A single long timer would not notice that the clock was set or that the machine was suspended."""

STANDBY_DELAY_S = 5.0
"""How long an instance at the standby waits for the primary's message."""

RETRY_FIRST_S = 0.1
RETRY_S_MAX = 10.0

_SECOND = timedelta(seconds=1)

log = logging.getLogger("magnetar.client")


def _now() -> datetime:
    return datetime.now(UTC)


async def _sleep_until(time: datetime) -> datetime:
    """Waits until the system clock has reached the time, and returns the clock's reading."""
    while True:
        if (now := _now()) >= time:
            return now
        await asyncio.sleep(min((time - now).total_seconds(), CLOCK_CHECKED_S))


async def _wait_for_primary() -> None:
    await asyncio.sleep(STANDBY_DELAY_S)


class Periodic(OnlyAsync):
    """Publishes a message periodically while it is open. Create it with `Client.periodic`; use it with `async with`.

    Each instance sends through the producer `periodic.NAME`, with the time as its sequence number. An instance whose
    clock is ahead therefore publishes early, and the topic discards messages with earlier times. If a clock was far
    ahead, change the name. Instances with different expressions publish at the times of both, and two replicated
    clusters that cannot reach each other can each publish a message.

    A starting instance publishes the most recent missed time of the last 6 days, if the name has been published before.
    With a new name, or an expression that does not match the last published time, it looks back only one minute.

    During an outage, an instance logs a warning and keeps trying for up to 6 days. Each instance writes to the metadata
    store at each matching time, so a metadata outage delays the message. For intervals of a few seconds, run only a few
    instances.

    Daylight saving time neither drops nor repeats a fixed time such as `30 2 * * *`. A skipped time is published right
    after the change, and a repeated one the first time. An expression with six fields, or whose minute or hour starts
    with `*`, skips the missing hour and matches in both repeated hours.

    Attributes:
        topic: The full topic name.
        name: The name that all instances of this periodic message share.
    """

    def __init__(
        self,
        new_producer: Callable[[str | None], Producer[Any]],
        lifetime: Lifetime,
        topic: str,
        payload: Any,
        *,
        name: str,
        cron: str,
        timezone: str | tzinfo,
        properties: Mapping[str, str] | None,
    ) -> None:
        """Validates the options. See `Client.periodic`.

        Args:
            new_producer: Returns a producer for the topic, with the given name.
        """
        self.topic = full_topic(topic)
        self.name = checked_name("periodic message", name)
        self._producer_name = checked_name("producer", PERIODIC_PREFIX + name)
        self._cron = Cron(cron, timezone)
        self._new_producer = new_producer
        self._lifetime = lifetime
        self._payload = payload
        self._properties = properties
        self._waited_for: datetime | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def next_time(self) -> datetime | None:
        """The next time that matches the cron expression, in UTC. None if the expression never matches again."""
        return self._cron.after(_now())

    async def __aenter__(self) -> Self:
        """Checks that the message can be published, and starts to publish it in the background.

        Raises:
            MagnetarError: A producer for the topic cannot be opened, or the message is invalid.
        """
        started = _now()
        self._lifetime.begin()
        try:
            async with self._new_producer(None) as producer:  # A producer without a name fences no other instance.
                ThreadHandoff(producer).checked(self._payload, self.name, self._properties, None, None, routes=False)
        except BaseException:
            self._lifetime.end()
            raise
        self._task = asyncio.create_task(self._run(started), name=f"periodic {self.name}", context=Context())
        self._lifetime.opened()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Stops publishing. A message that is being published may or may not be stored. A second call does nothing."""
        if not self._lifetime.close() or self._task is None:
            return
        try:
            self._task.cancel()
            await asyncio.wait({self._task})
        finally:
            self._lifetime.end()

    async def _run(self, started: datetime) -> None:
        """Publishes the message for each time. If several times have passed, only the last one counts."""
        since, retry_s = started - NEW_NAME_LATE_MAX, RETRY_FIRST_S
        latest = self._cron.last_between(started - LATE_MAX, started)
        if latest is not None and latest <= since:
            while (was_missed := await self._attempt(self._was_missed, latest)) is None:
                retry_s = await _pause(retry_s)
            if was_missed:
                since = latest - _SECOND
        while (following := self._cron.after(since)) is not None:
            now = await _sleep_until(following)
            since = max(since, now - LATE_MAX)
            if (due := self._cron.last_between(since, now)) is None:
                continue
            if await self._publish(due):
                since, retry_s = due, RETRY_FIRST_S
            else:
                retry_s = await _pause(retry_s)

    async def _was_missed(self, due: datetime) -> bool:
        """Returns whether an earlier run of the program has published this name, but not for this time.

        Shards forget a producer after seven days. The record of its name stays, which a monthly message needs. An
        instance that has never published must therefore not open a producer with the name.
        """
        async with self._new_producer(None) as producer:
            if not await producer._router.newest_epoch_of(self._producer_name):
                return False
        async with self._new_producer(self._producer_name) as producer:
            if not (following := producer._router.next_sequence):
                return True
        if following > due.timestamp():
            return False
        # If 6:30 was changed to 7:30, today's message has been published although this expression's time has none.
        last = datetime.fromtimestamp(following - 1, UTC)
        return self._cron.after(last - _SECOND) == last

    async def _publish(self, due: datetime) -> bool:
        """Returns whether the message for this time is known to be stored."""
        return await self._attempt(self._send, due) is not None

    async def _send(self, due: datetime) -> MessageId:
        async with self._new_producer(self._producer_name) as producer:
            if producer._router.is_at_standby and self._waited_for != due:
                self._waited_for = due
                await _wait_for_primary()
            return await producer.send(
                self._payload,
                key=self.name,
                properties=self._properties,
                event_time=due,
                sequence=int(due.timestamp()),
            )

    async def _attempt[T](self, step: Callable[[datetime], Awaitable[T]], due: datetime) -> T | None:
        """Returns the result of a step for this time, or None if the step has to be repeated."""
        try:
            return await step(due)
        except ProducerFenced:
            return None
        except ClientClosed:
            raise asyncio.CancelledError from None  # The client is closing, and has closed the producer first.
        except MagnetarError as error:
            log.warning(
                "a periodic message was not published, and will be tried again: %s (topic=`%s` name=`%s` time=`%s`)",
                error, self.topic, self.name, due.isoformat(),
            )  # fmt: skip
            return None


async def _pause(longest_s: float) -> float:
    """Returns the limit of the next pause. The length is random, so that instances do not fence one another again."""
    await asyncio.sleep(random.uniform(0.0, longest_s))
    return min(2 * longest_s, RETRY_S_MAX)
