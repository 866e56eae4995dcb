"""Implements the functions of `magnetar.client.testing` that wait for messages or deliver them early."""

import asyncio

from magnetar.client._admin.results import SubscriptionDescription
from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._core.names import full_topic
from magnetar.client.admin import Admin
from magnetar.client.client import Client
from magnetar.client.errors import InvalidArgument, SubscriptionNotFound, TopicNotFound
from magnetar.client.message import Message
from magnetar.wire.idempotency import with_idempotency_key
from magnetar.wire.names import DUE_PROPERTY, SCHEDULE_SUBSCRIPTION, schedule_of
from magnetar.wire.original_id import with_original_id

POLL_S = 0.02
SCHEDULED_MAX = 100_000

_Ends = dict[int, int]
"""The end offset of each shard."""


async def until_empty(client: Client, topic: str, subscription: str, scheduled: bool, timeout_s: float) -> None:
    """Waits until two checks in a row find no backlog and the same end offsets. Raises TimeoutError.

    One check is not enough, because it visits the shards one after another. A handler may send a message to a shard
    that has been visited, and then acknowledge its own message in a shard that has not.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + checked_timeout(timeout_s)
    topic = full_topic(topic)
    before: _Ends | None = None
    while True:
        problem, ends = await check(client.admin, topic, subscription, scheduled)
        if not problem and ends == before:
            return
        if (problem or before is not None) and now() >= deadline:
            raise TimeoutError(
                f"the subscription is not empty after {timeout_s:g} s: {problem or 'messages keep arriving'} "
                f"(topic=`{topic}` subscription=`{subscription}`)"
            )
        before = None if problem else ends
        await asyncio.sleep(POLL_S)


async def check(admin: Admin, topic: str, subscription: str, scheduled: bool) -> tuple[str, _Ends]:
    """Returns why the subscription is not empty, or "" if it is, and the end offsets."""
    schedule = await _described(admin, schedule_of(topic), SCHEDULE_SUBSCRIPTION) if scheduled else None
    own = await _described(admin, topic, subscription)
    if own is None:
        return "it does not exist, so check the names and that its consumer is running", {}
    if own.backlog_messages:
        return "; ".join([f"its backlog is {own.backlog_messages}", *own.waiting_for]), {}
    if schedule is not None and schedule.backlog_messages:
        return f"the backlog of scheduled messages is {schedule.backlog_messages}", {}
    both = [own] if schedule is None else [own, schedule]
    if any(one.uncounted_shards for one in both):
        return "the owner of a shard does not respond", {}
    return "", {cursor.shard: cursor.end_offset for one in both for cursor in one.shards}


async def _described(admin: Admin, topic: str, subscription: str) -> SubscriptionDescription | None:
    try:
        return await admin.subscriptions.describe(topic, subscription)
    except TopicNotFound, SubscriptionNotFound:
        return None


async def deliver_scheduled(client: Client, topic: str) -> int:
    """Cancels each scheduled message of the topic and sends it again without a due time. Returns their number."""
    delivered = 0
    async with client.producer(topic, create=False) as producer:
        try:
            peeked = await client.admin.subscriptions.peek(
                schedule_of(producer.topic), SCHEDULE_SUBSCRIPTION, count=SCHEDULED_MAX + 1
            )
        except TopicNotFound:
            return 0
        if len(peeked) > SCHEDULED_MAX:
            raise InvalidArgument(
                f"deliver_scheduled() can deliver at most {SCHEDULED_MAX} scheduled messages (topic=`{topic}`)"
            )
        for message in sorted((one.message for one in peeked), key=_due_us):
            if await producer.cancel(message.id):
                own = {name: value for name, value in message.properties.items() if name != DUE_PROPERTY}
                key = message.key.encode() if isinstance(message.key, str) else message.key
                size_bytes = len(message.payload) + len(key or b"")
                keyed = with_idempotency_key(own, message.idempotency_key)
                properties = with_original_id(keyed, str(message.original_id), producer.topic, size_bytes)
                await producer.send(message.payload, key=key, properties=properties, event_time=message.event_time)
                delivered += 1
    return delivered


def _due_us(message: Message) -> int:
    text = message.properties.get(DUE_PROPERTY, "")
    return int(text) if text.isdecimal() else 0
