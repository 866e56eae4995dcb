"""Policies choose the quorums of a topic's ledgers, and strict placement protects them against the loss of a rack."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie.storage.cookies import BookieStartError
from magnetar.client import EARLIEST, LATEST, Client
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, LedgerState
from testing.broker_world import PATIENCE_S, TOPIC, Cluster, eventually


class Racks(Cluster):
    """A cluster in which the first letter of a bookie's name is its rack."""

    async def join(self, name: str) -> None:
        await self.start_bookie(name, {"rack": name[0]})
        await self.until(self._is_seen)

    async def leave(self, name: str) -> None:
        await self.bookies.pop(name).stop()
        await self.until(self._is_seen)

    async def _is_seen(self) -> bool:
        return all({one.bookie_id for one in each.registered()} == set(self.bookies) for each in self._directories)

    async def until(self, holds: Callable[[], Awaitable[bool]]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not await holds():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def ledgers(self, state: LedgerState = LedgerState.OPEN) -> list[LedgerRecord]:
        found = await ClusterRecords(self.store, self.keyspace).ledgers(0, 1000)
        return [ledger for ledger, _ in found if ledger.state is state]

    async def until_open(self, holds: Callable[[LedgerRecord], bool]) -> None:
        """Waits until the condition holds for every open ledger."""

        async def of_all() -> bool:
            return all(map(holds, await self.ledgers()))

        await self.until(of_all)


@asynccontextmanager
async def started(folder: Path, bookies: str, **settings: Any) -> AsyncIterator[tuple[Racks, Client]]:
    async with Racks(folder) as cluster:
        for name in bookies.split():
            await cluster.join(name)
        broker = await cluster.start_broker(**{"trim_interval_s": 0.02, **settings})
        async with Client(broker.address, timeout=PATIENCE_S) as client:
            await client.admin.topics.create(TOPIC)
            await client.admin.topics.policy(TOPIC, retention=3600)
            yield cluster, client


def racks(ledger: LedgerRecord) -> str:
    return "".join(sorted(name[:1] for name in ledger.fragments[-1].bookies))


async def send_and_acknowledge(client: Client, payload: bytes = b"x") -> None:
    """Writes to both the message ledger and the cursor ledger."""
    async with client.queue_consumer(TOPIC, subscription="s") as consumer, client.producer(TOPIC) as producer:
        await producer.send(payload)
        message = await consumer.receive()
        assert message.payload == payload
        await consumer.ack(message)


async def read_all(client: Client) -> list[bytes]:
    async with client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
        return [message.payload async for message in reader]


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "restarts"), [("a", False), ("a", True), ("c", True)])
async def test_a_strict_topic_survives_the_loss_of_all_disks_of_a_rack(
    tmp_path: Path, lost: str, restarts: bool
) -> None:
    async with started(tmp_path, "a1 a2 b1 c1") as (cluster, client):
        await client.admin.topics.policy(TOPIC, racks="strict")
        sent: list[bytes] = []

        async def send(client: Client) -> None:
            sent.append(b"%d" % len(sent))
            await send_and_acknowledge(client, sent[-1])

        await send(client)
        for name in list(cluster.bookies) if restarts else ():
            await cluster.leave(name)
            await send(client)
            await cluster.join(name)
            await send(client)
        cluster.cut.add("b1")  # The last message reaches only an ack quorum.
        await send(client)
        [broker] = cluster.brokers
        await cluster.kill(broker)
        for name in [name for name in cluster.bookies if name[0] == lost]:
            await cluster.leave(name)
            del cluster.entries[name]
        cluster.cut.clear()
        await cluster.end_session(broker)
        async with Client((await cluster.start_broker("broker1")).address, timeout=PATIENCE_S) as again:
            await send(again)  # The consumer would receive an older message if an acknowledgement had been lost.
            assert await read_all(again) == sent
            problems = (await again.admin.cluster.health()).problems
            assert any(f"topic {TOPIC} need 3 writable bookies in named racks" in problem for problem in problems)


