"""Applications that use the Python client on topics that last for the whole run."""

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path

from soak.accounting import Account, key_of
from soak.deployment import REPLICATED, SWITCHED, TIMEOUT_S
from soak.trial import TICK_S, Trial, payload

from magnetar.client import (
    EARLIEST,
    Backoff,
    Client,
    DeadLetter,
    Message,
    OperationRefused,
    Producer,
    QueueConsumer,
    StreamConsumer,
    TransactionAborted,
    TransactionUnknown,
    connect,
)

SHARDS_MAX = 3
TABLE_KEYS = 20
KEY_ORDERED = partial(Client.queue_consumer, key_ordered=True)


def publish(
    trial: Trial, account: Account, *, count: int = 10, stays: bool = False, tick_s: float = TICK_S, **options: object
) -> None:
    async def visit() -> None:
        async with connect(timeout=TIMEOUT_S) as client, client.producer(account.name, **options) as producer:
            async for _ in trial.ticks(stays=stays, tick_s=tick_s):
                await send(account, producer, count)

    trial.sender(f"producer of {account.name}", visit)


async def send(account: Account, producer: Producer, count: int) -> None:
    numbers = account.send(count)
    await producer.send_many([payload(account, n) for n in numbers], [account.key_of(n) for n in numbers])
    account.confirm(numbers)


def consume(
    trial: Trial,
    account: Account,
    subscription: str,
    kind: Callable[..., StreamConsumer | QueueConsumer] = Client.stream_consumer,
    *,
    topic: str = "",
    context: Path | None = None,
    stays: bool = False,
    away_s: float = TICK_S,
) -> None:
    topic = topic or account.name

    async def visit() -> None:
        async with (
            connect(context=context, timeout=TIMEOUT_S) as client,
            kind(client, topic, subscription=subscription, start=EARLIEST) as consumer,
        ):
            for _ in trial.visit(stays=stays):
                await settle(account, subscription, consumer, await consumer.receive_batch(timeout=TICK_S))

    trial.receiver(f"consumer of {topic}/{subscription}", visit, away_s)


async def settle(
    account: Account, subscription: str, consumer: StreamConsumer | QueueConsumer, messages: Sequence[Message]
) -> None:
    rows = [json.loads(message.payload) for message in messages]
    for message, row in zip(messages, rows, strict=True):
        account.receive(subscription, row, message.key, str(message.id))
    for ack in [consumer.ack(message) for message in messages]:
        await ack
    account.acked(subscription, rows)


def reshard(trial: Trial, topic: str, every_s: float) -> None:
    async def cut() -> None:
        found = (await trial.admin.topics.describe(topic)).shards
        shards = [shard.shard for shard in sorted(found, key=lambda shard: shard.slots) if shard.state == "OPEN"]
        try:
            if len(shards) < SHARDS_MAX:
                await trial.admin.topics.split(topic, trial.rng.choice(shards))
            else:
                await trial.admin.topics.merge(topic, shards)
        except OperationRefused as refusal:
            trial.say(f"resharding {topic} was refused: {refusal}")

    trial.sender(f"resharding of {topic}", cut, every_s)


async def steady(trial: Trial) -> None:
    """Clients that never leave. They write enough for the bookies to flush and compact many times."""
    await trial.admin.topics.create("steady")
    await trial.admin.topics.policy("steady", quota_bytes="200MB")
    account = trial.account("steady", "stream", "keyed", size_bytes=8000)
    for subscription, kind in (("stream", Client.stream_consumer), ("keyed", KEY_ORDERED)):
        await trial.admin.subscriptions.create("steady", subscription, start=EARLIEST)
        consume(trial, account, subscription, kind, stays=True)
    publish(trial, account, count=70, stays=True, tick_s=2.5, name="steady")
    reshard(trial, "steady", 50)


