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
from collections.abc import Callable, Mapping
from contextvars import Context
from datetime import UTC, datetime, timedelta, tzinfo
from types import TracebackType
from typing import Any, Self

from magnetar.client._core.cron import Cron
from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._core.text_forms import Duration, seconds_of
from magnetar.client._senders.handoff import ThreadHandoff
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError, ProducerFenced
from magnetar.client.producer import Producer
from magnetar.wire.names import PERIODIC_PREFIX

LATE_MAX = timedelta(days=6)
"""How late a message may be published. After seven days, the topic would no longer recognize it as a duplicate."""

CLOCK_CHECKED_S = 1.0
"""The longest sleep. A single long timer would not notice that the clock was set or that the machine was suspended."""

STANDBY_DELAY_S = 5.0
"""How long an instance at the standby waits for the primary's message."""

RETRY_FIRST_S = 0.1
RETRY_S_MAX = 10.0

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
        catch_up: Duration,
    ) -> None:
        """Validates the options. See `Client.periodic`.

        Args:
            new_producer: Returns a producer for the topic, with the given name.
        """
        self.topic = full_topic(topic)
        self.name = checked_name("periodic message", name)
        self._producer_name = checked_name("producer", PERIODIC_PREFIX + name)
        self._cron = Cron(cron, timezone)
        catch_up_s = seconds_of(catch_up)
        if catch_up_s is None or not 0.0 <= catch_up_s <= LATE_MAX.total_seconds():
            raise InvalidArgument(f"catch_up must be a duration from 0 to {LATE_MAX.days} days (catch_up=`{catch_up}`)")
        self._catch_up = timedelta(seconds=catch_up_s)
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
        since = _now() - self._catch_up
        self._lifetime.begin()
        try:
            async with self._new_producer(None) as producer:  # A producer without a name fences no other instance.
                ThreadHandoff(producer).checked(self._payload, self.name, self._properties, None, None)
        except BaseException:
            self._lifetime.end()
            raise
        self._task = asyncio.create_task(self._run(since), name=f"periodic {self.name}", context=Context())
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

    async def _run(self, since: datetime) -> None:
        """Publishes the message for the times after `since`. If several times have passed, only the last one counts."""
        retry_s = RETRY_FIRST_S
        while (following := self._cron.after(since)) is not None:
            now = await _sleep_until(following)
            since = max(since, now - LATE_MAX)
            if (due := self._cron.last_between(since, now)) is None:
                continue
            if await self._publish(due):
                since, retry_s = due, RETRY_FIRST_S
            else:
                # The delay is random, so that the instances do not fence one another again.
                await asyncio.sleep(random.uniform(0.0, retry_s))
                retry_s = min(2 * retry_s, RETRY_S_MAX)

    async def _publish(self, due: datetime) -> bool:
        """Returns whether the message for this time is known to be stored."""
        try:
            async with self._new_producer(self._producer_name) as producer:
                if producer._router.is_at_standby and self._waited_for != due:
                    self._waited_for = due
                    await _wait_for_primary()
                await producer.send(
                    self._payload,
                    key=self.name,
                    properties=self._properties,
                    event_time=due,
                    sequence=int(due.timestamp()),
                )
        except ProducerFenced:
            return False
        except ClientClosed:
            raise asyncio.CancelledError from None  # The client is closing, and has closed the producer first.
        except MagnetarError as error:
            log.warning(
                "a periodic message was not published, and will be tried again: %s (topic=`%s` name=`%s` time=`%s`)",
                error, self.topic, self.name, due.isoformat(),
            )  # fmt: skip
            return False
        return True
