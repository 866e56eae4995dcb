"""The checks that run after all faults have ended. `verify` reads all topics and inspects the stored data.

1. Within a bounded time, every call returns, every subscription delivers its unacknowledged messages, and every topic
   can be read.
2. Every message that was confirmed to a producer is stored with the same bytes. Offsets have no gaps.
3. One producer's messages with the same key are stored in the order in which they were sent. The publish times of a key
   never decrease, even across splits and merges.
4. A durably acknowledged message is not redelivered. No message was deleted before all subscriptions acknowledged it.
5. A key-ordered subscription delivered each key's messages in order.
6. The metadata records are consistent. Every entry of a closed ledger is stored on an ack quorum of bookies, and all
   its replicas are identical.
7. The open shards of a topic cover every slot exactly once. If the metadata says that a subscription has finished a
   sealed shard, the subscription has acknowledged all of that shard.
8. Each open shard is assigned to one consumer of a stream, and the consumers' shard counts differ by at most one.
9. A job that always fails is in the dead letter topic once, and once more after a seek.
10. A subscription has lost exactly the messages that its topic's policy drops.
11. Jobs, dead letters and redrives follow the rules in `workers.py`.
12. A topic with added partitions follows the rules in `partitions.py`.
"""

import asyncio
import itertools
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from datetime import datetime

from simulation.beginnings import Beginnings
from simulation.dead_letters import check_dead_letters, lose_twice
from simulation.oracle import Oracle, SubscriptionOracle
from simulation.patterns import check_appeared
from simulation.workload import KEPT, TOPICS, TRIMMED, Workload, check_dense, place_of
from simulation.world import World

from magnetar.client import EARLIEST, LATEST, StreamConsumer
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client.client import Client
from magnetar.client.errors import InvalidArgument
from magnetar.metadata.model.codec import decode_drained, decode_ledger, decode_page, decode_shard, decode_topic
from magnetar.metadata.model.keyspace import KeyKind
from magnetar.metadata.model.records import (
    Drained,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Segment,
    ShardRecord,
    TopicRecord,
)

HEALED_S = 90.0
"""After which everything must have been delivered, faults being over."""
SHARED_S = 20.0
"""After which the shares of consumers must be even, if nothing changes."""
SHARING = 3
"""Consumers."""
HELD_MAX = 1_000
HELD_S = 3.0
"""The first of them has messages for so long: meanwhile brokers ask it for some of its shards."""
DRAINED_S = 3.0
"""Without a delivery: then a subscription has given all it has."""


async def verify(world: World, workload: Workload, beginnings: Beginnings | None) -> None:
    """Everything in the module's list. Ends the run with a Violation if something does not hold."""
    oracle = workload.oracle
    process = world.client_process("verifier")
    started = world.loop.time()
    await _wait_for_replaced_owners(world, workload)
    task = world.spawn(process, _read_everything(world, workload, beginnings), "verify")
    done, _ = await asyncio.wait({task}, timeout=HEALED_S)
    if not done:
        oracle.fail(f"delivery: not everything was delivered within {HEALED_S} s after all faults ended")
    await task
    world.transcript.note("verified in", world.loop.time() - started)
    check_producers(oracle)
    for subscription in oracle.subscriptions.values():
        check_trimming(oracle, subscription)
        if subscription.key_ordered:
            check_key_order(oracle, subscription)
    await check_storage(world, oracle)


async def _wait_for_replaced_owners(world: World, workload: Workload) -> None:
    """A broker whose shard was claimed by another one serves it until it hears of that: then it must stop."""
    shards = [shard for topic in TOPICS for shard in sorted(await workload.shards_of(topic))]
    deadline = world.loop.time() + HEALED_S
    while replaced := [shard for shard in shards if not world.served_alone(shard)]:
        if world.loop.time() > deadline:
            workload.oracle.fail(f"ownership: a replaced owner goes on serving: shards={replaced}")
        await asyncio.sleep(0.1)


async def _read_everything(world: World, workload: Workload, beginnings: Beginnings | None) -> None:
    oracle = workload.oracle
    async with world.client(world.clients["verifier"]) as client:
        ends = {topic: await _read(client, oracle, topic) for topic in TOPICS}
        check_stored(oracle, ends)
        drains = [_drain(client, oracle, each, ends[each.topic]) for each in oracle.subscriptions.values()]
        chores = [] if workload.chores is None else [workload.chores.check(client)]
        await asyncio.gather(*drains, *chores, check_shares(client, oracle, world.boundaries.takeovers))
        if beginnings is not None:
            await beginnings.check(client)
        if workload.jobs is not None:
            await lose_twice(world, workload.jobs)
            await check_dead_letters(client, oracle, workload.jobs)
        if workload.appearing is not None:
            await check_appeared(client, oracle, workload.appearing)
        if workload.expiring is not None:
            await workload.expiring.check(client)
        if workload.partitioned is not None:
            await workload.partitioned.check(client)
        if workload.leadership is not None:
            await workload.leadership.check(client)


