"""Topics that are all active at once. Nine topics cover each pair of a producer's and a consumer's protocol."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import confluent_kafka
import pulsar
from soak import native
from soak.accounting import Account, key_of
from soak.deployment import TIMEOUT_S
from soak.protocols import kafka_settings
from soak.trial import Trial, payload

from magnetar.client import EARLIEST, connect

SUBSCRIPTION = "many"
ROUND_S = 10.0
"""Each topic gets a message in this time, which is too short for its shard to become idle."""
OPENING_MAX = 16
RETENTION_S = 600.0


async def start(trial: Trial, count: int, retention_s: float) -> None:
    accounts = [trial.account(f"many{number}", SUBSCRIPTION) for number in range(count)]

    async def create(topic: str) -> None:
        await trial.admin.topics.create(topic, partitions=1)
        await trial.admin.topics.policy(topic, retention=retention_s, pulsar_deduplication="on")

    for first in range(0, count, OPENING_MAX):
        await asyncio.gather(*(create(account.name) for account in accounts[first : first + OPENING_MAX]))
    for place, (protocol, (publish, consume)) in enumerate(PROTOCOLS.items()):
        if written := accounts[place::3]:
            trial.sender(f"{protocol} producers of many topics", partial(publish, trial, written))
        if read := {one.name: one for number, one in enumerate(accounts) if number // 3 % 3 == place}:
            trial.receiver(f"{protocol} consumers of many topics", partial(consume, trial, read))


async def _turns(trial: Trial, accounts: Sequence[Account]) -> AsyncIterator[Account]:
    while not trial.ending.is_set():
        began = time.monotonic()
        for done, account in enumerate(accounts, 1):
            yield account
            if (early_s := began + ROUND_S * done / len(accounts) - time.monotonic()) > 0:
                await trial.pause(early_s)
        await asyncio.sleep(0)


def _answered(trial: Trial, account: Account, number: int, error: object, _message: object = None) -> None:
    if error is None:
        account.confirm([number])
    else:
        trial.report("a send to one of many topics failed", f"{account.name}: {error}")


async def _publish_native(trial: Trial, accounts: Sequence[Account]) -> None:
    async with connect(timeout=TIMEOUT_S) as client, AsyncExitStack() as stack, asyncio.TaskGroup() as sends:
        producers = {one: await stack.enter_async_context(client.producer(one.name)) for one in accounts}
        async for account in _turns(trial, accounts):
            sends.create_task(native.send(account, producers[account], 1))


async def _consume_native(trial: Trial, accounts: dict[str, Account]) -> None:
    async def consume(account: Account) -> None:
        async with client.stream_consumer(account.name, subscription=SUBSCRIPTION, start=EARLIEST) as consumer:
            async for message in consumer:
                await native.settle(account, SUBSCRIPTION, consumer, [message])

    async with connect(timeout=TIMEOUT_S) as client, asyncio.TaskGroup() as consumers:
        for account in accounts.values():
            consumers.create_task(consume(account))


async def _publish_kafka(trial: Trial, accounts: Sequence[Account]) -> None:
    producer = confluent_kafka.Producer(kafka_settings(trial) | {"enable.idempotence": True})
    async for account in _turns(trial, accounts):
        [number] = account.send(1)
        answered = partial(_answered, trial, account, number)
        producer.produce(account.name, payload(account, number), key_of(number), on_delivery=answered)
        producer.poll(0)
    assert await asyncio.to_thread(producer.flush, TIMEOUT_S) == 0


async def _consume_kafka(trial: Trial, accounts: dict[str, Account]) -> None:
    settings = {"group.id": SUBSCRIPTION, "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer(kafka_settings(trial) | settings)
    try:
        consumer.subscribe(list(accounts))
        while True:
            await asyncio.sleep(1)
            for message in consumer.consume(1000, 0):
                assert message.error() is None, message.error()
                row, key = json.loads(message.value()), message.key().decode()
                accounts[message.topic()].receive(SUBSCRIPTION, row, key, str(message.offset()))
    finally:
        await asyncio.to_thread(consumer.close)


@asynccontextmanager
async def _pulsar_client(trial: Trial) -> AsyncIterator[pulsar.Client]:
    cluster = trial.cluster
    client = pulsar.Client(
        cluster.pulsar_url.replace("pulsar:", "pulsar+ssl:"), pulsar.AuthenticationToken(cluster.token),
        operation_timeout_seconds=int(TIMEOUT_S), tls_trust_certs_file_path=str(cluster.ca),
        logger=pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(cluster.folder / "logs/pulsar-client.log")),
    )  # fmt: skip
    try:
        yield client
    finally:
        await asyncio.to_thread(client.close)


async def _publish_pulsar(trial: Trial, accounts: Sequence[Account]) -> None:
    loop = asyncio.get_running_loop()

    def answered(account: Account, number: int, result: pulsar.Result, _id: object) -> None:
        loop.call_soon_threadsafe(_answered, trial, account, number, None if result == pulsar.Result.Ok else result)

    async with _pulsar_client(trial) as client:
        create = partial(client.create_producer, send_timeout_millis=int(TIMEOUT_S * 1000))
        producers = {one: await asyncio.to_thread(create, one.name) for one in accounts}
        async for account in _turns(trial, accounts):
            [number] = account.send(1)
            callback = partial(answered, account, number)
            producers[account].send_async(payload(account, number), callback, partition_key=key_of(number))
        for producer in producers.values():
            await asyncio.to_thread(producer.flush)


async def _consume_pulsar(trial: Trial, accounts: dict[str, Account]) -> None:
    async with _pulsar_client(trial) as client:
        consumer = await asyncio.to_thread(
            client.subscribe, list(accounts), SUBSCRIPTION, pulsar.ConsumerType.Failover,
            initial_position=pulsar.InitialPosition.Earliest,
        )  # fmt: skip
        while True:
            try:
                message = consumer.receive(0)
            except pulsar.Timeout:
                await asyncio.sleep(1)
                continue
            account = accounts[message.topic_name().rpartition("/")[2].removesuffix("-partition-0")]
            entry = str(message.message_id().entry_id())
            account.receive(SUBSCRIPTION, json.loads(message.data()), message.partition_key(), entry)
            consumer.acknowledge(message)


PROTOCOLS = {
    "native": (_publish_native, _consume_native),
    "Kafka": (_publish_kafka, _consume_kafka),
    "Pulsar": (_publish_pulsar, _consume_pulsar),
}
