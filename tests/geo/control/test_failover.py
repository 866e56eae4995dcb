"""Terms, the return of a former primary, restored and copied clusters, and reseeding."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.broker.geo import terms
from magnetar.client import EARLIEST, NotPrimary
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer
from magnetar.metadata.model.records import LinkState
from magnetar.metadata.store import Put
from magnetar.node.rpc import RpcError, unavailable
from magnetar.v1 import common_pb2, geo_pb2
from testing.broker_world import eventually
from testing.faulty_store import hang_after, lose_reply
from testing.geo_admin import (
    add_peer,
    call,
    enable,
    paired,
    rebuild_from_bookies,
    refused,
    restore_backup,
    roll_back,
    topic_when,
    until,
)
from testing.geo_links import copied, numbers, open_shards, publish
from testing.geo_subscriptions import BILLING, acknowledge, has_backlog, select, subscribe, trim
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site

pytestmark = pytest.mark.usefixtures("deleting_finished")

ACTIVE = {"mode": geo_pb2.GEO_MODE_ACTIVE_ACTIVE}
PEERS = {"a": GeoPeer("b", "b", "/b"), "b": GeoPeer("a", "a", "/a")}
STEPS = st.tuples(st.sampled_from("ab"), st.sampled_from(["fail over", "disable", "mode", "send", "receive"]))


@given(st.lists(STEPS, max_size=30), st.randoms())
def test_clusters_agree_after_one_exchange_whatever_calls_were_late(steps, random) -> None:
    records = {name: GeoNamespace(NAMESPACE, PEERS[name].name, GeoMode.ONE_WAY, 1, name == "a") for name in "ab"}
    sent: dict[str, list[terms.SharedState]] = {"a": [], "b": []}

    def receive(name: str, state: terms.SharedState) -> None:
        records[name] = terms.merged(NAMESPACE, records[name], state, name, PEERS[name])

    for name, step in steps:
        record, peer = records[name], PEERS[name].name
        if step == "fail over":
            term = terms.next_own_term(record.term, name, peer)
            records[name] = terms.in_term(record, term, is_primary=True, is_failover=True)
        elif step == "disable":
            records[name] = terms.disabled(record, record.generation + 1)
        elif step == "mode":
            mode = random.choice(list(GeoMode))
            records[name] = GeoNamespace(
                NAMESPACE, peer, mode, record.term, record.is_primary, generation=record.generation + 1
            )
        elif step == "send":
            sent[peer].append(terms.state_of(record))
        elif sent[name]:
            receive(name, random.choice(sent[name]))
        assert records["a"].term != records["b"].term or records["a"].is_primary != records["b"].is_primary
    receive("b", terms.state_of(records["a"]))
    receive("a", terms.state_of(records["b"]))
    agreed = dict(records)
    assert terms.state_of(agreed["a"]) == terms.state_of(agreed["b"])
    for name, states in sent.items():
        for state in states:
            receive(name, state)
    assert records == agreed


async def replicate(regions: Regions, count: int) -> None:
    await enable(regions)
    await publish(regions.east, range(count))
    await copied(regions.west, count)
    await paired(regions)


async def test_a_former_primary_becomes_the_standby_and_delivers_its_unsent_messages(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, 1)
    regions.cut()
    async with (await east.client()).producer(TOPIC, access="exclusive") as producer:
        await producer.send(b"east 1 ")
    assert not (await call(west, "FailOver", dry_run=True)).unprotected
    assert not west.record().is_primary
    record = (await call(west, "FailOver")).record
    assert (record.term, record.is_primary, record.is_failover) == (east.record().term + 1, True, True)
    await publish(west, [2])
    regions.cut(False)
    for site in (east, west):
        await copied(site, 3)
        assert await numbers(site) == [0, 1, 2]
    with pytest.raises(NotPrimary):
        await publish(east, [3])
    await topic_when(east, lambda one: not one.exclusivity.is_exclusive)
    assert (await call(west, "FailOver")).record.term == record.term


@pytest.mark.usefixtures("prompt_reports")
async def test_a_subscription_that_would_skip_messages_prevents_a_switch_and_needs_accept_loss(
    regions: Regions,
) -> None:
    east, west = regions.east, regions.west
    await select(east, BILLING)
    await replicate(regions, 3)
    await (await west.client()).admin.subscriptions.create(TOPIC, "local", start=EARLIEST)
    await acknowledge(west, range(3), "local")
    await trim(*open_shards(west))
    await subscribe(east)
    assert f"{TOPIC} {BILLING}" in await refused(east, "SwitchPrimary", to="west")
    regions.cut()
    for dry_run in (True, False):
        assert f"{TOPIC} {BILLING}" in await refused(west, "FailOver", dry_run=dry_run)
    assert not west.record().is_primary
    response = await call(west, "FailOver", accept_loss=True)
    assert (response.record.is_primary, list(response.unprotected)) == (True, [f"{TOPIC} {BILLING}"])


async def test_the_last_failover_wins_even_at_a_cluster_that_believes_it_is_the_primary(regions: Regions) -> None:
    east, west = regions.east, regions.west
    term = (await enable(regions)).record.term
    regions.cut()
    await call(west, "FailOver")
    await call(east, "FailOver")
    regions.cut(False)
    await eventually(lambda: not west.record().is_primary)
    assert (east.record().is_primary, east.record().term, west.record().term) == (True, term + 2, term + 2)


async def test_a_failover_whose_write_is_not_confirmed_takes_effect_and_can_be_repeated(regions: Regions) -> None:
    west = regions.west
    await enable(regions)
    await eventually(lambda: west.record().subjects_term == west.record().term)
    regions.cut()
    key, usual = west.keyspace.geo_namespace(NAMESPACE), west.store.fault_of
    west.store.fault_of = lambda writes: lose_reply if getattr(writes[0], "key", "") == key else usual(writes)
    assert "metadata store" in await refused(west, "FailOver")
    west.store.fault_of = usual
    assert (await call(west, "FailOver")).record.is_primary
    regions.cut(False)
    await eventually(lambda: not regions.east.record().is_primary)


@pytest.mark.slow
async def test_a_restored_primary_is_not_the_primary_until_it_has_the_term_of_the_peer(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, 2)
    past = east.store.inner.snapshot()
    regions.cut()
    await call(west, "FailOver")
    await publish(west, [2])
    await restore_backup(east, past)
    with pytest.raises(NotPrimary):
        await publish(east, [9])
    regions.cut(False)
    await eventually(lambda: not east.record().is_restored)
    assert (east.record().term, east.record().is_primary) == (west.record().term, False)
    assert "geo peer add west" in await refused(east, "ReseedTopic", topic=TOPIC, accept_loss=True)

    await (await west.client()).admin.topics.create("shop/eu/later")
    await add_peer(east)
    await paired(regions, "shop/eu/later")
    assert "reseed" in (await topic_when(west, lambda one: one.geo.conflict)).geo.conflict
    assert f"{TOPIC} (all subscriptions)" in await refused(east, "FailOver")
    assert "this cluster is the primary" in await refused(west, "ReseedTopic", topic=TOPIC, accept_loss=True)
    assert "messages=`2`" in await refused(east, "ReseedTopic", topic=TOPIC)
    shown = await call(east, "ReseedTopic", topic=TOPIC, dry_run=True)
    assert (shown.discarded_messages, shown.discarded_bytes > 0, await numbers(east)) == (2, True, [0, 1])
    await call(east, "ReseedTopic", topic=TOPIC, accept_loss=True)
    await copied(east, 3)
    assert await numbers(east) == [0, 1, 2]
    await paired(regions)


@pytest.mark.slow
async def test_a_restored_primary_that_is_kept_replaces_the_copy_of_the_standby(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, 2)
    await restore_backup(east, east.store.inner.snapshot())
    await call(east, "FailOver", accept_loss=True)
    await publish(east, [2])
    await add_peer(east)
    await topic_when(west, lambda one: one.geo.conflict)
    assert await numbers(west) == [0, 1]
    await call(west, "ReseedTopic", topic=TOPIC, accept_loss=True)
    await copied(west, 3)
    assert await numbers(west) == [0, 1, 2]
    assert not (await east.broker.topics.read(TOPIC)).record.geo.is_diverged


@pytest.mark.slow
@pytest.mark.parametrize("mode", [{}, ACTIVE], ids=["one-way", "active-active"])
@pytest.mark.parametrize("rebuilt", ["east", "west"])
async def test_a_rebuilt_cluster_keeps_its_messages_and_replicates_once_a_copy_is_chosen(regions, rebuilt, mode):
    east, west = regions.east, regions.west
    await enable(regions, **mode)
    await publish(east, [0, 1])
    await copied(west, 2)
    await paired(regions)
    site = getattr(regions, rebuilt)
    await rebuild_from_bookies(site)
    assert await numbers(site) == [0, 1]
    assert "this cluster was restored" in (await call(site, "DescribeGeo")).peer_problem
    if site is east:
        await call(east, "FailOver", accept_loss=True)
    await publish(east, [2])
    await add_peer(site)
    await eventually(lambda: not site.record().is_restored)
    await until(lambda: topic_is_stopped(regions))
    await call(west, "ReseedTopic", topic=TOPIC, accept_loss=True)
    await copied(west, 3)
    assert await numbers(west) == [0, 1, 2]


async def topic_is_stopped(regions):
    return any([(await site.broker.topics.read(TOPIC)).record.geo.conflict for site in (regions.east, regions.west)])


async def test_a_topic_of_a_restored_cluster_that_the_peer_never_had_is_simply_copied(regions: Regions) -> None:
    await publish(regions.east, range(2))
    await restore_backup(regions.east, regions.east.store.inner.snapshot())
    await enable(regions)
    await copied(regions.west, 2)


@pytest.mark.slow
async def test_a_cluster_that_runs_on_an_earlier_copy_of_its_disks_sends_nothing(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    await (await east.client()).admin.topics.create(TOPIC)
    await paired(regions)
    past = east.store.inner.snapshot()
    await east.clients.aclose()
    await east.brokers.pop().stop()
    await east.start_broker()
    await publish(east, range(2))
    await copied(west, 2)
    await roll_back(east, past)
    await eventually(lambda: east.broker.topics.geo.peers["west"].is_restored)
    assert (await east.broker.topics.read(TOPIC)).record.geo.is_diverged
    with pytest.raises(RpcError, match="restored or copied"):
        await east.broker.geo.control.before_send(NAMESPACE)

    # A failover in a copy that is only being tested must not reach the cluster that is in use.
    term = west.record().term
    await call(east, "FailOver", accept_loss=True)
    assert "restored or copied" in await refused(east, "SwitchPrimary", to="west")
    assert "restored or copied" in (await east.broker.geo.control.definitions.try_sync(NAMESPACE, [TOPIC]))[0]
    assert "this cluster was restored" in (await call(east, "DescribeGeo")).peer_problem
    assert (west.record().term, (await west.broker.topics.read(TOPIC)).record.geo.conflict) == (term, "")


async def test_a_copy_that_is_too_recent_for_the_marker_is_noticed_when_it_reuses_an_offset(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    await (await east.client()).admin.topics.create(TOPIC)
    await paired(regions)
    past = east.store.inner.snapshot()
    await publish(east, [0])
    await copied(west, 1)
    await east.clients.aclose()
    await east.brokers.pop().stop()
    # With the newest stamp, the copy is in the position of one whose peer is too old to store stamps.
    for key in (east.keyspace.geo_markers(west.instance), east.keyspace.own_stamp(west.instance)):
        await past.txn([], [Put(key, (await east.store.get(key)).value)])
    await roll_back(east, past)
    await publish(east, [1])
    await topic_when(east, lambda one: one.geo.is_diverged)
    assert (await numbers(east), await numbers(west)) == ([1], [0])


@pytest.mark.slow
async def test_failing_back_stops_a_compacted_topic_whose_older_messages_were_held_back(regions: Regions) -> None:
    east, west = regions.east, regions.west
    topics = (await east.client()).admin.topics
    for name in (TOPIC, "shop/eu/quiet"):
        await topics.create(name)
        await topics.policy(name, cleanup="compact")
    await replicate(regions, 1)
    regions.cut()
    await publish(east, [16])
    await call(west, "FailOver")
    await publish(west, [32])
    regions.cut(False)
    await copied(east, 3)
    regions.cut()
    [warning] = (await call(east, "FailOver")).warnings
    assert warning.endswith(f"there: {TOPIC}")
    regions.cut(False)
    await topic_when(west, lambda one: one.geo.conflict)
    assert await numbers(west) == [0, 32]


async def test_a_term_that_could_not_be_increased_is_refused(regions: Regions) -> None:
    await enable(regions)
    _, sender = await regions.east.broker.geo.connections.to(replace(regions.east.record(), term=(1 << 64) - 1))
    with pytest.raises(RpcError, match="too high"):
        await regions.west.broker.geo.callers.admit(NAMESPACE, sender)


async def test_markers_survive_lost_responses_and_concurrent_brokers(regions: Regions) -> None:
    east = regions.east
    await enable(regions)
    other = await east.start_broker("broker1")
    peer, count = other.topics.geo.peers["west"], 0

    async def lossy(method, _request, make):
        nonlocal count
        response, count = await make(), count + 1
        if count % 3 == 0:
            raise unavailable("the response was lost")
        return response

    async def renew(broker) -> None:
        for _ in range(10):
            try:
                await broker.geo.control.definitions.markers.renew(peer)
            except RpcError as error:
                assert error.reason == common_pb2.ERROR_REASON_UNAVAILABLE  # noqa: PT017

    east.link.intercept = lossy
    await asyncio.gather(*map(renew, east.brokers))
    assert count >= 20
    assert not (await other.topics.geo.read_peer("west")).is_restored


@pytest.mark.slow
async def test_accepting_a_loss_stops_the_link_so_that_the_copy_of_the_peer_survives(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    admin = (await east.client()).admin
    await publish(east, [0])
    east.cut = {"bookie2"}
    await publish(east, [1])
    await copied(west, 2)
    [ledger] = [one.ledger_id for one in (await east.broker.shard(TOPIC, await only_shard(east))).log.record.segments]
    for name in ("bookie0", "bookie1"):
        await east.lose_disk(name)
    await east.kill(broker := east.broker)
    await east.end_session(broker)
    east.cut.clear()
    await east.start_broker("broker1")
    await until(lambda: needs_recovery(east, ledger))
    admin = (await east.client()).admin
    await admin.ledgers.recover(ledger, accept_loss=True)
    assert (await east.broker.topics.read(TOPIC)).record.geo.is_diverged
    await topic_when(west, lambda one: one.geo.conflict)
    await call(west, "FailOver", accept_loss=True)
    await call(east, "ReseedTopic", topic=TOPIC, accept_loss=True)
    await copied(east, 2)
    assert await numbers(east) == [0, 1]


async def only_shard(site: Site) -> int:
    return (await site.broker.topics.get(TOPIC)).shards[0].shard_id


async def needs_recovery(site: Site, ledger: int) -> bool:
    found = await (await site.client()).admin.ledgers.recover(ledger)
    return found.needed and not found.waits_for


async def test_reseeding_needs_a_topic_at_the_primary_and_a_peer_that_responds(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, 1)
    regions.cut()
    assert "does not respond" in await refused(west, "ReseedTopic", topic=TOPIC, accept_loss=True)
    regions.cut(False)
    await (await east.client()).admin.topics.policy(TOPIC, geo="off")
    await topic_when(west, lambda one: one.geo.state is LinkState.OFF)
    assert "nothing would replace it" in await refused(west, "ReseedTopic", topic=TOPIC, accept_loss=True)
    assert await numbers(west) == [0]


@pytest.mark.usefixtures("prompt_reports")
@pytest.mark.slow
async def test_a_reseed_that_its_broker_did_not_finish_is_completed_with_the_subscriptions(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, 4)
    await subscribe(east)
    await acknowledge(east, range(2))
    await has_backlog(west, [2, 3])
    before, usual = await west.broker.topics.get(TOPIC), west.store.fault_of
    key = west.keyspace.topic(TOPIC)
    west.store.fault_of = lambda writes: hang_after if getattr(writes[0], "key", "") == key else usual(writes)
    reseeding = asyncio.create_task(refused(west, "ReseedTopic", topic=TOPIC, accept_loss=True))
    await west.store.hanging.wait()
    west.store.fault_of = usual
    await west.kill(broker := west.broker)
    await west.end_session(broker)
    await asyncio.gather(reseeding, return_exceptions=True)
    await west.start_broker("broker1")
    await topic_when(west, lambda one: one.created_us != before.created_us)
    await copied(west, 4)
    await has_backlog(west, [2, 3])


async def test_a_dry_run_suggests_a_switch_while_the_primary_responds(regions: Regions) -> None:
    await enable(regions)
    [warning] = (await call(regions.west, "FailOver", dry_run=True)).warnings
    assert warning.startswith("east responds, so you may be able to switch")
    regions.cut()
    assert not (await call(regions.west, "FailOver", dry_run=True)).warnings


async def test_enabling_again_changes_the_mode_only_if_one_is_given(regions: Regions) -> None:
    geo = (await regions.east.client()).admin.geo
    await enable(regions)
    modes = [(await geo.enable(NAMESPACE, "west", mode=mode)).mode for mode in (None, "active-active", None, "one-way")]
    assert modes == ["one-way", "active-active", "active-active", "one-way"]
