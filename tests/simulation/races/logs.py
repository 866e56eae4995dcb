"""Races in a shard's log: new ledgers, takeovers and uploads."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import Any

from simulation import faults
from simulation.bookies import SimulatedBookie
from simulation.bucket import Bucket
from simulation.gates import Gate
from simulation.races.race import (
    APPLICATION,
    BROKEN_S,
    NAME,
    SETTLE_S,
    SMALL,
    TOPIC,
    Race,
    create,
    publish,
    read,
    replaced,
    stream,
)

from magnetar.bookie.group_commit import GroupCommit
from magnetar.client import (
    Client,
)
from magnetar.client._producer.router import Router
from magnetar.managed_log.offloading_task import Offloader
from magnetar.shard.scheduling.scheduler_task import SchedulerTask

SHAPE = replace(SMALL, cursor_ledger_bytes=300, trim_interval_s=1.0)


async def crash_in_cursor_roll(race: Race, client: Client) -> None:
    """The owner dies when a new cursor ledger has its snapshot, but the shard's record still names the old one."""
    world, confirmed = race.world, []

    async def acknowledge(application: Client) -> None:
        async with stream(application) as consumer:
            async for message in consumer:
                await consumer.ack(message)
                confirmed.append(message.payload)
                await asyncio.sleep(0.1)

    await create(client)
    await publish(client, *(b"%d" % number for number in range(50)))
    race.start(acknowledge)
    await race.site.until(lambda: not confirmed)
    owner = await world.moments.next("cursor_ledger", applied=False)
    world.network.cut(owner, world.metadata.process.name)
    await asyncio.sleep(1.0)
    world.kill_client(APPLICATION)
    world.kill(owner)
    async with stream(client) as consumer:
        if (first := (await consumer.receive()).payload) in confirmed:
            race.fail(f"ack undone: {first!r} was delivered after its acknowledgement was confirmed")


