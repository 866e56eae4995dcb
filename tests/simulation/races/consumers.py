"""Races in acknowledgements, delays and dead letters."""

import asyncio

from simulation.dead_letters import hasten
from simulation.gates import Gate
from simulation.races.race import (
    APPLICATION,
    NAME,
    SETTLE_S,
    SMALL,
    TOPIC,
    Race,
    create,
    publish,
    queue,
    read,
    received,
    stream,
)

from magnetar.client import (
    EARLIEST,
    Client,
    DeadLetter,
    StreamConsumer,
)
from magnetar.client._fetcher.dead_letter_producer import DeadLetters

SHAPE = SMALL
DEAD = f"{TOPIC}.{NAME}.dead"


async def ack_arrives_after_seek(race: Race, client: Client) -> None:
    """An operator's seek overtakes an acknowledgement."""
    await create(client)
    await publish(client, b"again")
    async with race.application() as application, stream(application) as consumer:
        message = await consumer.receive()
        race.cut_requests()
        consumer.ack(message)
        await asyncio.sleep(SETTLE_S)
        await client.admin.subscriptions.seek(TOPIC, NAME, EARLIEST)
        race.heal()
        await asyncio.sleep(SETTLE_S)
    async with stream(client) as consumer:
        race.expect("seek", await received(consumer), [b"again"])


async def takeover_during_delay(race: Race, client: Client) -> None:
    """The owner dies while a nacked message waits for its redelivery."""
    delay_s = 20.0
    await create(client)
    await publish(client, b"delayed")
    async with queue(client) as consumer:
        due = race.world.loop.time() + delay_s
        await consumer.nack(await consumer.receive(), delay_s)
    await race.site.restart_brokers()
    async with queue(client) as consumer:
        await consumer.receive()
        if (early_s := due - race.world.loop.time()) > 0:
            race.fail(f"delay: a message was redelivered {early_s:.1f} s early")


async def _give_up(client: Client) -> None:
    async with hasten(queue(client, dead_letter=DeadLetter())) as consumer:
        for message in await consumer.receive_batch(1, timeout=3 * SETTLE_S):
            await consumer.dead_letter(message)
            await asyncio.sleep(3 * SETTLE_S)


async def _kill_at(race: Race, gate: Gate) -> None:
    await gate.reached()
    race.world.kill_client(APPLICATION)
    gate.open()


async def crash_around_dead_letter(race: Race, client: Client) -> None:
    """One worker dies just before it stores a dead letter, and another just after. A seek then repeats the failure."""
    await create(client)
    expected = []
    for payload in (b"before", b"after"):
        await publish(client, payload)
        race.start(_give_up)
        await _kill_at(race, Gate(DeadLetters, "_publish", after=payload == b"after"))
        await _give_up(client)
        expected.append(payload)
        race.expect("dead letters", await read(client, DEAD), expected)
    await client.admin.subscriptions.seek(TOPIC, NAME, EARLIEST)
    await _give_up(client)
    race.expect("dead letters", await read(client, DEAD), [*expected, b"before"])


async def crash_in_redrive(race: Race, client: Client) -> None:
    """A redrive publishes a dead letter, and dies before it acknowledges it."""
    await create(client)
    await publish(client, b"failed")
    await _give_up(client)
    race.start(lambda application: application.admin.topics.redrive(DEAD))
    await _kill_at(race, Gate(StreamConsumer, "ack_up_to"))
    await client.admin.topics.redrive(DEAD)
    async with queue(client) as consumer:
        race.expect("redrive", await received(consumer), [b"failed"])


async def expire_while_held(race: Race, client: Client) -> None:
    """A consumer holds a message for longer than the TTL."""
    await create(client, ttl=SETTLE_S)
    async with queue(client) as consumer:
        await publish(client, b"held")
        await consumer.receive()
        await asyncio.sleep(SETTLE_S + 2 * SHAPE.trim_interval_s)
        if not (await client.admin.subscriptions.describe(TOPIC, NAME)).backlog_messages:
            race.fail("expiry: the TTL dropped a message that a consumer holds")


async def nack_lost_with_owner(race: Race, client: Client) -> None:
    """The owner dies before a nack reaches it."""
    await create(client)
    await publish(client, b"failed")
    async with race.application() as application, queue(application) as consumer:
        message = await consumer.receive()
        race.cut_requests()
        consumer.nack(message, 0)
        await race.site.restart_brokers()
        race.heal()
        race.expect("count", (await consumer.receive()).redelivery_count, 1)


RACES = (
    ack_arrives_after_seek,
    takeover_during_delay,
    crash_around_dead_letter,
    crash_in_redrive,
    expire_while_held,
    nack_lost_with_owner,
)