async def test_one_rack_alone_confirms_nothing_of_a_strict_topic(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 a2 a3 b1 b2") as (cluster, client):
        await client.admin.topics.policy(TOPIC, replicas="4/4/3", racks="strict")
        async with client.producer(TOPIC) as producer:
            await producer.send(b"1")
            await cluster.leave("b1")
            await cluster.leave("b2")
            sending = asyncio.ensure_future(producer.send(b"2"))
            await asyncio.wait({sending}, timeout=0.2)
            assert not sending.done()
            await cluster.join("c1")
            await sending
        assert [racks(ledger) for ledger in await cluster.ledgers()] == ["aabc"]


@pytest.mark.parametrize(("replicas", "can_raise"), [("3/2/2", False), ("4/3/2", True)])
async def test_health_advises_a_higher_ack_quorum_only_if_the_write_quorum_allows_it(tmp_path, replicas, can_raise):
    async with started(tmp_path, "a1 a2 b1 b2") as (_, client):
        await client.admin.cluster.policy(replicas=replicas)
        [notice] = (await client.admin.cluster.health()).notices
        assert "or lower the ensemble size to the write quorum" in notice
        assert ("raise the ack quorum" in notice) == can_raise


async def test_a_new_policy_ends_the_open_ledgers_and_leaves_closed_ones_as_they_are(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 a2 b1 b2") as (cluster, client):
        await send_and_acknowledge(client)
        assert (await client.admin.topics.policy(TOPIC)).replicas == "3/3/2"
        [notice] = (await client.admin.cluster.health()).notices
        assert notice.startswith("one rack alone can confirm messages of the cluster")
        await client.admin.cluster.policy(replicas="4/4/3")
        await client.admin.namespaces.policy("public/default", racks="strict")
        await cluster.until_open(lambda ledger: ledger.rack_members_max == 2)
        await send_and_acknowledge(client)
        found = {(ledger.purpose, ledger.ack_quorum, racks(ledger)) for ledger in await cluster.ledgers()}
        assert found == {(LedgerPurpose.DATA, 3, "aabb"), (LedgerPurpose.CURSOR, 3, "aabb")}
        assert [ledger.ack_quorum for ledger in await cluster.ledgers(LedgerState.CLOSED)] == [2]
        findings = (await client.admin.cluster.health()).findings
        [shortfall] = [one.text for one in findings if one.about == "copies"]
        assert shortfall.startswith("1 ledger with fewer copies than the policy demands")
        [notice] = [one.text for one in findings if one.about != "copies"]
        assert "one rack may hold an ack quorum of 1 older ledger" in notice
        policy = await client.admin.topics.policy(TOPIC)
        assert (policy.sources["replicas"], policy.sources["racks"]) == ("cluster", "namespace")


async def test_the_ledgers_of_an_open_shard_a_split_and_a_hand_off_follow_the_policy_at_once(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 b1 c1", trim_interval_s=3600) as (cluster, client):

        async def limits() -> list[int]:
            return [one.rack_members_max for one in await cluster.ledgers() if one.purpose is LedgerPurpose.DATA]

        [broker] = cluster.brokers
        shard = await broker.served.open((await broker.topics.get(TOPIC)).shards[0].shard_id)
        await client.admin.topics.policy(TOPIC, racks="strict")
        await send_and_acknowledge(client)
        assert await limits() == [1]
        await cluster.start_broker("broker1", trim_interval_s=3600)

        async def has_peer() -> bool:
            return len(broker.view.brokers()) == 2

        await cluster.until(has_peer)
        [peer] = [one for one in broker.view.brokers() if one.address != broker.address]
        await broker.placement.hand_off_task.hand_off(shard.shard_id, peer, "test")
        assert await limits() == [1]
        await client.admin.topics.split(TOPIC)
        assert await limits() == [1, 1]


async def test_strict_placement_raises_the_quorums_that_a_topic_set_earlier(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 b1 c1") as (cluster, client):
        await client.admin.topics.policy(TOPIC, replicas="3/1/1")
        await client.admin.cluster.policy(racks="strict")
        assert (await client.admin.topics.policy(TOPIC)).replicas == "2/2/2"
        await send_and_acknowledge(client)
        await cluster.until_open(lambda ledger: (ledger.ack_quorum, len(set(racks(ledger)))) == (2, 2))


async def test_open_ledgers_return_to_a_rack_whose_only_bookie_restarted(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 a2 b1 c1") as (cluster, client):
        await send_and_acknowledge(client)
        await cluster.leave("c1")
        await cluster.until_open(lambda ledger: racks(ledger) == "aab")
        await cluster.join("c1")
        [notice] = (await client.admin.cluster.health()).notices
        assert notice.startswith("2 open ledgers in fewer racks than possible")
        [shard] = cluster.brokers[0].served
        shard.log._shard.settings = replace(shard.log._shard.settings, lacking_rack_s=0.05)
        await cluster.until_open(lambda ledger: racks(ledger) == "abc")
        await send_and_acknowledge(client)
        assert {racks(ledger) for ledger in await cluster.ledgers()} == {"abc"}


async def test_a_second_host_gets_the_messages_that_it_missed_during_a_restart(tmp_path: Path) -> None:
    async with Racks(tmp_path) as cluster:
        for name in ("a1", "a2", "b1"):
            await cluster.start_bookie(name, {"node": name[0]})
        broker = await cluster.start_broker(trim_interval_s=0.02)
        async with Client(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
            await producer.send(b"on both hosts")
            [shard], [segment] = broker.served, await cluster.ledgers()
            shard.log._shard.settings = replace(shard.log._shard.settings, lacking_rack_s=0.05)
            await cluster.leave("b1")
            await producer.send(b"on one host")
            await eventually(shard.log.next_trim_us)
            await cluster.start_bookie("b1", {"node": "b"})
            await cluster.until_open(lambda ledger: ledger.ledger_id != segment.ledger_id)
            assert (await cluster.store.range(cluster.keyspace.copies_prefix(segment.ledger_id))).items


async def test_policies_that_cannot_be_met_are_refused(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 a2 b1") as (cluster, client):
        await cluster.start_bookie("no-rack")
        await cluster.until(cluster._is_seen)
        for values, error, text in (
            ({"replicas": "3"}, InvalidArgument, "such as 3/3/2"),
            ({"replicas": "2/3/2"}, InvalidArgument, "must satisfy"),
            ({"replicas": "0/0/0"}, InvalidArgument, "must satisfy"),
            ({"replicas": "17/3/2"}, InvalidArgument, "must satisfy"),
            ({"racks": "yes"}, InvalidArgument, "prefer or strict"),
            ({"replicas": "2/2/1", "racks": "strict"}, InvalidArgument, "at least 2"),
            ({"replicas": "3/2/2", "racks": "strict"}, InvalidArgument, "equals the ensemble size"),
            ({"replicas": "5/5/3"}, OperationRefused, "needs 5 writable bookies, but there are only 4"),
            ({"racks": "strict"}, OperationRefused, "at most 1 per rack, but there are only 2"),
        ):
            with pytest.raises(error, match=text):
                await client.admin.topics.policy(TOPIC, **values)
        policy = await client.admin.topics.policy(TOPIC)
        assert (policy.replicas, policy.racks) == ("3/3/2", "prefer")


async def test_a_policy_can_be_relaxed_during_an_outage(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 b1 c1") as (cluster, client):
        await client.admin.topics.policy(TOPIC, racks="strict")
        await cluster.leave("c1")
        assert (await client.admin.topics.policy(TOPIC, unset=["racks"])).racks == "prefer"


async def test_a_rack_that_a_strict_topic_needs_is_neither_drained_nor_renamed(tmp_path: Path) -> None:
    async with started(tmp_path, "a1 a2 b1 c1") as (cluster, client):
        await client.admin.topics.policy(TOPIC, racks="strict")
        with pytest.raises(OperationRefused, match=f"of topic {TOPIC}, which may use at most 1 per rack"):
            await client.admin.bookies.drain("c1")
        await client.admin.bookies.drain("a2", dry_run=True)
        await cluster.leave("a2")
        await send_and_acknowledge(client)
        await cluster.start_bookie("a2", {"rack": "d"})
        await cluster.leave("c1")
        for rack in ("a", ""):
            with pytest.raises(BookieStartError, match="being in rack `c`"):
                await cluster.start_bookie("c1", {"rack": rack})
        await cluster.join("c1")


async def test_a_broker_reads_from_its_own_rack_unless_that_bookie_fails(tmp_path: Path) -> None:
    registry = CollectorRegistry()
    async with started(tmp_path, "a1 b1 c1", rack="b", registry=registry) as (cluster, client):
        for replicas in ("3/3/3", "3/3/2", "3/3/3"):  # Consecutive ledgers would start at different replicas.
            async with client.producer(TOPIC) as producer:
                await producer.send(b"x")
            await client.admin.topics.policy(TOPIC, replicas=replicas)
            await cluster.until_open(lambda ledger: ledger.purpose is LedgerPurpose.CURSOR)
        [shard] = cluster.brokers[0].served
        for cut in (set(), {"b1"}):
            cluster.cut, cluster.reads = cut, []
            shard.log._cache.forget(shard.shard_id)
            assert await read_all(client) == [b"x"] * 3
            assert len({read.ledger_id for read in cluster.reads}) == 3
            assert bool(registry.get_sample_value("magnetar_ledger_other_rack_read_bytes_total")) == bool(cut)
