"""Races between the outcome of a transaction and its participants."""

import asyncio
from contextlib import suppress
from typing import Any

from simulation.gates import Gate
from simulation.races.race import (
    APPLICATION,
    SETTLE_S,
    SMALL,
    TOPIC,
    Race,
    create,
    publish,
    queue,
    read,
    received,
    refuse,
    replaced,
    stream,
)

from magnetar.client import (
    EARLIEST,
    Client,
    TransactionAborted,
)
from magnetar.client._transactions.coordinator import Coordinator
from magnetar.transactions.participants import Participants
from testing.open_transaction import OpenTransaction

SHAPE = SMALL


async def _forget_outcome(client: Client) -> None:
    """Runs the client's next transaction, which replaces the coordinator's record of the previous one."""
    async with client.producer("another") as producer, client.transaction() as transaction:
        transaction.send(producer, b"next")


async def commit_without_participant(race: Race, client: Client) -> None:
    """A shard is unavailable during a commit, and until the client's next transaction has ended."""
    (shard,), settle = await create(client), Participants.settle

    async def settle_others(participants: Participants, participant: Any, *outcome: Any) -> None:
        await (refuse if participant.topic == TOPIC else settle)(participants, participant, *outcome)

    questions = Gate(Participants, "_ask")
    async with client.producer(TOPIC) as producer:
        stored = await OpenTransaction.begin(client, lambda transaction: transaction.send(producer, b"committed"))
        world = race.world
        await race.move(
            shard, next(one for one in world.brokers() if world.address(one) != stored.tx._coordinator._address)
        )
        with replaced(Participants, "settle", settle_others):
            await stored.commit()
            await _forget_outcome(client)
    questions.open()
    await asyncio.sleep(SETTLE_S)
    race.expect("atomicity", await read(client), [b"committed"])


async def ask_after_forgotten_abort(race: Race, client: Client) -> None:
    """An abort names no participants. A shard asks for the outcome when the client's next transaction has ended."""
    await create(client)
    questions = Gate(Participants, "_ask")
    async with client.producer(TOPIC) as producer:
        stored = await OpenTransaction.begin(client, lambda transaction: transaction.send(producer, b"aborted"))
        await stored.tx._coordinator._abort(stored.transaction, ())
        await stored.forget()
    await _forget_outcome(client)
    questions.open()
    await publish(client, b"later")
    async with stream(client) as consumer:
        race.expect("isolation", (await consumer.receive()).payload, b"later")


async def commit_after_redelivery(race: Race, client: Client) -> None:
    """A worker is cut off until another worker has committed the output of its message. It then commits too."""

    async def process(worker: Client, message: Any) -> None:
        async with worker.producer("outputs") as producer, worker.transaction() as transaction:
            transaction.ack(message)
            transaction.send(producer, b"output")

    await create(client)
    await publish(client, b"input")
    async with race.application() as application, queue(application) as first:
        message = await first.receive()
        race.cut_requests()
        async with queue(client) as second:
            await process(client, await second.receive())
        race.heal()
        with suppress(TransactionAborted):
            await process(application, message)
    race.expect("exactly once", await read(client, "outputs"), [b"output"])


async def abandon_transaction(race: Race, client: Client) -> None:
    """A client stores a message in a transaction, and neither commits nor aborts."""
    await create(client)
    async with client.producer(TOPIC) as producer:
        stored = await OpenTransaction.begin(client, lambda transaction: transaction.send(producer, b"open"), 2)
        await stored.forget()
    await publish(client, b"later")
    await asyncio.sleep(3 * SETTLE_S)
    async with stream(client) as consumer:
        race.expect("liveness", await received(consumer), [b"later"])


async def restart_around_abort(race: Race, client: Client) -> None:
    """The owner crashes and then stops cleanly while a transaction is open, and stops again when it is aborted."""
    (shard,) = await create(client)

    async def stop_owner() -> None:
        await race.world.stop(owner := race.owner(shard))
        race.world.start_host(owner)
        await asyncio.sleep(SETTLE_S)

    async with client.producer(TOPIC) as producer:
        stored = await OpenTransaction.begin(client, lambda transaction: transaction.send(producer, b"aborted"), 120)
        for step in (race.site.restart_brokers, stop_owner, stored.abort, stop_owner):
            await step()
            async with client.reader(TOPIC, start=EARLIEST) as reader:
                race.expect("isolation", await received(reader), [])


async def abort_in_stream(race: Race, client: Client) -> None:
    """A worker aborts the transaction of one input while the next input is in its buffer, and commits all others."""
    await create(client)
    await publish(client, b"first", b"second")
    committed = []
    async with stream(client) as consumer:
        first = await consumer.receive()
        await (await OpenTransaction.begin(client, lambda transaction: transaction.ack(first))).abort()
        for _ in range(3):
            for message in await consumer.receive_batch(1, timeout=SETTLE_S):
                async with client.transaction() as transaction:
                    transaction.ack(message)
                committed.append(message.payload)
    race.expect("exactly once", committed, [b"first", b"second"])


async def crash_after_commit(race: Race, client: Client) -> None:
    """A worker dies just before it learns that its transaction is committed."""

    async def work(application: Client) -> None:
        async with stream(application) as consumer, application.transaction() as transaction:
            transaction.ack(await consumer.receive())

    await create(client)
    await publish(client, b"committed", b"next")
    race.start(work)
    await Gate(Coordinator, "commit", after=True).reached()
    race.world.kill_client(APPLICATION)
    async with stream(client) as consumer:
        race.expect("exactly once", (await consumer.receive()).payload, b"next")


RACES = (
    commit_without_participant,
    ask_after_forgotten_abort,
    commit_after_redelivery,
    abandon_transaction,
    restart_around_abort,
    abort_in_stream,
    crash_after_commit,
)