async def _read(client: Client, oracle: Oracle, topic: str) -> dict[int, tuple[int, int]]:
    """Reads to the end; returns first offset and end of each shard. Begins again when trimming overtakes it."""
    while True:
        try:
            return await _read_once(client, oracle, topic)
        except InvalidArgument as error:
            if topic != TRIMMED or "messages were trimmed" not in str(error):
                raise


async def _read_once(client: Client, oracle: Oracle, topic: str) -> dict[int, tuple[int, int]]:
    following: dict[int, int] = {}
    first: dict[int, int] = {}
    newest: dict[object, datetime] = {}
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        async for message in reader:
            shard, offset = place_of(message)
            oracle.stands(message.payload, shard, offset, "read at the end")
            check_dense(oracle, following, shard, offset)
            first.setdefault(shard, offset)
            if message.key is not None and message.publish_time < newest.get(message.key, message.publish_time):
                oracle.fail(f"publish time: that of a key fell: key={message.key!r} shard={shard} offset={offset}")
            newest[message.key] = message.publish_time
    return {shard: (first[shard], following[shard]) for shard in following}


async def _drain(
    client: Client, oracle: Oracle, subscription: SubscriptionOracle, ends: dict[int, tuple[int, int]]
) -> None:
    """Receives what the subscription still has, and acknowledges nothing that need not be."""
    missing = {
        (shard, offset)
        for shard, (first, end) in ends.items()
        for offset in range(first, end)
        if subscription.must_come(shard, offset)
    }
    opened_at = oracle.now()
    consumer = (
        client.stream_consumer(subscription.topic, subscription=subscription.name)
        if subscription.ordered
        else client.queue_consumer(
            subscription.topic, subscription=subscription.name, key_ordered=subscription.key_ordered, prefetch=100_000
        )
    )
    async with consumer:
        while True:
            messages = await consumer.receive_batch(10_000, timeout=DRAINED_S)
            for message in messages:
                place = place_of(message)
                if subscription.key_ordered:
                    consumer.ack(message)  # It gets nothing of a new shard before it has finished the old ones.
                oracle.stands(message.payload, *place, f"drained from {subscription.name}")
                subscription.received(*place, opened_at, certain=lambda since: True)
                missing.discard(place)
            if not messages and not missing:
                return


async def check_shares(client: Client, oracle: Oracle, takeovers: Counter[int]) -> None:
    """One consumer has the whole stream, and messages in its hands, when others join: each message has one of them.

    A session can still end after the last fault. The broker that takes over does not know which consumer was active, so
    one that joins at this moment may get the same messages.
    """
    deadline = oracle.now() + SHARED_S
    received: dict[tuple[int, int], int] = {}  # with the takeovers of the shard until then
    async with AsyncExitStack() as stack:
        sharing = [client.stream_consumer(KEPT, subscription="shared", start=EARLIEST) for _ in range(SHARING)]
        first = await stack.enter_async_context(sharing[0])
        held = []
        while some := await first.receive_batch(HELD_MAX, timeout=1.0):
            held += some
            received.update((place, takeovers[place[0]]) for place in map(place_of, some))
        others = [await stack.enter_async_context(consumer) for consumer in sharing[1:]]
        taking = [asyncio.create_task(_take(consumer, oracle, received, takeovers)) for consumer in others]
        await asyncio.sleep(HELD_S)
        for message in held:
            first.ack(message)
        taking.append(asyncio.create_task(_take(first, oracle, received, takeovers)))
        while not _are_even([consumer._core.topic_consumer.open_fetchers for consumer in sharing]):
            if oracle.now() > deadline:
                oracle.fail("shares: the shards of a stream are not spread over its consumers")
            await asyncio.sleep(0.1)
        for task in taking:
            if task.done():
                task.result()
            task.cancel()
        await asyncio.wait(taking)


def _are_even(fetchers: list[list[SubscriptionFetcher]]) -> bool:
    shares = [sum(fetcher.is_active for fetcher in each) for each in fetchers]
    return {sum(shares)} == set(map(len, fetchers)) and max(shares) - min(shares) <= 1


