"""Topics, tokens and client processes that come and go. They must leave nothing behind."""

import asyncio
import shutil
import time
from contextlib import AsyncExitStack, suppress
from itertools import count

from cluster.load import Load
from cluster.workload import QUEUE, STREAM
from pydantic import BaseModel
from soak.deployment import TIMEOUT_S, TOKEN_LIFE
from soak.trial import Trial

from magnetar.client import EARLIEST, TopicNotFound, connect

LOAD_S = 20.0
GRANT_S = 5.0
"""The time that the other brokers get to learn of a grant."""


class Order(BaseModel):
    round: int
    number: int


async def loads(trial: Trial) -> None:
    """The cluster tests' own clients and checker, on a topic with a new name each time."""
    names = (f"load{number}" for number in count())

    async def run() -> None:
        topic = next(names)
        load = Load(
            trial.cluster,
            trial.cluster.folder / topic,
            topic,
            shards=2,
            groups=(100, 100),
            per_s=100,
            consumers={STREAM: 2, QUEUE: 2},
        )
        always = {"time": time.monotonic(), "until": float("inf"), "redelivers": True}
        load.events.append({"event": "fault", "what": "any", **always})
        try:
            await asyncio.to_thread(load.start)
            await trial.pause(LOAD_S)
            verdict = await asyncio.to_thread(load.finish)
        finally:
            load.close()
            await _delete(trial, topic)
        assert not verdict.problems, f"{topic}: {verdict.problems}"
        shutil.rmtree(load.folder)

    trial.sender("load", run, 100)


async def tenants(trial: Trial) -> None:
    """A new principal recreates a topic, and uses a schema, an exclusive producer, a pattern and a seek."""
    rounds, access = count(), trial.admin.access

    async def run() -> None:
        round = next(rounds)
        topic, name = f"guests/app/orders{round % 2}", f"guest{round}"
        orders = [Order(round=round, number=number) for number in range(20)]
        async with AsyncExitStack() as stack:
            token = await access.tokens.create(name, expires=TOKEN_LIFE)
            stack.push_async_callback(access.tokens.revoke, token.id)
            await access.grant(f"token:{name}", "guests/app/*", "admin")
            stack.push_async_callback(access.revoke, f"token:{name}")
            stack.push_async_callback(_delete, trial, topic)
            await asyncio.sleep(GRANT_S)
            client = await stack.enter_async_context(connect(token=token.secret, timeout=TIMEOUT_S))
            async with client.producer(topic, name=name, access="exclusive", schema=Order) as producer:
                await producer.send_many(orders)
            async with client.stream_consumer(
                "guests/app/*", subscription=name, start=EARLIEST, schema=Order
            ) as reader:
                for _ in range(2):
                    received = {}
                    while len(received) < len(orders):
                        message = await reader.receive(TIMEOUT_S)
                        received[message.id] = message.value
                    assert list(received.values()) == orders, received
                    await reader.seek(EARLIEST)

    trial.sender("tenant", run, 20)


async def _delete(trial: Trial, topic: str) -> None:
    with suppress(TopicNotFound):
        await trial.admin.topics.delete(topic)


APPLICATIONS = (loads, tenants)
