"""`geo status`, `cluster health` and the console show what a cluster has not sent, and never zero for unknown."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from magnetar.client import EARLIEST, Client, GeoBacklog, GeoStatus, InvalidArgument, OperationRefused
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from magnetar.node.rpc import unavailable
from magnetar.text.geo import problems
from testing.broker_world import PATIENCE_S, eventually
from testing.console_text import text_of
from testing.geo_world import NAMESPACE, TOPIC, Regions, two_regions

NOTHING = GeoBacklog(0, 0, 0.0, 0, 0, 0)


async def replicating(regions: Regions, shards: int = 2) -> tuple[Client, Client]:
    east, west = await regions.east.client(), await regions.west.client()
    await east.admin.geo.add_peer("west", regions.west.context)
    await west.admin.geo.add_peer("east", regions.east.context)
    await east.admin.topics.create(TOPIC, shards=shards)
    await east.admin.geo.enable(NAMESPACE, "west")
    await east.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    return east, west


async def pause(regions: Regions, east: Client) -> None:
    await east.admin.geo.pause(NAMESPACE)
    await eventually(lambda: all(one.topics.geo.of_topic(TOPIC).is_paused for one in regions.east.brokers))


async def publish(client: Client, count: int, topic: str = TOPIC) -> None:
    async with client.producer(topic) as producer:
        await producer.send_many([b"x" * 100] * count, [f"key{number}" for number in range(count)])


async def close_shards(regions: Regions) -> None:
    broker = regions.east.broker
    async with asyncio.timeout(PATIENCE_S):
        while len(broker.served):
            await broker.idle_shards.close_unused(0.0, lambda _: False)
            await asyncio.sleep(0.02)


async def status_when(client: Client, condition: Callable[[GeoStatus], object]) -> GeoStatus:
    async with asyncio.timeout(PATIENCE_S):
        while not condition(found := await client.admin.geo.status(NAMESPACE)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return found


async def test_both_clusters_show_what_the_primary_has_not_sent(regions: Regions) -> None:
    east, west = await replicating(regions)
    await pause(regions, east)
    await publish(east, 40)
    regions.east.ahead_us += 90_000_000

    here, there = await east.admin.geo.status(NAMESPACE), await west.admin.geo.status(NAMESPACE)
    assert (here.role, here.state, there.role, there.term) == ("primary", "paused", "standby", here.term)
    for direction in (here.outgoing, there.incoming):
        assert (direction.backlog.messages, direction.paused, direction.topic_count) == (40, True, 1)
        assert direction.backlog.bytes > 0
        assert direction.backlog.lag_s >= 90
    assert here.incoming.backlog == there.outgoing.backlog == NOTHING
    with pytest.raises(OperationRefused, match="sending is paused at east"):
        await west.admin.geo.wait(NAMESPACE)

    await east.admin.geo.resume(NAMESPACE)
    assert (await west.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)).incoming.backlog == NOTHING


async def test_closed_shards_are_counted_and_stay_closed(regions: Regions) -> None:
    east, _ = await replicating(regions)
    await publish(east, 20)
    await east.admin.subscriptions.create(TOPIC, "billing", start=EARLIEST)
    await east.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    regions.cut()
    await east.admin.subscriptions.skip(TOPIC, "billing", count=7)
    await publish(east, 30)
    await close_shards(regions)

    backlog = (await east.admin.geo.status(NAMESPACE)).outgoing.backlog
    assert (backlog.messages, backlog.acks) == (30, 7)
    assert not len(regions.east.broker.served)


async def test_the_shards_of_a_silent_broker_are_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(tmp_path, brokers=2) as regions:
        east, _ = await replicating(regions, shards=16)
        await pause(regions, east)
        await publish(east, 200)
        assert all(len(broker.served) for broker in regions.east.brokers)
        assert (await east.admin.geo.status(NAMESPACE)).outgoing.backlog.messages == 200

        async def refuse(*_arguments: object) -> None:
            raise unavailable("no response")

        for broker in regions.east.brokers:
            monkeypatch.setattr(broker.peers, "call", refuse)
        backlog = (await east.admin.geo.status(NAMESPACE)).outgoing.backlog
        monkeypatch.undo()
        assert (backlog.messages, backlog.bytes, backlog.lag_s, backlog.acks) == (None, None, None, None)
        assert 0 < backlog.unknown_shards < 16
        assert not backlog.is_empty


async def test_a_shard_that_its_record_does_not_describe_is_opened(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    east, _ = await replicating(regions)
    await publish(east, 20)
    await east.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    await close_shards(regions)
    monkeypatch.setattr("magnetar.broker.geo.status.inline_cursors", lambda _: None)  # As if the cursors were large.
    assert (await east.admin.geo.status(NAMESPACE)).outgoing.backlog.unknown_shards == 2
    await east.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)


async def test_the_link_catches_up_before_consumers_repeat_what_a_failover_undid(regions: Regions) -> None:
    east, west = await replicating(regions)
    await publish(east, 20)
    await east.admin.subscriptions.create(TOPIC, "billing", start=EARLIEST)
    await east.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    regions.cut()
    await east.admin.subscriptions.skip(TOPIC, "billing", count=7)
    await west.admin.geo.failover(NAMESPACE)
    regions.cut(False)
    await west.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)


async def test_an_idle_link_is_shown_as_down_while_the_peer_is_unreachable(regions: Regions) -> None:
    east, west = await replicating(regions)
    assert (await east.admin.cluster.health()).notices == ()
    regions.cut()
    found = await west.admin.geo.status(NAMESPACE)
    assert (found.incoming, found.is_caught_up) == (None, False)
    assert "does not respond" in found.peer_problem
    health = await east.admin.cluster.health()
    assert health.healthy
    assert health.notices[0].startswith("the link to west is down")


async def test_a_status_does_not_wait_for_a_silent_peer(regions: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    _, west = await replicating(regions)
    monkeypatch.setattr("magnetar.broker.geo.status.PEER_S", 0.05)
    regions.west.link.intercept = lambda *_: asyncio.Event().wait()
    assert (await west.admin.geo.status(NAMESPACE)).peer_problem == "no response within 0.05 s"


async def test_a_growing_lag_becomes_a_notice_and_then_a_problem(regions: Regions) -> None:
    east, _ = await replicating(regions)

    async def refuse_messages(method: str, _request: bytes, call: Callable[[], Awaitable[bytes]]) -> bytes:
        if method == "Replicate":
            raise unavailable("the disks are full")
        return await call()

    regions.east.link.intercept = refuse_messages
    await publish(east, 5)
    found = await status_when(east, lambda found: found.outgoing.topics[0].problem)
    assert "the disks are full" in found.outgoing.topics[0].problem
    regions.east.ahead_us += 600_000_000
    health = await east.admin.cluster.health()
    assert health.healthy
    assert any("minutes behind in shop/eu" in notice for notice in health.notices)
    regions.east.ahead_us += 3600_000_000
    assert any("minutes behind" in problem for problem in (await east.admin.cluster.health()).problems)
    await pause(regions, east)
    assert (await east.admin.cluster.health()).healthy


async def test_the_topics_with_the_highest_lag_are_listed_first(regions: Regions) -> None:
    east, _ = await replicating(regions)
    await pause(regions, east)
    for name in ("older", "newer"):
        await publish(east, 3, f"{NAMESPACE}/{name}")
        regions.east.ahead_us += 10_000_000
    await east.admin.topics.create(f"{NAMESPACE}/local")
    await east.admin.topics.policy(f"{NAMESPACE}/local", geo="off")

    def is_settled(found: GeoStatus) -> bool:
        return found.outgoing.topic_count == 3 and not any(topic.problem for topic in found.outgoing.topics)

    assert (await status_when(east, is_settled)).outgoing.backlog.messages == 6
    listed = (await east.admin.geo.status(NAMESPACE, count=2)).outgoing.topics
    assert [topic.topic for topic in listed] == ["shop/eu/older", "shop/eu/newer"]


async def test_the_new_primary_shows_the_messages_that_an_exclusive_topic_holds_back(regions: Regions) -> None:
    east, west = await replicating(regions)
    regions.cut()
    await publish(east, 4)
    await west.admin.geo.failover(NAMESPACE)
    async with west.producer(TOPIC, access="exclusive") as producer:
        await producer.send(b"from the new leader")
    regions.cut(False)
    found = await status_when(west, lambda found: found.incoming and found.incoming.topics[0].stopped)
    assert found.incoming.backlog.messages >= 4
    assert "exclusive" in found.incoming.topics[0].problem
    with pytest.raises(OperationRefused, match="east has stopped sending shop/eu/orders"):
        await west.admin.geo.wait(NAMESPACE)
    assert not (await east.admin.cluster.health()).healthy
    [problem] = (await west.admin.cluster.health()).problems
    assert problem.startswith("east has stopped sending topic shop/eu/orders")
    with pytest.raises(InvalidArgument, match="pass its namespace, shop/eu"):
        await west.admin.geo.status(TOPIC)


async def test_the_console_shows_the_link_and_its_topics(regions: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("magnetar.console.data.query_cache.PAGE_WAIT_S", PATIENCE_S)
    east, west = await replicating(regions)
    await pause(regions, east)
    await publish(east, 40)
    responses = QueryCache(PATIENCE_S)
    transport = httpx.ASGITransport(create_app(west, responses))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
        assert "shop/eu standby east one-way paused 40 " in await text_of(browser, "/geo")
        assert "orders paused 40 " in await text_of(browser, "/geo/shop/eu")
        regions.cut()
        responses.renew()
        assert "east one-way down unknown unknown" in await text_of(browser, "/geo")
        assert "not replicated" in await text_of(browser, "/geo/shop/us")
    await responses.close()


async def test_a_problem_that_stops_all_topics_is_shown_once(regions: Regions) -> None:
    east, _ = await replicating(regions)
    await east.admin.topics.create(f"{NAMESPACE}/returns")
    await status_when(east, lambda found: found.outgoing.topic_count == 2 and found.is_caught_up)
    regions.cut()
    await regions.east.store_record(replace(regions.east.record(), conflict="a subject differs"))
    [_, line] = problems(await east.admin.geo.status(NAMESPACE))
    assert line.endswith("and 1 other topic, to west, are stopped: a subject differs")
