"""Finds the dead letters that wait for a subscription, and tells which letters of a list were republished."""

from collections.abc import Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import NamedTuple

from magnetar.client import Client, DeadLetter, InvalidArgument, MessageId, SubscriptionNotFound, TopicNotFound
from magnetar.client._tooling.admin import dead_letter_origin, unacknowledged
from magnetar.runtime.bounded import bounded_map
from magnetar.wire.names import REDRIVE

READ_MAX = 1_000
READ_BYTES_MAX = 16 << 20
NAMED_TOPICS_MAX = 10
"""The number of dead letter topics with a chosen name that are searched for the letters of one subscription."""


class Letter(NamedTuple):
    """A dead letter, with the topic and the subscription in which it failed."""

    id: MessageId
    topic: str
    subscription: str
    reason: str


@dataclass(frozen=True, slots=True)
class WaitingLetters:
    """The letters of one dead letter topic that have been neither republished nor skipped.

    Attributes:
        is_counted: Whether `count` includes all shards.
        oldest: The first READ_MAX letters. It is empty if the user may not read messages.
    """

    topic: str
    count: int = 0
    is_counted: bool = True
    oldest: Sequence[Letter] = ()


def default_topic(topic: str, subscription: str) -> str | None:
    """Returns the subscription's dead letter topic if its consumers choose no name, or None if that is too long."""
    with suppress(InvalidArgument):
        return DeadLetter().topic_for(topic, subscription)
    return None


def named_topics(topic: str, subscription: str, dead_topics: Iterable[str]) -> list[str]:
    """Returns the dead letter topics that consumers have named themselves, those with the most similar name first."""
    namespace, _, name = topic.rpartition("/")

    def is_named(other: str) -> bool:
        own = other.rpartition("/")[2]
        return not own.endswith(".dead") or own.count(".") < 2 or own.removesuffix(".dead") in (name, subscription)

    def distance(other: str) -> tuple[bool, bool, bool, int]:
        space, _, own = other.rpartition("/")
        return name not in own, subscription not in own, space != namespace, len(own)

    return sorted(filter(is_named, dead_topics), key=distance)


async def waiting_letters(client: Client, dead_topic: str, *, reads: bool) -> WaitingLetters:
    """Raises MagnetarError."""
    try:
        found = await client.admin.subscriptions.describe(dead_topic, REDRIVE, open_only=True)
        if reads and found.uncounted_shards:
            found = await client.admin.subscriptions.describe(dead_topic, REDRIVE)
    except TopicNotFound, SubscriptionNotFound:
        return WaitingLetters(dead_topic)
    oldest = await _oldest(client, dead_topic) if reads and found.backlog_messages else []
    return WaitingLetters(dead_topic, max(found.backlog_messages, len(oldest)), not found.uncounted_shards, oldest)


async def _oldest(client: Client, dead_topic: str) -> list[Letter]:
    letters, size_bytes = list[Letter](), 0
    async with aclosing(unacknowledged(client, dead_topic, REDRIVE)) as messages:
        async for message in messages:
            letters.append(Letter(message.id, *dead_letter_origin(message.properties)))
            size_bytes += len(message.payload)
            if len(letters) >= READ_MAX or size_bytes >= READ_BYTES_MAX:
                break
    return letters


async def waiting_among(client: Client, dead_topic: str, ids: Sequence[MessageId]) -> dict[MessageId, bool]:
    """Returns whether each letter is still waiting. Raises MagnetarError."""
    subscriptions = client.admin.subscriptions
    cursors = {one.shard: one for one in (await subscriptions.describe(dead_topic, REDRIVE)).shards}

    async def is_waiting(id: MessageId) -> bool:
        cursor = cursors.get(id.shard)
        if cursor is not None and ((id.offset or 0) < cursor.floor or not cursor.acked_above_floor):
            return (id.offset or 0) >= cursor.floor
        places = (await subscriptions.locate(id)).subscriptions
        return any(one.subscription == REDRIVE and one.state != "acknowledged" for one in places)

    return dict(zip(ids, await bounded_map(is_waiting, ids), strict=True))