async def tiered(trial: Trial) -> None:
    """The consumer stays away until its messages are only in the archive."""
    await trial.admin.topics.create("tiered")
    await trial.admin.topics.policy("tiered", offload_after=0, local_retention=1)
    account = trial.account("tiered", "late", size_bytes=1000)
    consume(trial, account, "late", away_s=120)
    publish(trial, account, compression="zstd")
    reshard(trial, "tiered", 170)


async def large(trial: Trial) -> None:
    """Messages that exceed both the default limit and the default size of a frame."""
    await trial.admin.topics.create("large")
    await trial.admin.topics.policy("large", max_message_bytes="16MiB")
    await trial.admin.subscriptions.create("large", "stream", start=EARLIEST)
    account = trial.account("large", "stream", size_bytes=9 << 20)
    consume(trial, account, "stream")
    publish(trial, account, count=1, tick_s=60)


async def caught_up(client: Client, namespace: str) -> None:
    """A timeout has the last status, which shows whether the link had a backlog or the peer responded too late."""
    seen: list[object] = []
    try:
        await client.admin.geo.wait(namespace, timeout=TIMEOUT_S, on_progress=seen.append)
    except TimeoutError as error:
        raise TimeoutError(f"geo.wait gave up after {len(seen)} responses: {seen[-1:]}") from error


async def replicated(trial: Trial) -> None:
    account = trial.account(f"{REPLICATED}/orders", "east", "west")
    await trial.admin.topics.create(account.name)
    await trial.admin.topics.policy(account.name, retention=120)
    await caught_up(trial.client, REPLICATED)
    consume(trial, account, "east", KEY_ORDERED)
    consume(trial, account, "west", context=trial.cluster.peer_context)
    publish(trial, account, compression="lz4")
    reshard(trial, account.name, 130)


async def switched(trial: Trial) -> None:
    """Messages are published in one cluster, and consumed in the other after a switch."""
    account = trial.account(f"{SWITCHED}/orders", "moving")

    async def switch() -> None:
        async with connect(context=trial.cluster.peer_context, timeout=TIMEOUT_S) as west:
            is_east = (await trial.admin.geo.status(SWITCHED)).role == "primary"
            primary, standby = (trial.client, west) if is_east else (west, trial.client)
            async with primary.producer(account.name) as producer:
                await send(account, producer, 20)
            await caught_up(primary, SWITCHED)
            try:
                change = await primary.admin.geo.switch(SWITCHED, "west" if is_east else "east")
                if any("has not confirmed that it is the primary" in warning for warning in change.warnings):
                    trial.say(f"the switch has warned: {change.warnings}")
                    await caught_up(primary, SWITCHED)
                primary = standby
            except OperationRefused as refusal:
                trial.say(f"the switch was refused: {refusal}")
            async with (
                asyncio.timeout(TIMEOUT_S),
                primary.stream_consumer(account.name, subscription="moving") as consumer,
            ):
                while account.missing(account.sent):
                    await settle(account, "moving", consumer, await consumer.receive_batch())

    await trial.admin.topics.create(account.name)
    await trial.admin.subscriptions.create(account.name, "moving", start=EARLIEST)
    trial.sender("switch", switch, 70)


async def pipelines(trial: Trial) -> None:
    """Each row passes through both pipelines of the deployment."""
    account = trial.account("rows", "results")
    consume(trial, account, "results", topic="results")
    publish(trial, account, tick_s=2 * TICK_S)


async def transactions(trial: Trial) -> None:
    """Transactions move each message to a second topic."""

    async def move() -> None:
        async with (
            connect(timeout=TIMEOUT_S) as client,
            client.stream_consumer("unpaid", subscription="billing", start=EARLIEST) as consumer,
            client.producer("paid") as producer,
        ):
            for _ in trial.visit():
                if messages := await consumer.receive_batch(timeout=TICK_S):
                    with suppress(TransactionAborted, TransactionUnknown):
                        async with client.transaction(timeout=30) as transaction:
                            for message in messages:
                                transaction.ack(message)
                                transaction.send(producer, message.payload, key=message.key)

    await trial.admin.topics.create("paid")
    account = trial.account("unpaid", "paid")
    consume(trial, account, "paid", topic="paid")
    trial.receiver("transactions", move)
    publish(trial, account)
    reshard(trial, "paid", 110)


