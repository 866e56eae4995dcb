"""Messages travel between two clusters: once, in key order, and through faults, splits and merges on both sides."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from magnetar.catalog.errors import not_owner
from magnetar.client import NotAuthorized
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.node.authorization import Authorizer, Caller, Resource, Rule
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.geo.incoming import ORIGINS_MAX
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2, geo_pb2
from magnetar.wire.batch import overwritten
from magnetar.wire.names import LINK
from magnetar.wire.replicated import source_of
from testing.broker_world import eventually
from testing.geo_links import (
    by_key,
    close_idle,
    copied,
    drained,
    link_topic,
    messages,
    numbers,
    open_shards,
    publish,
    restart,
    statuses,
)
from testing.geo_world import TOPIC, Regions, Site, two_regions

Call = Callable[[], Awaitable[bytes]]


async def assert_equal(regions: Regions, count: int) -> None:
    await drained(regions.east)
    await drained(regions.west)
    found = await by_key(regions.east)
    assert await by_key(regions.west) == found
    assert sum(map(len, found.values())) == count
    assert all(some == sorted(set(some)) for some in found.values())


async def merge_all(site: Site) -> None:
    shards = [shard.shard_id for shard in (await site.broker.topics.get(TOPIC)).shards if shard.state.name == "OPEN"]
    await (await site.client()).admin.topics.merge(TOPIC, shards)


async def split(site: Site) -> None:
    await (await site.client()).admin.topics.split(TOPIC)


class LostResponses:
    """Lets the calls of Replicate reach the peer, and loses their responses until `heal` is called."""

    def __init__(self, site: Site, only_shard: int = 0) -> None:
        self.requests: list[geo_pb2.ReplicateRequest] = []
        self._only_shard = only_shard
        self._site = site
        site.link.intercept = self._intercept

    async def _intercept(self, method: str, data: bytes, call: Call) -> bytes:
        if method != "Replicate":
            return await call()
        request = geo_pb2.ReplicateRequest.FromString(data)
        if self._only_shard in (0, request.shard_id):
            await call()
            self.requests.append(request)
        raise unavailable("the response was lost")

    def heal(self) -> None:
        self._site.link.intercept = lambda _method, _request, call: call()


async def resend(site: Site, request: geo_pb2.ReplicateRequest) -> geo_pb2.ReplicateResponse:
    connection, _ = await site.broker.geo.connections.to(site.record())
    return await connection.call_owner(request.shard_id, "Replicate", request, geo_pb2.ReplicateResponse)


@pytest.mark.parametrize("shards", [(1, 1), (2, 3)])
async def test_messages_arrive_with_all_their_values(regions: Regions, shards: tuple[int, int]) -> None:
    await link_topic(regions, shards=shards)
    time = datetime(2020, 1, 2, tzinfo=UTC)
    async with (await regions.east.client()).producer(TOPIC, compression="zstd") as producer:
        for n in range(50):
            producer.send_nowait(b"%02d" % n, key=f"k{n}" if n % 5 else None, properties={"n": str(n)}, event_time=time)
    await drained(regions.east)
    east, west = [
        sorted((one.payload, one.key, dict(one.properties), one.event_time) for one in await messages(site))
        for site in (regions.east, regions.west)
    ]
    assert (len(west), west) == (50, east)
    assert regions.west.link.calls["Replicate"] == 0


async def test_active_active_stores_each_message_once_in_each_cluster(regions: Regions) -> None:
    await link_topic(regions, GeoMode.ACTIVE_ACTIVE, shards=(2, 3))
    for first in range(0, 200, 40):
        await asyncio.gather(*(publish(site, range(first, first + 40)) for site in (regions.east, regions.west)))
    await assert_equal(regions, 400)


async def test_a_takeover_at_the_peer_during_a_write_is_not_taken_for_a_rollback(regions: Regions, monkeypatch) -> None:
    store = ServedShard.store_pieces

    async def store_and_lose_the_shard(shard, *arguments):
        monkeypatch.setattr(ServedShard, "store_pieces", store)
        await store(shard, *arguments)
        raise not_owner(shard.shard_id, regions.west.broker.address)

    await link_topic(regions, shards=(1, 1))
    await publish(regions.east, range(10))
    await drained(regions.east)
    monkeypatch.setattr(ServedShard, "store_pieces", store_and_lose_the_shard)
    await publish(regions.east, range(10, 20))
    await assert_equal(regions, 20)
    assert not (await regions.east.broker.topics.get(TOPIC)).geo.is_diverged


async def test_children_send_nothing_until_their_ancestors_have_sent_everything(regions: Regions) -> None:
    await link_topic(regions, shards=(1, 3))

    async def refuse_the_first_shard(method: str, data: bytes, call: Call) -> bytes:
        if method == "Replicate" and source_of(geo_pb2.ReplicateRequest.FromString(data).batches[0]).end_position <= 50:
            raise unavailable("the request was lost")
        return await call()

    regions.east.link.intercept = refuse_the_first_shard
    for step, change in enumerate((split, merge_all, split)):
        await publish(regions.east, range(50 * step, 50 * step + 50))
        await change(regions.east)
    await publish(regions.east, range(150, 200))
    assert await messages(regions.west) == []
    regions.east.link.intercept = lambda _method, _request, call: call()
    await assert_equal(regions, 200)


@pytest.mark.parametrize("event", ["nothing", "split", "crash", "restart", "crash of the sender"])
async def test_a_request_whose_response_was_lost_is_not_stored_again(regions: Regions, event: str) -> None:
    await link_topic(regions)
    lost = LostResponses(regions.east)
    await publish(regions.east, range(40))
    await eventually(lambda: bool(lost.requests))
    regions.cut()
    if event == "split":
        await split(regions.west)
    elif event != "nothing":
        await restart(regions.east if "sender" in event else regions.west, crash="crash" in event)
    lost.heal()
    regions.cut(False)
    await publish(regions.east, range(40, 60))
    await assert_equal(regions, 60)


async def test_only_the_missing_half_of_a_batch_is_stored_after_the_peer_has_merged(regions: Regions) -> None:
    await link_topic(regions, shards=(1, 2))
    lost = LostResponses(regions.east, only_shard=(await regions.west.broker.topics.get(TOPIC)).shards[0].shard_id)
    await publish(regions.east, range(40))
    await eventually(lambda: bool(lost.requests))
    regions.cut()
    assert 0 < len(await numbers(regions.west)) < 40
    await publish(regions.east, range(40, 60))
    await merge_all(regions.west)
    lost.heal()
    regions.cut(False)
    await assert_equal(regions, 60)


async def test_a_duplicate_is_confirmed_only_when_the_first_attempt_is_durable(regions: Regions) -> None:
    await link_topic(regions)
    await publish(regions.east, range(10))
    await drained(regions.east)
    requests: list[bytes] = []

    async def hold(method: str, data: bytes, call: Call) -> bytes:
        if method == "Replicate" and not requests:
            requests.append(data)
            await asyncio.Event().wait()
        return await call()

    regions.east.link.intercept = hold
    await publish(regions.east, [10])
    await eventually(lambda: bool(requests))
    [shard], request = open_shards(regions.west), geo_pb2.ReplicateRequest.FromString(requests[0])
    append, held = shard.log.append, []
    shard.log.append = held.append  # type: ignore[method-assign,assignment]
    first = asyncio.create_task(resend(regions.east, request))
    await eventually(lambda: bool(held))
    second = asyncio.create_task(resend(regions.east, request))
    assert not (await asyncio.wait([first, second], timeout=0.2))[0]
    append(*held)
    assert [(await task).is_complete for task in (first, second)] == [True, True]
    assert await numbers(regions.west) == list(range(11))


async def test_a_request_for_another_topic_or_with_a_damaged_batch_stores_nothing(regions: Regions) -> None:
    await link_topic(regions, shards=(1, 2))
    lost = LostResponses(regions.east)
    await publish(regions.east, [0])
    await eventually(lambda: bool(lost.requests))
    lost.heal()
    await drained(regions.east)
    sent = lost.requests[0]
    newer = overwritten(sent.batches[0], 56, (99).to_bytes(8, "big"))
    of_many_origins = [overwritten(newer, 24, number.to_bytes(12, "big")) for number in range(1, ORIGINS_MAX + 1)]
    [other] = {shard.shard_id for shard in (await regions.west.broker.topics.get(TOPIC)).shards} - {sent.shard_id}
    for changes, reason in (
        ({"origin": bytes(12)}, common_pb2.ERROR_REASON_UNAVAILABLE),
        ({"target_origin": bytes(12)}, common_pb2.ERROR_REASON_UNAVAILABLE),
        ({"shard_id": other}, common_pb2.ERROR_REASON_GEO_CONFLICT),
        ({"batches": [newer[:-1]]}, common_pb2.ERROR_REASON_GEO_CONFLICT),
        ({"batches": [overwritten(newer, 15, b"\0")]}, common_pb2.ERROR_REASON_GEO_CONFLICT),
        ({"batches": [overwritten(newer, 24, sent.target_origin)]}, common_pb2.ERROR_REASON_GEO_CONFLICT),
        ({"batches": of_many_origins}, common_pb2.ERROR_REASON_GEO_CONFLICT),
    ):
        request = geo_pb2.ReplicateRequest.FromString(sent.SerializeToString())
        request.batches[:] = [newer]
        request.MergeFrom(geo_pb2.ReplicateRequest(**changes))  # type: ignore[arg-type]
        with pytest.raises(RpcError) as refused:
            await resend(regions.east, request)
        assert refused.value.reason == reason, changes
    assert await numbers(regions.west) == [0]


async def test_only_an_administrator_may_make_the_link_skip_a_message(tmp_path: Path) -> None:
    async def authenticate(_token: str, caller: Caller) -> Caller:
        return caller

    def authorize(caller: Caller, rule: Rule, _resource: Resource | None) -> str | None:
        return "no admin permission" if (caller.method, rule) == ("SkipMessages", Rule.ADMIN) else None

    async with two_regions(tmp_path, authorizer=Authorizer("test", authenticate, authorize)) as regions:
        await link_topic(regions)
        regions.cut()
        await publish(regions.east, [0])
        [shard] = open_shards(regions.east)
        with pytest.raises(NotAuthorized, match="no admin permission"):
            await (await regions.east.client()).admin.subscriptions.skip(TOPIC, LINK, id=f"{shard.shard_id}:0")
        regions.cut(False)
        await assert_equal(regions, 1)


async def test_a_paused_link_sends_nothing_and_reports_its_backlog(regions: Regions) -> None:
    east = regions.east
    await link_topic(regions)
    await east.store_record(replace(east.record(), is_paused=True))
    await publish(east, range(10), size_bytes=1000)
    [status] = statuses(east)
    assert (status.unsent_messages, status.problem, east.link.calls["Replicate"]) == (10, "", 0)
    assert status.backlog_bytes >= 10_000
    assert 3600 <= status.lag_s(east.now_us() + 3600 * 10**6) < 3660
    await east.store_record(replace(east.record(), is_paused=False))
    await assert_equal(regions, 10)


async def test_a_standby_that_cannot_send_does_not_count_the_messages_of_the_primary_as_unsent(
    regions: Regions,
) -> None:
    west = regions.west
    await link_topic(regions)
    await west.store_record(replace(west.record(), is_paused=True))
    await publish(regions.east, range(100), size_bytes=2_000)
    await drained(regions.east)
    await open_shards(west)[0].log.seek(LINK, 0)  # As if the broker had crashed before it stored the cursor.
    await publish(regions.east, [100])
    await drained(regions.east)
    await drained(west)


async def test_a_throttled_link_waits_until_the_limit_is_raised(regions: Regions) -> None:
    east = regions.east
    await link_topic(regions)
    await east.store_record(replace(east.record(), bytes_per_s=100))
    await publish(east, [0], size_bytes=100_000)
    await copied(regions.west, 1)
    await publish(east, [1])
    await asyncio.sleep(0.1)
    assert await numbers(regions.west) == [0]
    await east.store_record(replace(east.record(), bytes_per_s=0))
    await assert_equal(regions, 2)


@pytest.mark.parametrize("obstacle", ["outage", "pause"])
async def test_an_idle_shard_with_a_backlog_is_closed_and_opened_again(regions: Regions, obstacle: str) -> None:
    east = regions.east
    await link_topic(regions)
    regions.cut(obstacle == "outage")
    await east.store_record(replace(east.record(), is_paused=obstacle == "pause"))
    await publish(east, range(10))
    await close_idle(east)
    await east.broker.geo.senders.closed.open_due()
    [(_, status)] = east.broker.geo.senders.closed.waiting()
    assert (status.unsent_messages, "cannot reach west" in status.problem) == (10, obstacle == "outage")
    if obstacle == "outage":
        regions.cut(False)
    else:
        await east.store_record(replace(east.record(), is_paused=False))
    await copied(regions.west, 10)
    await close_idle(east)
    await east.broker.geo.senders.closed.open_due()
    assert open_shards(east) == []


@pytest.mark.parametrize("crash", [False, True])
async def test_a_backlog_is_sent_after_a_restart_although_no_client_opens_the_shard(
    regions: Regions, crash: bool
) -> None:
    await link_topic(regions, shards=(2, 1))
    regions.cut()
    await publish(regions.east, range(40))
    await restart(regions.east, crash=crash)
    regions.cut(False)
    await copied(regions.west, 40)
    await drained(regions.east)
    await restart(regions.east, crash=False)
    await eventually(lambda: not regions.east.broker.geo.senders.closed.has_work)
    await regions.east.broker.geo.senders.closed.open_due()
    assert open_shards(regions.east) == []


async def test_shards_on_several_brokers_reach_their_owners_at_the_peer(tmp_path: Path) -> None:
    async with two_regions(tmp_path, brokers=2) as regions:
        await link_topic(regions, GeoMode.ACTIVE_ACTIVE, shards=(4, 6))
        await publish(regions.east, range(100), keys=50)
        leaving = regions.west.brokers.pop()
        await asyncio.gather(publish(regions.east, range(100, 200), keys=50), leaving.stop())
        await publish(regions.west, range(100), keys=50)
        await assert_equal(regions, 300)
