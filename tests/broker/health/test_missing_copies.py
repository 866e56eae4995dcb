"""What real brokers and bookies report and do when segments have fewer copies than their policy demands."""

import asyncio
import json
import subprocess
from contextlib import AsyncExitStack

import pytest
from prometheus_client import CollectorRegistry

from magnetar.catalog.placement import read_promises
from magnetar.client import EARLIEST, LATEST, CopyShortfall, DeadLetter, connect
from magnetar.console.data.query_cache import Seen
from magnetar.console.views.cluster import _summary
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.codec import decode_ledger, decode_shard
from magnetar.metadata.model.keyspace import KeyKind
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import LedgerPurpose
from magnetar.metadata.store import Put
from magnetar.repair.audit import NO_OUTSIDER
from magnetar.repair.balancing import balancer_task
from magnetar.roles.bookie import repair_workers
from testing.broker_world import PATIENCE_S, TOPIC, Cluster, eventually
from testing.console_world import repairing
from testing.forked_server import ForkedServer
from testing.kafka_client import GROUP, GroupClient

OTHER = "public/other/orders"
PAYLOADS = [b"%d" % number for number in range(5)]
FAST = 100 << 20


class Growing(Cluster):
    """`client` is connected to the newest broker."""

    def __init__(self, folder, stack):
        super().__init__(folder)
        self._stack = stack

    @property
    def admin(self):
        return self.client.admin

    async def add_bookies(self, total):
        for number in range(len(self.entries), total):
            await self.start_bookie(f"bookie{number}")

    async def add_broker(self, replicas="3/3/2", name="broker0", **settings):
        quorums = dict(zip(("ensemble_size", "write_quorum", "ack_quorum"), map(int, replicas.split("/")), strict=True))
        broker = await self.start_broker(name, trim_interval_s=0.05, **quorums, **settings)
        self.client = await self._stack.enter_async_context(connect(broker.address, timeout=PATIENCE_S))
        return broker

    async def restart(self, replicas="3/3/2"):
        """Closes all ledgers, and starts a broker with this default."""
        while self.brokers:
            await self.brokers.pop().stop()
        return await self.add_broker(replicas)

    async def write(self, topic=TOPIC):
        await self.admin.topics.create(topic, shards=1)
        await self.admin.topics.policy(topic, retention="1d")
        async with self.client.producer(topic) as producer:
            for payload in PAYLOADS:
                await producer.send(payload)

    async def read(self):
        async with self.client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
            return [message.payload async for message in reader]

    async def ledgers(self):
        """Returns the record of each ledger, with its topic."""
        items = [
            (self.keyspace.parse(one.key)[0], one.value) for one in (await self.store.range(self.keyspace.root)).items
        ]
        shards = [decode_shard(value) for kind, value in items if kind is KeyKind.SHARD]
        topics = {shard.shard_id: shard.topic for shard in shards}
        records = [decode_ledger(value) for kind, value in items if kind in (KeyKind.LEDGER, KeyKind.SHARD_LEDGER)]
        return [(topics[record.shard_id], record) for record in records]

    async def has_copies(self, copies):
        return {record.write_quorum for _, record in await self.ledgers()} == {copies}

    async def health(self):
        return await self.admin.cluster.health(fresh=True)

    async def notices(self):
        return [one.text for one in (await self.health()).findings if one.about == "copies"]

    async def run(self, command):
        """Returns the output of a command, which must succeed."""
        words = [*command.split(), "--server", self.brokers[-1].address]
        with ForkedServer(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            text, _ = await asyncio.to_thread(process.communicate, timeout=60)
        assert process.returncode == 0, text
        return " ".join(text.split())


async def until(holds):
    async with asyncio.timeout(PATIENCE_S):
        while not await holds():  # noqa: ASYNC110  # The cluster's own tasks make the change.
            await asyncio.sleep(0.02)


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(balancer_task, "PASS_S", 0.05)
    stack = AsyncExitStack()
    async with Growing(tmp_path, stack) as cluster, stack:
        await raise_level(cluster.store, cluster.keyspace, NEWEST_LEVEL)
        yield cluster


@pytest.fixture
async def single(cluster):
    """One bookie has the only copy of one segment."""
    await cluster.add_bookies(1)
    await cluster.add_broker("1/1/1")
    await cluster.write()
    return cluster


@pytest.fixture
async def grown(single):
    """Two more bookies have joined, and the broker's default is three copies."""
    await single.add_bookies(3)
    await single.restart()
    return single


async def test_health_has_a_field_and_a_notice_but_no_problem(grown):
    [(_, record)], health = await grown.ledgers(), await grown.health()
    assert health.below_policy == CopyShortfall(1, 1, 0, 0, record.length, 2 * record.length)
    assert (health.healthy, health.problems, health.under_replicated_ledgers) == (True, (), 0)
    [notice] = await grown.notices()
    assert notice.startswith("1 ledger with fewer copies than the policy demands, 1 of them with only one copy: ")
    assert notice.endswith(f"(missing_bytes=`{2 * record.length}` topics=`{TOPIC}`)")
    assert _summary(Seen(health), []) == "All shards are available, but the policies demand more copies of 1 segment"


@pytest.mark.slow
async def test_the_commands_report_the_shortfall_and_keep_their_exit_codes(grown):
    assert "ledgers below policy 1" in await grown.run("cluster health --fresh")
    assert "allowed yes notice 1 ledger with fewer copies" in await grown.run("cluster check-rollout")
    rollout = json.loads(await grown.run("cluster check-rollout --output json"))
    assert (rollout["allowed"], rollout["obstacles"], len(rollout["notices"])) == (True, [], 1)
    assert "1 segment has fewer copies than this" in await grown.run("topics policy orders --replicas 2/2/2 --dry-run")
    assert "none will lose a copy" in await grown.run("cluster policy --replicas 1/1/1 --dry-run")


async def test_each_remedy_leads_to_the_next_until_the_copies_exist(single):
    async def remedy():
        [notice] = await single.notices()
        return notice

    await single.restart()
    await single.admin.rebalance.auto(enabled=False)
    assert "start more bookies" in await remedy()
    await single.add_bookies(3)
    await eventually(lambda: len(single._directories[-1].registered()) == 3)
    assert "`magnetar rebalance auto --on`" in await remedy()
    await single.admin.rebalance.auto(enabled=True, delay=0.1)
    assert "automatic balancing adds the copies" in await remedy()
    async with repairing(single):
        await until(lambda: single.has_copies(3))
    assert await single.notices() == []
    assert _summary(Seen(await single.health()), []) == "All data is fully replicated, and all shards are available"


@pytest.mark.slow
async def test_the_command_in_the_notice_adds_the_copies_without_automatic_balancing(grown):
    await grown.admin.rebalance.auto(enabled=False)
    [finding] = [one for one in (await grown.health()).findings if one.about == "copies"]
    async with repairing(grown):
        await grown.run(" ".join(finding.commands[0]).removeprefix("magnetar "))
        await until(lambda: grown.has_copies(3))


async def test_brokers_that_disagree_add_nothing_until_a_policy_decides(grown):
    await grown.add_broker("2/2/2", "broker1")
    disagreement, shortfall = await grown.notices()
    assert disagreement.endswith("(defaults=`2/2/2, 3/3/2`)")
    assert "automatic balancing adds" not in shortfall
    assert not (await grown.admin.rebalance.plan()).moves
    await grown.admin.cluster.policy(replicas="2/2/2")
    assert [move.source for move in (await grown.admin.rebalance.plan()).moves] == ["(new)"]
    [shortfall] = await grown.notices()
    assert shortfall.startswith("1 ledger with fewer copies")


async def test_maintenance_warns_only_for_the_bookie_with_the_only_copy(grown):
    assert (await grown.admin.bookies.maintenance("bookie0", "1h", dry_run=True)).warning.startswith(
        "bookie0 stores 1 ledger with fewer copies than the policy demands, and 1 of them cannot be read"
    )
    assert (await grown.admin.bookies.maintenance("bookie1", "1h")).warning == ""


async def test_a_damaged_topic_record_stops_neither_plans_nor_maintenance(single):
    await single.write(OTHER)
    await single.add_bookies(3)
    await single.restart()
    ledgers = dict(await single.ledgers())
    await single.store.txn([], [Put(single.keyspace.topic(OTHER), b"\xff")])
    assert {move.ledger for move in (await single.admin.rebalance.plan()).moves} == {ledgers[TOPIC].ledger_id}
    assert "stores 1 ledger with fewer copies" in (await single.admin.bookies.maintenance("bookie0", "1h")).warning
    promises = await read_promises(single.store, single.keyspace)
    assert promises.may_need_copy(ledgers[OTHER]), "after a restore, its unlisted copies must be kept"


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize(
    ("scope", "name", "affected"),
    [("topics", [TOPIC], 1), ("namespaces", ["public/default"], 2), ("cluster", [], 3)],
)
async def test_a_policy_command_counts_the_segments_of_its_scope(single, scope, name, affected, dry_run):
    for topic in (f"{TOPIC}2", OTHER, "public/default/own-policy"):
        await single.write(topic)
    await single.admin.topics.policy("own-policy", replicas="1/1/1")
    await single.add_bookies(3)
    await single.restart("1/1/1")
    [size] = {record.length for _, record in await single.ledgers()}
    policy = getattr(single.admin, scope).policy
    short = (await policy(*name, replicas="3/3/2", dry_run=dry_run)).below_policy
    assert short == CopyShortfall(affected, affected, 0, 0, affected * size, 2 * affected * size)
    assert (await single.health()).below_policy.ledgers == (0 if dry_run else affected)
    assert (await policy(*name, unset=["replicas"], dry_run=dry_run)).below_policy.ledgers == 0
    assert (await policy(*name, retention="2d")).below_policy is None


async def test_a_drain_says_that_it_cannot_lower_the_copies(cluster):
    async def is_reported():
        return any("the drain of bookie bookie2 cannot finish" in one for one in (await cluster.health()).notices)

    await cluster.add_bookies(3)
    await cluster.add_broker()
    await cluster.write()
    await cluster.restart("2/2/2")
    order = await cluster.admin.bookies.drain("bookie2", dry_run=True)
    assert "the drain cannot finish, because 1 older segment would need more bookies" in order.warning
    async with repairing(cluster):
        await cluster.admin.bookies.drain("bookie2")
        await until(is_reported)
        [problem] = (await cluster.admin.cluster.repair()).problems
        assert problem.endswith(NO_OUTSIDER)
        assert await cluster.has_copies(3)
    await cluster.admin.bookies.undrain("bookie2")


async def test_the_metric_tells_single_copies_from_several(single):
    await single.add_bookies(3)
    await single.restart("2/2/2")
    await single.write(OTHER)
    await single.write(f"{OTHER}2")
    await single.restart()
    registry, directory = CollectorRegistry(), single._directories[-1]
    workers = repair_workers(single.bookies["bookie1"], directory, single.store, single.keyspace, registry)

    def sample(copies):
        return registry.get_sample_value("magnetar_repair_ledgers_below_policy", {"copies": copies})

    workers.start()
    try:
        await eventually(lambda: sample("one") is not None)
    finally:
        await workers.stop()
    assert (sample("one"), sample("several")) == (1, 2)


async def test_a_striped_segment_is_unavailable_without_one_write_set(cluster):
    await cluster.add_bookies(4)
    await cluster.add_broker("4/2/2")
    await cluster.write()
    await cluster.restart()
    [notice] = await cluster.notices()
    assert ": striped ledgers cannot get more copies, so wait until retention deletes them (" in notice
    [(_, record)] = await cluster.ledgers()
    first, second, third, _ = record.fragments[0].bookies
    for stopped, unavailable in (((first, third), 0), ((first, second), 1)):
        for name in stopped:
            await cluster.bookies.pop(name).stop()
        await eventually(lambda: len(cluster._directories[-1].registered()) == 2)
        assert (await cluster.health()).unavailable_shards == unavailable
        for name in stopped:
            await cluster.start_bookie(name)


async def add_copies(cluster):
    await cluster.admin.rebalance.auto(enabled=True, delay=0.1, throttle=FAST)
    async with repairing(cluster):
        await until(lambda: cluster.has_copies(3))


async def test_a_broker_that_has_read_a_segment_finds_its_added_copies(grown, monkeypatch):
    monkeypatch.setattr(ReadCache, "put_read", lambda *_: None)
    assert await grown.read() == PAYLOADS
    await add_copies(grown)
    await grown.bookies.pop("bookie0").stop()
    grown.reads.clear()
    assert await grown.read() == PAYLOADS
    assert grown.reads


async def test_cursors_and_the_topics_of_other_features_get_their_copies(cluster):
    async def has_dead_letter():
        return any(topic.endswith(".dead") for topic, _ in await cluster.ledgers())

    await cluster.add_bookies(1)
    broker = await cluster.add_broker("1/1/1", kafka_listen="127.0.0.1:0")
    client, dead_letter = cluster.client, DeadLetter(after=1)
    await client.admin.topics.create(TOPIC, partitions=1)
    async with client.producer(TOPIC) as producer:
        await producer.send_many(PAYLOADS)
        await producer.send(b"later", deliver_after=3600)
        async with client.transaction() as transaction:
            transaction.send(producer, b"committed")
    async with client.queue_consumer(TOPIC, subscription="jobs", start=EARLIEST, dead_letter=dead_letter) as queue:
        await queue.ack(await queue.receive())
        queue.nack(await queue.receive(), 0)
        await until(has_dead_letter)
    async with GroupClient(f"127.0.0.1:{broker.protocols[0].port}") as group:
        await group.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
        assert await group.commit(1) == ErrorCode.NONE
    await cluster.add_bookies(3)
    await cluster.admin.cluster.policy(replicas="3/3/2")
    await add_copies(cluster)
    topics = TOPIC, f"{TOPIC}.later", f"{TOPIC}.jobs.dead", "~magnetar/kafka/groups", "~magnetar/transactions/ids"
    expected = {(topic, purpose) for topic in topics for purpose in (LedgerPurpose.DATA, LedgerPurpose.CURSOR)}
    assert {(topic, record.purpose) for topic, record in await cluster.ledgers()} == expected