async def jobs(trial: Trial) -> None:
    """Scheduled messages, of which some are cancelled and some fail until they are dead letters."""
    account = trial.account("jobs", "workers", is_ordered=False)
    worker = partial(
        Client.queue_consumer,
        topic="jobs",
        subscription="workers",
        start=EARLIEST,
        dead_letter=DeadLetter(after=3),
        redelivery=Backoff(0.1),
    )

    async def schedule() -> None:
        async with connect(timeout=TIMEOUT_S) as client, client.producer("jobs") as producer:
            async for _ in trial.ticks():
                [number] = numbers = account.send(1)
                delay_s = trial.rng.uniform(1, 15)
                id = await producer.send(payload(account, number), key=key_of(number), deliver_after=delay_s)
                if number % 5:
                    account.confirm(numbers)
                elif await producer.cancel(id):  # False can also be the response to a repeated request.
                    account.withdraw(numbers)

    async def work() -> None:
        async with connect(timeout=TIMEOUT_S) as client, worker(client) as queue:
            for _ in trial.visit():
                for message in await queue.receive_batch(1, timeout=TICK_S):
                    if json.loads(message.payload)["n"] % 6:
                        await settle(account, "workers", queue, [message])
                    else:
                        await queue.nack(message)

    async with worker(trial.client):  # Creates the dead letter topic.
        await trial.admin.topics.policy("jobs.workers.dead", ttl=300)
    consume(trial, account, "workers", Client.queue_consumer, topic="jobs.workers.dead")
    trial.receiver("worker", work)
    trial.sender("scheduler", schedule)


async def periodic(trial: Trial) -> None:
    """Two instances publish the same periodic message, which must be stored once for each time."""
    ids: dict[datetime, str] = {}

    async def visit() -> None:
        async with (
            connect(timeout=TIMEOUT_S) as client,
            client.stream_consumer("ticks", subscription="clock", start=EARLIEST) as consumer,
            client.periodic("ticks", name="tick", cron="*/20 * * * * *"),
            trial.client.periodic("ticks", name="tick", cron="*/20 * * * * *"),
        ):
            async for _ in trial.ticks():
                message = await consumer.receive(TIMEOUT_S)
                assert ids.setdefault(message.event_time, str(message.id)) == str(message.id), message.event_time
                await consumer.ack(message)

    trial.sender("periodic message", visit)


async def compacted(trial: Trial) -> None:
    """A table view that stays open, and one that is loaded anew, must both have the last value of each key."""

    async def write() -> None:
        async with trial.client.table("table") as view, trial.client.producer("table") as producer:
            expected = view.snapshot()
            while not trial.ending.is_set():
                async for _ in trial.ticks(tick_s=2 * TICK_S):
                    deleted, *keys = map(str, trial.rng.sample(range(TABLE_KEYS), 6))
                    values = {key: trial.rng.randbytes(2000) for key in keys}
                    await producer.send_many(list(values.values()), keys)
                    await producer.delete(deleted)
                    expected |= values
                    expected.pop(deleted, None)
                async with trial.client.table("table") as loaded:
                    assert loaded.snapshot() == expected, "a new table view differs from what was written"
                async with asyncio.timeout(TIMEOUT_S):
                    while view.snapshot() != expected:  # noqa: ASYNC110
                        await asyncio.sleep(1)

    await trial.admin.topics.create("table")
    await trial.admin.topics.policy("table", cleanup="compact", compaction_max_lag=60, tombstone_retention=120)
    trial.sender("table", write)
    reshard(trial, "table", 190)


APPLICATIONS = (steady, tiered, large, replicated, switched, pipelines, transactions, jobs, periodic, compacted)
