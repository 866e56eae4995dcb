"""Creates topics and subscriptions, and counts and purges a subscription's messages, with the caller's permissions."""

from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from magnetar.client import (
    AlreadyExists,
    Client,
    ConsumerBusy,
    InvalidArgument,
    SubscriptionNotFound,
    SubscriptionSummary,
    TopicNotFound,
)
from magnetar.client._tooling.admin import PolicyValues, create_on_first_use
from magnetar.client.errors import ClusterUnavailable
from magnetar.client.positions import EARLIEST, LATEST, UNFINISHED
from magnetar.gateway.core.callers import Callers
from magnetar.gateway.core.errors import shown
from magnetar.gateway.core.receipts import Subscription
from magnetar.gateway.settings import KEPT_S_MAX
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION, is_name, schedule_of

_STARTS = {"unfinished": UNFINISHED, "earliest": EARLIEST, "latest": LATEST}
_AFTER_ALL_MESSAGES = datetime(2200, 1, 1, tzinfo=UTC)


class Counts(NamedTuple):
    """Numbers of messages: those that a subscription has not acknowledged, and those of its topic that are not due."""

    backlog: int
    scheduled: int


class Purged(NamedTuple):
    """Like `Counts`, for removed messages. `running` is the part of `backlog` that workers had, or None if unknown."""

    backlog: int
    scheduled: int
    running: int | None


class Management:
    """Every operation can be repeated."""

    def __init__(self, callers: Callers) -> None:
        self._callers = callers

    async def create_topic(self, token: str, topic: str, ttl_s: float | None, retention_s: float | None) -> None:
        """Creates a topic unless it exists, and sets those of the two settings that the topic does not have itself.

        An existing topic gets the settings too, because a publish or an interrupted request may have created it.
        """
        for name, seconds in ("ttl", ttl_s), ("retention", retention_s):
            if seconds is not None and not 1 <= seconds <= KEPT_S_MAX:
                raise InvalidArgument(f"`{name}` must be 1 to {KEPT_S_MAX} seconds ({name}=`{seconds}`)")
        async with self._callers.client(token) as client:
            await create_on_first_use(client, topic)
            if ttl_s is None and retention_s is None:
                return
            sources = (await client.admin.topics.policy(topic)).sources
            values = PolicyValues(
                ttl=None if sources["ttl"] == "topic" else ttl_s,
                retention=None if sources["retention"] == "topic" else retention_s,
            )
            if any(values.values()):
                # A topic without subscriptions is read by following it, as Celery's broadcasts are.
                is_subscribed = bool((await client.admin.topics.describe(topic, open_only=True)).subscriptions)
                await client.admin.topics.policy(topic, allow_drop=not is_subscribed, **values)

    async def create_subscription(self, subscription: Subscription, start: str) -> None:
        """Creates a queue and its topic unless they exist. If they do, any permission on the topic is enough."""
        if start not in _STARTS:
            raise InvalidArgument(f"the start must be unfinished, earliest or latest (start=`{shown(start)}`)")
        token, topic, name = subscription
        async with self._callers.client(token) as client:
            if (found := await _summary(client, topic, name, open_only=True)) is None:
                await create_on_first_use(client, topic)
                with suppress(AlreadyExists):
                    await client.admin.subscriptions.create(topic, name, type="queue", start=_STARTS[start])
            elif found.type not in (None, "queue"):
                raise ConsumerBusy(f"the subscription is not a queue: use another name (subscription=`{name}`)")

    async def counts(self, subscription: Subscription) -> Counts:
        token, topic, name = subscription
        async with self._callers.client(token) as client:
            found = await _summary(client, topic, name)
            if found is None:
                raise SubscriptionNotFound(f"the subscription does not exist (topic=`{topic}` subscription=`{name}`)")
            schedule = await _summary(client, schedule_of(topic), SCHEDULE_SUBSCRIPTION) if _schedules(topic) else None
            if schedule is not None and not (found.backlog_messages or schedule.backlog_messages):
                # A message that became due between the two counts is in neither, and the queue would seem to be empty.
                found = await _summary(client, topic, name) or found
        if found.uncounted_shards or (schedule and schedule.uncounted_shards):
            raise ClusterUnavailable("the owner of a shard does not respond, so its messages are unknown: try again")
        return Counts(found.backlog_messages, schedule.backlog_messages if schedule else 0)

    async def purge(self, subscription: Subscription, *, with_scheduled: bool) -> Purged:
        """Acknowledges all messages of a subscription, and returns how many there were."""
        token, topic, name = subscription
        scheduled = 0
        async with self._callers.client(token) as client:
            skip = client.admin.subscriptions.skip
            # The schedule comes first. Otherwise a message that becomes due in between would stay.
            if with_scheduled and _schedules(topic):
                await skip(topic, name, count=1, dry_run=True)  # A mistyped subscription must not cancel anything.
                with suppress(TopicNotFound, SubscriptionNotFound):
                    scheduled = await skip(schedule_of(topic), SCHEDULE_SUBSCRIPTION, until=_AFTER_ALL_MESSAGES)
            skipped = await skip(topic, name, until=_AFTER_ALL_MESSAGES)
            return Purged(int(skipped), int(scheduled), skipped.running)


async def _summary(client: Client, topic: str, name: str, *, open_only: bool = False) -> SubscriptionSummary | None:
    try:
        summaries = await client.admin.subscriptions.list(topic, open_only=open_only)
    except TopicNotFound:
        return None
    return next((one for one in summaries if one.subscription == name), None)


def _schedules(topic: str) -> bool:
    """Returns whether the topic's name is short enough for the topic to have scheduled messages."""
    return is_name(schedule_of(topic).rpartition("/")[2])
