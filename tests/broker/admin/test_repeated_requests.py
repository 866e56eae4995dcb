"""Requests of administration that a client sends again because their answers were lost or came too late."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from magnetar.broker.admin.subscriptions import lifecycle
from magnetar.broker.broker import Broker
from magnetar.broker.stats import shard_owners
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.client import EARLIEST, LATEST, Client, MessageId, connect
from magnetar.node.rpc import unavailable
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.seeking import Seeking
from testing.broker_world import PATIENCE_S, TOPIC


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        await producer.send_many([b"0", b"1"])
        yield client


@pytest.fixture
def late_owner(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The owner of a shard applies the first change in time, but confirms it too late. Returns the calls so far."""
    monkeypatch.setattr(shard_owners, "CONFIRM_S", 0.0)
    update_cursor, calls = ShardOwners.update_cursor, list[str]()

    async def late(owners: ShardOwners, topic: str, shard_id: int, subscription: str) -> None:
        calls.append(subscription)
        await update_cursor(owners, topic, shard_id, subscription)
        if len(calls) == 1:
            shard: Any = await owners.find(topic, shard_id)
            assert isinstance(shard, ServedShard)
            await shard.log.ack(subscription, floor=1)
            raise unavailable("no answer")

    monkeypatch.setattr(ShardOwners, "update_cursor", late)
    return calls


async def test_a_seek_that_is_sent_again_returns_no_message_that_was_acknowledged_since(
    client: Client, late_owner: list[str]
) -> None:
    late_owner.append("created")
    await client.admin.subscriptions.create(TOPIC, "s", start=LATEST)
    late_owner.clear()
    await client.admin.subscriptions.seek(TOPIC, "s", EARLIEST)
    assert late_owner == ["s", "s"]
    assert (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages == 1


async def test_a_seek_of_one_shard_that_is_sent_again_returns_no_message_that_was_acknowledged_since(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.admin.subscriptions.create(TOPIC, "s", start=LATEST)
    [shard_id] = [shard.shard for shard in (await client.admin.topics.describe(TOPIC)).shards]
    cursor_at, calls = lifecycle.cursor_at, list[int]()

    def late(shard: ServedShard, floor: int) -> Any:
        calls.append(floor)
        if len(calls) == 1:
            shard.log.ack("s", floor=1)
            raise unavailable("no answer")
        return cursor_at(shard, floor)

    monkeypatch.setattr(lifecycle, "cursor_at", late)
    await client.admin.subscriptions.seek(TOPIC, "s", MessageId(shard_id, 0))
    assert calls == [0, 0]
    assert (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages == 1


async def test_a_seek_of_one_shard_that_has_failed_is_made_when_it_is_sent_again(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.admin.subscriptions.create(TOPIC, "s", start=LATEST)
    [shard_id] = [shard.shard for shard in (await client.admin.topics.describe(TOPIC)).shards]
    move, calls = Seeking.move_cursor, list[int]()

    async def fail_once(seeking: Seeking, name: str, floor: int, *others: Any) -> Any:
        calls.append(floor)
        if len(calls) == 1:
            raise unavailable("the cursor was not moved")
        return await move(seeking, name, floor, *others)

    monkeypatch.setattr(Seeking, "move_cursor", fail_once)
    await client.admin.subscriptions.seek(TOPIC, "s", MessageId(shard_id, 0))
    assert calls == [0, 0]
    assert (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages == 2


async def test_a_subscription_whose_creation_is_sent_again_is_created(client: Client, late_owner: list[str]) -> None:
    await client.admin.subscriptions.create(TOPIC, "s", start=EARLIEST)
    assert late_owner == ["s", "s"]