async def crash_in_segment_roll(race: Race, client: Client) -> None:
    """The last entry of a full ledger reaches no bookie. The owner gets another message, and dies."""
    add = SimulatedBookie.add

    def losing(bookie: SimulatedBookie, group: Any) -> asyncio.Future[Any]:
        return race.world.loop.create_future() if group.ledger_id == full else add(bookie, group)

    (shard,) = await create(client)
    await publish(client, b"first".ljust(SHAPE.segment_bytes * 7 // 8))
    await race.site.until(lambda: not race.world.boundaries.shard(shard).next_ledger)
    full = race.world.boundaries.shard(shard).segments[-1].ledger_id
    with replaced(SimulatedBookie, "add", losing):
        sending = []
        for payload in (b"last".ljust(SHAPE.segment_bytes // 4), b"next"):
            sending.append(asyncio.create_task(publish(client, payload)))
            await asyncio.sleep(1.0)
        race.world.kill(race.owner(shard))
    await asyncio.gather(*sending)
    race.expect("lost", sorted(await read(client)), [b"first", b"last", b"next"])


async def resend_to_new_owner(race: Race, client: Client) -> None:
    """The owner stores a message and dies. Its response never arrives."""
    await create(client)
    async with race.application() as application, application.producer(TOPIC) as producer:
        await producer.send(b"confirmed")
        race.cut_responses()
        receipt = producer.send_nowait(b"unconfirmed")
        await asyncio.sleep(BROKEN_S)
        await race.site.restart_brokers()
        race.heal()
        await receipt
    race.expect("duplicate", await read(client), [b"confirmed", b"unconfirmed"])


async def crash_after_due_message(race: Race, client: Client) -> None:
    """A broker publishes a scheduled message, and dies before it has recorded that."""
    await create(client)
    published = Gate(SchedulerTask, "_send", after=True)
    async with client.producer(TOPIC) as producer:
        await producer.send(b"due", deliver_after=timedelta(seconds=2))
    await published.reached()
    published.let_others_pass()
    again = Gate(SchedulerTask, "_send", after=True)
    await race.site.restart_brokers()
    await again.reached()
    again.open()
    race.expect("schedule", await read(client), [b"due"])


async def crash_after_upload(race: Race, client: Client) -> None:
    """The owner uploads an object and dies. The next owner builds a longer object with the same name."""
    bucket, payloads = Bucket(race.world, race.fail), [b"%d" % number for number in range(6)]
    race.world.tier_settings = lambda process: replace(bucket.settings(process), part_bytes=2_000)
    await race.site.restart_brokers()
    bucket.store_id = (await client.admin.tier.set("file:///simulated")).store_id
    (shard,) = await create(client, local_retention=0)
    await publish(client, *(payload.ljust(1_000) for payload in payloads))
    uploaded = Gate(Offloader, "_commit")
    await client.admin.tier.offload(TOPIC)
    await uploaded.reached()
    uploaded.let_others_pass()
    race.world.tier_settings = lambda process: replace(bucket.settings(process), part_bytes=1 << 20)
    await race.site.restart_brokers()
    await client.admin.tier.offload(TOPIC, wait=True)
    await race.site.until(lambda: bucket.records[shard].segments)
    race.expect("lost", await read(client), payloads)


async def _replace_owner(race: Race, shard: int) -> None:
    """Ends the owner's session without its knowledge. APPLICATION then reaches only the former owner."""
    world, former = race.world, race.owner(shard)
    (successor,) = set(world.brokers()) - {former}
    world.metadata.faults.behind.add(former)
    world.network.cut(successor, APPLICATION)
    await faults._end_session(world, former)
    await race.site.until(lambda: not world.boundaries.owns(successor, shard))


async def _rejoin(race: Race) -> None:
    await asyncio.sleep(2 * SETTLE_S)
    race.world.metadata.faults.mend()
    race.heal()
    await asyncio.sleep(2 * SETTLE_S)


async def send_to_replaced_owner(race: Race, client: Client) -> None:
    """The former owner gets a message when the new owner has read the ledger's end, and has yet to write it back."""
    add, has_read = SimulatedBookie.add, asyncio.Event()

    async def add_later(bookie: SimulatedBookie, group: Any) -> Any:
        has_read.set()
        await asyncio.sleep(1.0)
        return await add(bookie, group)

    def delaying(bookie: SimulatedBookie, group: Any) -> asyncio.Future[Any]:
        return asyncio.ensure_future((add_later if group.recovery else add)(bookie, group))

    (shard,) = await create(client)
    async with race.application() as application, application.producer(TOPIC) as producer:
        await producer.send(b"before")
        with replaced(SimulatedBookie, "add", delaying):
            await _replace_owner(race, shard)
            await has_read.wait()
        await asyncio.gather(producer.send(b"after"), _rejoin(race))
    race.expect("lost", await read(client), [b"before", b"after"])


async def open_at_replaced_owner(race: Race, client: Client) -> None:
    """A named producer finds a shard's owner, which is replaced before it is asked. `openings.py` has the check."""
    (shard,) = await create(client)
    await publish(client, b"before")
    registered = Gate(Router, "_register", after=True)
    async with race.application() as application:
        opening = asyncio.create_task(application.producer(TOPIC, name=NAME).__aenter__())
        await registered.reached()
        await _replace_owner(race, shard)
        registered.open()
        await _rejoin(race)
        await (await opening).close()


async def fence_during_sync(race: Race, client: Client) -> None:
    """A new owner fences a ledger while an entry of the former owner is being synced. `boundaries.py` has the check."""
    (shard,) = await create(client)
    async with race.application() as application, application.producer(TOPIC) as producer:
        await producer.send(b"before")
        syncing = Gate(GroupCommit, "_make_durable")
        producer.send_nowait(b"during")
        await syncing.reached()
        await _replace_owner(race, shard)
        await asyncio.sleep(1.0)
        syncing.open()
        await _rejoin(race)
    race.expect("lost", await read(client), [b"before", b"during"])


async def recover_from_unreadable_disk(race: Race, client: Client) -> None:
    """A new owner recovers a ledger while the bookie's reads fail."""
    await create(client)
    await publish(client, b"confirmed")
    (disk,) = race.world.disks.values()
    disk.unreadable = 1.0
    await race.site.restart_brokers()
    reading = asyncio.create_task(read(client))
    await asyncio.sleep(SETTLE_S)
    disk.mend()
    race.expect("lost", await reading, [b"confirmed"])


async def replaced_owner_registers(race: Race, client: Client) -> None:
    """The former owner gets a new session, and tries to store it in the shard's record. See `boundaries.py`."""
    (shard,) = await create(client)
    await publish(client, b"before")
    await _replace_owner(race, shard)
    await _rejoin(race)
    race.expect("lost", await read(client), [b"before"])


RACES = (
    crash_in_cursor_roll,
    crash_in_segment_roll,
    resend_to_new_owner,
    crash_after_due_message,
    crash_after_upload,
    send_to_replaced_owner,
    open_at_replaced_owner,
    fence_during_sync,
    recover_from_unreadable_disk,
    replaced_owner_registers,
)
