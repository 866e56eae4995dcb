"""A stream and a queue are paused again and again, while faults and resharding move the shards of their topic."""

import asyncio
import time
from itertools import cycle, product

from soak import native
from soak.deployment import TIMEOUT_S
from soak.trial import Trial

from magnetar.client import EARLIEST, Client

TOPIC = "paused"
KINDS = {"stream": Client.stream_consumer, "keyed": native.KEY_ORDERED}
WATCHED_S = 20.0
"""How long the messages of a round must stay undelivered."""
TIMED_S = 30.0
MESSAGES = 14


async def pauses(trial: Trial) -> None:
    """Messages that are published during a pause must arrive after it, and not before."""
    account, subscriptions = trial.account(TOPIC, *KINDS), trial.admin.subscriptions
    rounds = cycle(product((None, TIMED_S), KINDS))

    async def pause() -> None:
        duration_s, name = next(rounds)
        began = time.monotonic()
        try:
            await subscriptions.pause(TOPIC, name, duration=duration_s)
            async with trial.client.producer(TOPIC) as producer:
                await native.send(account, producer, MESSAGES)
            await trial.pause(WATCHED_S)
            waiting = account.missing(account.sent).get(name, ())
            early = {*range(account.sent - MESSAGES, account.sent)}.difference(waiting)
            if duration_s is None or time.monotonic() - began < duration_s:  # A fault can delay the round.
                assert not early, f"{name} received the messages {sorted(early)} while it was paused"
        finally:
            if duration_s is None:
                await subscriptions.resume(TOPIC, name)
        async with asyncio.timeout(TIMED_S + TIMEOUT_S):
            while account.missing(account.sent):  # noqa: ASYNC110
                await asyncio.sleep(1)

    await trial.admin.topics.create(TOPIC)
    for name, kind in KINDS.items():
        await subscriptions.create(TOPIC, name, start=EARLIEST)
        native.consume(trial, account, name, kind)
    trial.sender("pauses", pause)
    native.reshard(trial, TOPIC, 150)
