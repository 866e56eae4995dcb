"""A producer whose requests are delayed at random, on two brokers that keep handing their shards to each other."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest

from magnetar.catalog.internal_topics import KAFKA_GROUPS, TRANSACTION_IDS
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.full_size import sized
from testing.kafka_client import GROUP
from testing.kafka_transactional_producer import RawProducer, stable_offset
from testing.kafka_transactions import values

TRANSACTIONS = sized(25, 500)
ELSEWHERE = (ErrorCode.NOT_COORDINATOR, ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.COORDINATOR_NOT_AVAILABLE)
AGAIN = (
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.CONCURRENT_TRANSACTIONS,
    ErrorCode.NOT_ENOUGH_REPLICAS,
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
)

Request = Callable[[RawProducer], Awaitable[ErrorCode]]


class Network:
    """Sends the producer's requests. As real clients do, the producer leaves a connection on which one gets lost."""

    def __init__(self, brokers, connect, producer: RawProducer, rng: random.Random) -> None:
        self._brokers, self._connect, self._producer, self._rng = brokers, connect, producer, rng
        self._connections: dict[object, object] = {}
        self._delayed: list[Callable[[], Awaitable[ErrorCode]]] = []

    async def send(self, request: Request, *, may_give_up: bool = False) -> bool:
        """Repeats the request until it succeeds. Returns False if the producer gives up on a delayed request."""
        broker = self._rng.choice(self._brokers)
        async with asyncio.timeout(PATIENCE_S):
            while True:
                await self._disturb()
                if broker not in self._connections:
                    self._connections[broker] = await self._connect(broker)
                if self._rng.random() < 0.1:
                    self._delayed.append(partial(request, self._producer.copy(self._connections.pop(broker))))
                    if may_give_up:
                        return False
                    continue
                self._producer.client = self._connections[broker]
                try:
                    code = await request(self._producer)
                except asyncio.IncompleteReadError, ConnectionError:
                    del self._connections[broker]
                    continue
                if code is ErrorCode.NONE:
                    return True
                assert code in (*ELSEWHERE, *AGAIN)
                if code in ELSEWHERE:
                    broker = self._rng.choice(self._brokers)

    async def _disturb(self) -> None:
        if self._delayed and self._rng.random() < 0.15:
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                await self._delayed.pop(self._rng.randrange(len(self._delayed)))()
        if self._rng.random() < 0.02:
            source, target = self._rng.sample(self._brokers, 2)
            if shards := [one for one in source.served if one.topic in (TOPIC, KAFKA_GROUPS, TRANSACTION_IDS)]:
                [to] = [one for one in source.view.brokers() if one.owner.broker_id == target.settings.id]
                await source.placement.hand_off_task.hand_off(self._rng.choice(shards).shard_id, to, "a test")


async def run_transaction(network: Network, version: int, number: int, *, commit: bool) -> bool:
    """Returns whether the transaction was committed. It is aborted if the producer gives up on its offset."""
    for partition in range(2):
        if version == 1:
            await network.send(lambda producer, partition=partition: producer.add(partition))
        await network.send(partial(RawProducer.send, value=str(number), partition=partition))
    if version == 1:
        await network.send(RawProducer.add_group)
    if number % 2:
        commit &= await network.send(partial(RawProducer.send_offset, offset=number), may_give_up=True)
    await network.send(partial(RawProducer.end, commit=commit))
    return commit


@pytest.mark.full_size
@pytest.mark.timeout(sized(120, 3_600))
@pytest.mark.parametrize("version", [1, 2])
async def test_transactions_stay_whole_while_requests_are_delayed_and_shards_move(
    cluster, broker, bootstrap, connected, started, version
):
    producer, rng = await started(version), random.Random(version)
    await producer.client.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
    brokers = [broker, await cluster.start_broker("other", kafka_listen="127.0.0.1:0")]
    await eventually(lambda: all(len(one.view.brokers()) == 2 for one in brokers))
    network, readers = Network(brokers, connected, producer, rng), [await connected(one) for one in brokers]
    committed, offset = [], -1
    for number in range(TRANSACTIONS):
        if await run_transaction(network, version, number, commit=rng.random() < 0.6):
            committed.append(str(number))
            offset = number if number % 2 else offset
        await eventually(lambda: not any(one.transactions.coordinator.busy_count for one in brokers))
        assert await offset_of_group(readers) == offset
    assert await values(bootstrap, "orders") == 2 * committed


async def offset_of_group(readers) -> int:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            for reader in readers:
                if not isinstance(found := await stable_offset(reader), ErrorCode):
                    return found
