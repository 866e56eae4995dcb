"""Races of splits and merges with each other, with producers and with seeks."""

import asyncio

from simulation.faults import HOUR_US
from simulation.gates import Gate
from simulation.races.race import (
    BROKEN_S,
    HIGH,
    LOW,
    NAME,
    SETTLE_S,
    SMALL,
    TOPIC,
    Race,
    create,
    open_shards,
    publish,
    queue,
    read,
    receive_all,
    received,
    replaced,
    split,
    stream,
)

from magnetar.client import (
    EARLIEST,
    LATEST,
    Batching,
    Client,
    InvalidArgument,
)
from magnetar.placement.resharding.reshard_task import ReshardTask
from magnetar.shard.producers.budget import ByteBudget
from magnetar.shard.subscriptions.seeking import Seeking
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard

SHAPE = SMALL


async def two_splits(race: Race, client: Client) -> None:
    """One split reads the topic's layout before another split, and commits after it."""
    first, second = await create(client, shards=2)
    prepared = Gate(ReshardTask, "_transact")
    splitting = asyncio.create_task(client.admin.topics.split(TOPIC, first))
    await prepared.reached()
    prepared.let_others_pass()
    await client.admin.topics.split(TOPIC, second)
    prepared.open()
    await splitting
    await asyncio.sleep(SETTLE_S)
    if len(shards := await open_shards(client)) != 4:
        race.fail(f"layout: after shards {first} and {second} were split, the open shards are {shards}")


async def split_after_clock_jump(race: Race, client: Client) -> None:
    """The clocks go back between the last message of a parent and the first one of its child."""
    await create(client)
    await publish(client, b"old")
    for name in race.world.brokers():
        race.world.jump_clock(name, -HOUR_US)
    await split(client)
    await publish(client, b"new")
    async with stream(client) as consumer:
        old, new = await consumer.receive(), await consumer.receive()
    if new.publish_time < old.publish_time:
        race.fail(f"time: the publish times of a key go back from {old.publish_time} to {new.publish_time}")


# --- producers ---


async def resend_to_child(race: Race, client: Client) -> None:
    """A shard stores a message of a named producer and is split. Its response never arrives."""
    await create(client)
    async with race.application() as application, application.producer(TOPIC, name=NAME) as producer:
        race.cut_responses()
        receipt = producer.send_nowait(b"unconfirmed", key=LOW)
        await asyncio.sleep(BROKEN_S)
        await split(client)
        race.heal()
        await receipt
    race.expect("duplicate", await read(client), [b"unconfirmed"])


async def resend_across_merge_and_split(race: Race, client: Client) -> None:
    """An application stores only its second message, then only its first one, and then sends both again."""

    async def send(*numbers: int) -> None:
        async with client.producer(TOPIC, name=NAME) as producer:
            for number in numbers:
                await producer.send(b"%d" % number, key=(LOW, HIGH)[number], sequence=number)

    shards = await create(client, shards=2)
    await send(1)
    await client.admin.topics.merge(TOPIC, shards)
    await send(0)
    await split(client)
    await send(0, 1)
    race.expect("duplicate", sorted(await read(client)), [b"0", b"1"])


async def merge_with_batches_in_flight(race: Race, client: Client) -> None:
    """Two shards are merged while messages with alternating sequence numbers are on their way to them."""
    shards, payloads = await create(client, shards=2), [b"0", b"1", b"2", b"3"]
    try:
        async with race.application() as application, application.producer(TOPIC, name=NAME) as producer:
            race.cut_requests()
            for number, payload in enumerate(payloads):
                producer.send_nowait(payload, key=(LOW, HIGH)[number % 2], sequence=number)
            await client.admin.topics.merge(TOPIC, shards)
            race.heal()
    except InvalidArgument as error:
        race.fail(f"lost: a message was sent after a higher sequence number: {error}")
    race.expect("lost", await read(client), payloads)


async def split_twice_with_batches_in_flight(race: Race, client: Client) -> None:
    """Batches miss their shard. Its child takes them one at a time, and is split when it has stored the first one."""
    await create(client)
    payloads, one_each = [b"%d" % number for number in range(6)], Batching(max_messages=1)
    async with race.application() as application, application.producer(TOPIC, name=NAME, batching=one_each) as producer:
        race.cut_requests()
        first, *_ = [producer.send_nowait(payload.ljust(1_000), key=LOW) for payload in payloads]
        with replaced(ByteBudget, "share", lambda *_, **__: 1_500):
            await split(client)
            await asyncio.sleep(SETTLE_S)
            race.heal()
            await first
            race.cut_requests()
            await split(client)
        race.heal()
    race.expect("lost", await read(client), payloads)