async def _take(
    consumer: StreamConsumer, oracle: Oracle, received: dict[tuple[int, int], int], takeovers: Counter[int]
) -> None:
    """Receives and acknowledges, until it is cancelled."""
    while True:
        for message in await consumer.receive_batch(HELD_MAX, timeout=DRAINED_S):
            place = place_of(message)
            if received.get(place) == takeovers[place[0]]:
                oracle.fail(f"shares: a shard moved before its consumer had finished: {place} came twice")
            received[place] = takeovers[place[0]]
            consumer.ack(message)


def check_stored(oracle: Oracle, ends: dict[str, dict[int, tuple[int, int]]]) -> None:
    """What was confirmed, or seen by anyone, is in the log, unless it was trimmed."""
    shards = {shard: extent for extents in ends.values() for shard, extent in extents.items()}
    for payload, sent in oracle.sent.items():
        if sent.place is None:
            # All but trimmed messages were read by now, also those whose place was never answered.
            if sent.confirmed and sent.topic != TRIMMED:
                oracle.fail(f"lost: a message that was confirmed is nowhere: {payload[:40]!r}")
            continue
        shard, offset = sent.place
        first, end = shards.get(shard, (0, 0))
        if not (first <= offset < end or (sent.topic == TRIMMED and (offset < first or shard not in shards))):
            what = "confirmed" if sent.confirmed else "seen"
            oracle.fail(f"lost: a message that was {what} is not there: {payload[:40]!r} shard={shard} offset={offset}")


def check_producers(oracle: Oracle) -> None:
    """Order: of a key for every producer, of everything keyless for a named one."""
    places: dict[tuple[str, str | None], list[tuple[int, int]]] = defaultdict(list)
    for sent in oracle.sent.values():
        if sent.place is not None and sent.ordered:
            places[sent.producer, sent.key].append((sent.order, sent.place[1]))
    for (producer, key), pairs in places.items():
        pairs.sort()
        for (order, offset), (following, after) in itertools.pairwise(pairs):
            if after <= offset:
                oracle.fail(
                    f"key order: {producer} sent {order} before {following}, stored at {offset} and {after}: key={key}"
                )


def check_trimming(oracle: Oracle, subscription: SubscriptionOracle) -> None:
    """Messages that were trimmed had been acknowledged, or a consumer had tried to."""
    for shard, log in oracle.log.items():
        if oracle.topics[shard] == subscription.topic:
            for offset in log:
                if subscription.must_come(shard, offset) and offset not in subscription.cursor(shard).first:
                    oracle.fail(
                        f"trimmed too early: nobody got offset {offset}: subscription={subscription.name} shard={shard}"
                    )


def check_key_order(oracle: Oracle, subscription: SubscriptionOracle) -> None:
    for shard, cursor in subscription.cursors.items():
        newest: dict[str, int] = {}
        for offset in cursor.first:
            key = oracle.sent[oracle.log[shard][offset]].key
            if key is None:
                continue
            if offset < newest.get(key, -1):
                oracle.fail(f"key order: offset {offset} came after {newest[key]}: key={key} shard={shard}")
            newest[key] = offset


# --- what is stored in the metadata store and on the disks ---


async def check_storage(world: World, oracle: Oracle) -> None:
    """See the module, number 6."""
    keyspace, store = world.keyspace, world.metadata.store
    items = (await store.range(keyspace.root)).items
    shards: dict[int, ShardRecord] = {}
    ledgers: dict[int, LedgerRecord] = {}
    pages: dict[int, list[Segment]] = defaultdict(list)
    index: set[tuple[str, int]] = set()
    topics: list[TopicRecord] = []
    drained: dict[tuple[int, int], Drained] = {}
    for item in items:
        kind, values = keyspace.parse(item.key)
        if kind is KeyKind.SHARD:
            shards[int(values[0])] = decode_shard(item.value)
        elif kind is KeyKind.TOPIC:
            topics.append(decode_topic(item.value))
        elif kind is KeyKind.DRAINED:
            drained[keyspace.parse_drained(item.key)] = decode_drained(item.value)
        elif kind is KeyKind.PAGE:
            pages[int(values[0])] += decode_page(item.value)
        elif kind in (KeyKind.LEDGER, KeyKind.SHARD_LEDGER):
            record = decode_ledger(item.value)
            if record.ledger_id in ledgers:
                oracle.fail(f"metadata: a ledger has two records: ledger={record.ledger_id}")
            ledgers[record.ledger_id] = record
        elif kind is KeyKind.INDEX:
            index.add((str(values[0]), int(values[1])))
    for shard in shards.values():
        _check_chain(oracle, shard, [*pages[shard.shard_id], *shard.segments], ledgers)
    _check_layouts(oracle, topics, shards)
    _check_drained(world, oracle, drained)
    named = {(bookie, ledger.ledger_id) for ledger in ledgers.values() for bookie in ledger.bookies()}
    # Bookies that balance automatically may be copying a ledger. A claim without its task remains an error.
    keys = {item.key for item in items}
    claims = ((one.copy, one.ledger_id) for one in ledgers.values() if one.copy and world.shape.balances)
    named |= {(claim.target, number) for claim, number in claims if keyspace.copy(number, claim.replaces) in keys}
    if named != index:
        oracle.fail(f"metadata: the index of bookies does not fit the records: {sorted(named ^ index)[:5]}")
    for ledger in ledgers.values():
        _check_copies(world, oracle, ledger)


