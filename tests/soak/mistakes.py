"""An operator who deletes a subscription and then its topic, and undoes both."""

import asyncio
from contextlib import suppress
from datetime import datetime
from itertools import count

from soak.deployment import TIMEOUT_S
from soak.native import send, settle
from soak.trial import TICK_S, Trial

from magnetar.client import EARLIEST, OperationRefused, RestoredTopic, SubscriptionNotFound, TopicNotFound

SUBSCRIPTION = "billing"
MESSAGES = 20
SETTLED_S = 2.0
"""A restore may lack the acknowledgements of the last second before its time."""


async def mistakes(trial: Trial) -> None:
    """After each undo, the subscription must get its backlog, and nothing that it had acknowledged."""
    account, names = trial.account("mistakes", SUBSCRIPTION), (f"mistake{number}" for number in count())
    topics, subscriptions = trial.admin.topics, trial.admin.subscriptions

    async def publish(topic: str) -> datetime:
        async with trial.client.producer(topic) as producer:
            await send(account, producer, MESSAGES)
        await asyncio.sleep(SETTLED_S)
        return await topics.undo_time(topic)

    async def consume(topic: str) -> None:
        async with (
            asyncio.timeout(TIMEOUT_S),
            trial.client.stream_consumer(topic, subscription=SUBSCRIPTION) as consumer,
        ):
            while max(account.missing(account.sent).get(SUBSCRIPTION, [-1])) >= account.sent - MESSAGES:
                await settle(account, SUBSCRIPTION, consumer, await consumer.receive_batch())

    async def restore(topic: str, at: datetime, subscription: str | None = None) -> RestoredTopic:
        """Repeats a restore that is refused, because a fault may have hit one of its servers."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                try:
                    return await topics.restore(topic, at, subscription=subscription)
                except OperationRefused as refusal:
                    trial.say(f"restoring {topic} was refused: {refusal}")
                    await asyncio.sleep(TICK_S)

    async def run() -> None:
        topic = next(names)
        try:
            await topics.create(topic, shards=2)
            await topics.policy(topic, retention=3600)
            await subscriptions.create(topic, SUBSCRIPTION, start=EARLIEST)
            await publish(topic)
            await consume(topic)

            before = await publish(topic)
            with suppress(SubscriptionNotFound):  # After a fault, the client repeats a deletion that may have happened.
                await subscriptions.delete(topic, SUBSCRIPTION)
            assert (await restore(topic, before, subscription=SUBSCRIPTION)).in_place
            await consume(topic)

            before = await publish(topic)
            with suppress(TopicNotFound):
                await topics.delete(topic)
            restored = await restore(topic, before)
            assert restored.messages == 3 * MESSAGES, restored
            await consume(topic)
        finally:
            with suppress(TopicNotFound):
                await topics.delete(topic)

    trial.sender("undo", run, 40)