# --- subscriptions ---


async def _publish_around_split(client: Client) -> None:
    await publish(client, b"old")
    await split(client)
    await publish(client, b"new")


async def ack_only_in_child(race: Race, client: Client) -> None:
    """A consumer reads a parent and its child, and acknowledges only the last message."""
    await create(client)
    await _publish_around_split(client)
    async with stream(client) as consumer:
        await consumer.receive()
        await consumer.ack(await consumer.receive())
    async with stream(client) as consumer:
        race.expect("ack undone", await received(consumer), [])


async def seek_reaches_child_first(race: Race, client: Client) -> None:
    """A parent applies a seek later than its child: first with unacknowledged messages, and then without."""
    await create(client)
    await _publish_around_split(client)
    async with stream(client) as consumer:
        messages = await receive_all(consumer)
        for acknowledges in (False, True):
            if acknowledges:
                await consumer.ack(messages[-1])
                await asyncio.sleep(SETTLE_S)
            parent = Gate(Seeking, "move_cursor", only=lambda seeking, *_: seeking._shard.is_sealed)
            seeking = asyncio.create_task(client.admin.subscriptions.seek(TOPIC, NAME, EARLIEST))
            await parent.reached()
            race.expect("key order", await received(consumer), [])
            parent.open()
            await seeking
            messages = await receive_all(consumer)
            race.expect("seek", [message.payload for message in messages], [b"old", b"new"])


async def split_before_seek_arrives(race: Race, client: Client) -> None:
    """A seek is stored. Before any shard learns of it, a child is created and its message is acknowledged."""
    world = race.world
    await create(client)
    await split(client)  # From now on, seeks are stored in the subscription's record.
    async with stream(client) as consumer:
        await asyncio.sleep(2 * SETTLE_S)
        gates = [Gate(SubscribedShard, method) for method in ("subscription_changed", "adopt")]
        for name in world.brokers():
            world.metadata.fall_behind(name, world.keyspace.subscriptions_prefix(TOPIC))
        seeking = asyncio.create_task(client.admin.subscriptions.seek(TOPIC, NAME, EARLIEST))
        await gates[0].reached()
        await _publish_around_split(client)
        for _ in range(2):
            await consumer.ack(await consumer.receive())
        world.metadata.faults.mend()
        for gate in gates:
            gate.open()
        await seeking
        await asyncio.sleep(SETTLE_S)
        race.expect("seek", await received(consumer), [b"old", b"new"])


async def subscribe_during_split(race: Race, client: Client) -> None:
    """A subscription is created at LATEST during a split. A child has a message before it has a cursor."""
    await create(client)
    await publish(client, b"old")
    prepared = Gate(ReshardTask, "_prepare", after=True)
    splitting = asyncio.create_task(split(client))
    await prepared.reached()
    await client.admin.subscriptions.create(TOPIC, NAME, type="stream", start=LATEST)
    cursors = Gate(SubscribedShard, "ensure_cursor", only=lambda shard, *_: shard.log.record.parents)
    prepared.open()
    await splitting
    await publish(client, b"new")
    cursors.open()
    async with stream(client) as consumer:
        race.expect("subscribe", await received(consumer), [b"new"])


async def delay_behind_empty_parent(race: Race, client: Client) -> None:
    """A nacked message waits in a shard. The next message of its key is in a grandchild, whose parent is empty."""
    await create(client)
    await publish(client, b"old")
    async with queue(client, key_ordered=True) as consumer:
        await consumer.nack(await consumer.receive(), 5 * SETTLE_S)
        for _ in range(2):
            await split(client)
        await publish(client, b"new")
        race.expect("key order", (await consumer.receive()).payload, b"old")


RACES = (
    two_splits,
    split_after_clock_jump,
    resend_to_child,
    resend_across_merge_and_split,
    merge_with_batches_in_flight,
    split_twice_with_batches_in_flight,
    ack_only_in_child,
    seek_reaches_child_first,
    split_before_seek_arrives,
    subscribe_during_split,
    delay_behind_empty_parent,
)