def _check_layouts(oracle: Oracle, topics: list[TopicRecord], shards: dict[int, ShardRecord]) -> None:
    listed = [(shard.shard_id, shard.state) for topic in topics for shard in topic.shards]
    if sorted(listed, key=lambda pair: pair[0]) != [(number, shards[number].state) for number in sorted(shards)]:
        oracle.fail(f"layout: the shards' records do not fit those of their topics: {listed} {sorted(shards)}")


def _check_drained(world: World, oracle: Oracle, drained: dict[tuple[int, int], Drained]) -> None:
    """As far as the shards are served: then their cursors are known."""
    served = [host.running.served for host in world.hosts.values() if host.name in world.brokers() and host.running]
    for (shard_id, subscription_id), record in drained.items():
        for shard in filter(None, (shards.get(shard_id) for shards in served)):
            for cursor in shard.log.cursors.values():
                is_meant = (cursor.subscription_id, cursor.seeks) == (subscription_id, record.seeks)
                end = oracle.lineages.end_of(shard_id)
                if is_meant and not record.except_slots and cursor.floor < end:
                    oracle.fail(f"drained: a cursor is at {cursor.floor} of {end}: shard={shard_id} {record}")


def _check_chain(oracle: Oracle, shard: ShardRecord, segments: list[Segment], ledgers: dict[int, LedgerRecord]) -> None:
    linked = {segment.ledger_id for segment in segments} | {shard.next_ledger, shard.cursor_ledger, shard.next_cursor}
    linked.add(shard.compaction.next_ledger)
    for ledger in ledgers.values():
        if ledger.shard_id == shard.shard_id and ledger.ledger_id not in linked:
            oracle.fail(f"metadata: a ledger is linked nowhere: shard={shard.shard_id} ledger={ledger.ledger_id}")
    for ledger_id in linked - {0}:
        if ledger_id not in ledgers:
            oracle.fail(f"metadata: a linked ledger has no record: shard={shard.shard_id} ledger={ledger_id}")
    for segment, following in itertools.pairwise(segments):
        if ledgers[segment.ledger_id].state is not LedgerState.CLOSED or segment.end_offset != following.first_offset:
            oracle.fail(
                f"metadata: the chain has a gap: shard={shard.shard_id} ledger={segment.ledger_id} "
                f"end={segment.end_offset} next={following.first_offset}"
            )


def _check_copies(world: World, oracle: Oracle, ledger: LedgerRecord) -> None:
    """One byte string for each entry, everywhere; of a closed ledger each on an ack quorum."""
    stored = {name: disk.store.durable_entries(ledger.ledger_id) for name, disk in world.disks.items() if disk.store}
    seen: dict[int, bytes] = {}
    for name, entries in stored.items():
        for entry_id, data in entries.items():
            if seen.setdefault(entry_id, data) != data:
                oracle.fail(f"one entry: two byte strings: ledger={ledger.ledger_id} entry={entry_id} bookie={name}")
    if ledger.state is not LedgerState.CLOSED or ledger.purpose is not LedgerPurpose.DATA:
        return
    for number, fragment in enumerate(ledger.fragments):
        last = ledger.fragments[number + 1].first_entry - 1 if number + 1 < len(ledger.fragments) else ledger.last_entry
        for entry_id in range(fragment.first_entry, last + 1):
            copies = sum(entry_id in stored.get(name, ()) for name in fragment.bookies)
            if copies < ledger.ack_quorum - len(world.lost_disks):
                oracle.fail(
                    f"copies: an entry stands on {copies} of its bookies: ledger={ledger.ledger_id} "
                    f"entry={entry_id} fragment={fragment.bookies} last={ledger.last_entry}"
                )
