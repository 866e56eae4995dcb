"""`geo verify` finds a planted difference of each kind, and none where two correct copies merely look different."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from magnetar.client import GeoVerification, GeoVerifyProgress, InvalidArgument, MessageId, OperationRefused, Schema
from magnetar.client._admin.geo_verify.topic import TopicComparison
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.metadata.model.schema_codec import decode_schema, encode_schema
from magnetar.metadata.store import Put
from magnetar.node.rpc import unavailable
from magnetar.shard.geo.incoming import IncomingPieces, parse_piece
from magnetar.v1 import geo_inspection_pb2, geo_pb2
from magnetar.wire import batch, replicated
from magnetar.wire.names import LINK
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import call, enable, paired, refused
from testing.geo_links import link_topic, open_shards, publish
from testing.geo_subscriptions import BILLING, LATER, Held, acknowledge, cancel, fail_over, schedule, subscribe, trim
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions
from testing.open_transaction import OpenTransaction, publish_aborted

pytestmark = [pytest.mark.usefixtures("prompt_reports"), pytest.mark.usefixtures("deleting_finished")]


async def verify(site: Site, **options: Any) -> GeoVerification:
    return await (await site.client()).admin.geo.verify(NAMESPACE, **{"max_lag": PATIENCE_S, **options})


async def findings(site: Site, **options: Any) -> list[str]:
    return [f"{one.severity} {one.kind}: {one.detail}" for one in (await verify(site, **options)).differences]


async def settle(site: Site) -> None:
    await (await site.client()).admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)


async def send(site: Site, key: str, value: bytes | None = b"value") -> MessageId:
    async with (await site.client()).producer(TOPIC) as producer:
        return await (producer.delete(key) if value is None else producer.send(value, key=key))


async def losing(site: Site, method: str, work: Awaitable[Any]) -> Any:
    """Confirms the messages or the acknowledgements of `work` without passing them to the peer."""
    responses = {
        "Replicate": geo_pb2.ReplicateResponse(is_complete=True),
        "ReportAcks": geo_pb2.ReportAcksResponse(is_confirmed=True),
    }

    async def intercept(name: str, _request: bytes, make: Callable[[], Awaitable[bytes]]) -> bytes:
        return responses[name].SerializeToString() if name == method else await make()

    await settle(site)
    before, site.link.intercept = site.link.intercept, intercept
    result = await work
    await settle(site)
    site.link.intercept = before
    return result


def before_step(monkeypatch: pytest.MonkeyPatch, step: str, work: Callable[[], Awaitable[object]]) -> None:
    original = getattr(TopicComparison, step)

    async def delayed(*arguments: Any) -> Any:
        monkeypatch.setattr(TopicComparison, step, original)
        await work()
        return await original(*arguments)

    monkeypatch.setattr(TopicComparison, step, delayed)


async def compact(site: Site) -> None:
    await (await site.client()).admin.topics.compact(TOPIC, wait=True)


@pytest.fixture
async def compacted(regions: Regions) -> Regions:
    topics = (await regions.east.client()).admin.topics
    await topics.create(TOPIC)
    await topics.policy(TOPIC, cleanup="compact", compaction_lag=0)
    await enable(regions)
    await paired(regions)
    return regions


# --- planted differences ---


@pytest.mark.parametrize("place", ["first", "middle", "last", "after a trim"])
async def test_a_lost_message_is_named(linked: Regions, place: str) -> None:
    east, west = linked.east, linked.west
    if place == "after a trim":
        await subscribe(east, type="queue")
        await publish(east, range(3))
        await acknowledge(east, range(3))
        await trim(*open_shards(east), *open_shards(west))
    await publish(east, range(0 if place == "first" else 3))
    lost = await losing(east, "Replicate", send(east, "lost"))
    await publish(east, range(0 if place == "last" else 3))
    assert await findings(east) == [f"divergence messages: messages that west lacks: 1, first {lost} at this cluster"]
    assert await findings(west) == [f"divergence messages: messages that this cluster lacks: 1, first {lost} at east"]


async def test_a_change_of_any_field_is_found(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    changes = {"payloads": [b"other"], "keys": [b"other"], "properties": [{"a": ""}], "event_times": [0]}

    def changed(data: bytes, *slots: int) -> Any:
        header, columns = batch.parse_header(data), batch.decode_batch(data)
        if (field := columns.payloads[0].decode()) in changes:
            columns = replace(columns, **{field: changes[field]})
        fields = {"producer_id": bytes(16), "epoch": 0, "previous": 0, "last": 1, "slots": batch.slots(data, header)}
        encoded = batch.encode_batch(columns, **fields)
        return parse_piece(replicated.with_source(encoded, replicated.source_of(data)), *slots)

    monkeypatch.setattr("magnetar.broker.geo.links.receiver.parse_piece", changed)
    ids = [await send(linked.east, "key", field.encode()) for field in ("same", *changes, "same")]
    [found] = await findings(linked.east)
    assert found.startswith(f"divergence messages: messages with different contents: 4, first {ids[1]} at this")


async def test_a_message_that_is_stored_twice_is_found(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = IncomingPieces.queue
    monkeypatch.setattr(IncomingPieces, "queue", lambda self, plan: queue(self, plan._replace(new=plan.new * 2)))
    await send(linked.east, "key")
    [found] = await findings(linked.east)
    assert found.startswith("divergence messages: messages repeated or out of order at west: 1")


@pytest.mark.parametrize(("key", "value"), [("new", b"1"), ("old", b"2"), ("old", None)])
async def test_a_lost_change_of_a_key_is_found(compacted: Regions, key: str, value: bytes | None) -> None:
    await send(compacted.east, "old")
    lost = await losing(compacted.east, "Replicate", send(compacted.east, key, value))
    await compact(compacted.east)
    [found] = await findings(compacted.east)
    assert found.startswith("divergence keys")
    assert f"1, first {lost} at this cluster" in found


async def test_acknowledgements_are_lagging_lost_or_invented(linked: Regions) -> None:
    east, west = linked.east, linked.west
    await subscribe(east, type="queue")
    await publish(east, range(6))
    await losing(east, "ReportAcks", acknowledge(east, [1, 3]))
    Held(east, "ReportAcks")
    await acknowledge(east, [4])
    await open_shards(west)[0].acknowledge(BILLING, [(5, 6)])
    assert [one.partition(", first")[0] for one in await findings(east, max_lag=0)] == [
        "divergence acknowledgements: messages acknowledged only at west: 1",
        "divergence acknowledgements: acknowledgements that west has lost: 2",
        "lag acknowledgements: messages acknowledged only at this cluster: 1",
    ]


async def test_deleted_messages_diverge_only_if_a_subscription_needs_them(linked: Regions) -> None:
    east, west = linked.east, linked.west
    await (await east.client()).admin.topics.policy(TOPIC, geo_subscriptions=[BILLING])
    await publish(east, range(3))
    await verify(east)
    await (await west.client()).admin.subscriptions.create(TOPIC, "local", start="latest")
    await trim(*open_shards(west))
    [found] = await findings(east)
    assert found.startswith("notice messages: messages older than west retains: 3")
    await subscribe(east)
    assert "divergence acknowledgements: unacknowledged messages that west has" in (await findings(east))[0]


async def test_a_key_that_the_standby_deleted_before_compaction_was_turned_on_is_found(linked: Regions) -> None:
    east, west = linked.east, linked.west
    await (await east.client()).admin.topics.policy(TOPIC, geo_subscriptions=[BILLING])
    await send(east, "old")
    await verify(east)
    await (await west.client()).admin.subscriptions.create(TOPIC, "local", start="latest")
    await trim(*open_shards(west))
    await (await east.client()).admin.topics.policy(TOPIC, cleanup="compact")
    found = await findings(east)
    assert any(one.startswith("divergence keys") for one in found), found


async def test_only_waiting_scheduled_messages_are_compared(linked: Regions) -> None:
    east = linked.east
    [first] = await schedule(east, 0)
    await call(east, "ConfigureGeo", is_paused=True)
    await cancel(east, (await schedule(east, 1, 2))[0])
    await call(east, "ConfigureGeo", is_paused=False)
    assert await findings(east) == []
    [lost] = await losing(east, "Replicate", schedule(east, 3))
    await losing(east, "ReportAcks", cancel(east, first))
    missing, cancelled = await findings(east, topic=LATER)
    assert missing == f"divergence schedules: waiting messages that west lacks: 1, first {lost} at this cluster"
    assert cancelled.startswith("divergence schedules: waiting messages that this cluster has reported as cancelled")


async def test_definitions_that_are_not_copied_yet_are_lag(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stuck(*_arguments: object) -> None:
        raise unavailable("the change is not applied")

    admin, control = (await linked.east.client()).admin, linked.west.broker.geo.control.definitions
    await admin.topics.create(f"{NAMESPACE}/clicks")
    await settle(linked.east)
    with monkeypatch.context() as patch:
        patch.setattr(control.topics, "_apply", stuck)
        patch.setattr(control.subjects, "_store", stuck)
        held = Held(linked.east, "SyncSubscriptions")
        await admin.topics.policy(TOPIC, retention="1h")
        await admin.topics.create(f"{NAMESPACE}/new")
        await admin.subscriptions.create(f"{NAMESPACE}/clicks", BILLING)
        await admin.schemas.register(f"{TOPIC}-value", Schema.avro('"string"'))
        assert set(await findings(linked.east, max_lag=0)) == {
            "lag schemas: a change has reached only one cluster",
            "lag subscriptions: only one cluster has it",
            "lag topics: west has no copy",
            "lag policies: retention is 3600s at this cluster and 0s at west",
        }
        await held.end()
    assert await findings(linked.east) == []


async def test_a_changed_schema_and_a_stopped_topic_are_divergence(linked: Regions) -> None:
    west = linked.west
    await (await linked.east.client()).admin.schemas.register(f"{TOPIC}-value", Schema.avro('"string"'))
    assert (await verify(west)).compared["subject"] == 1
    [item] = (await west.store.range(west.keyspace.schemas_prefix())).items
    await west.store.txn([], [Put(item.key, encode_schema(replace(decode_schema(item.value), text='"long"')))])
    await west.broker.topics.mark_diverged(TOPIC)
    assert await findings(west) == [
        "divergence schemas: the clusters have different schemas",
        "divergence topics: replication is stopped",
    ]


# --- correct copies ---


async def test_copies_with_different_shards_match_while_both_clusters_publish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.inspection.digests.PAGE_MESSAGES_MAX", 7)
    async with two_regions(tmp_path, brokers=2) as regions:
        east, west = regions.east, regions.west
        await link_topic(regions, GeoMode.ACTIVE_ACTIVE, shards=(2, 3))
        client = await east.client()
        async with client.producer(TOPIC) as producer:
            await publish_aborted(client, producer, b"aborted")

        async def work() -> None:
            for site in (east, west):
                await publish(site, range(40), keys=40)
                await (await site.client()).admin.topics.split(TOPIC)

        await work()
        before_step(monkeypatch, "_read_messages", work)
        for site, messages in ((east, 80), (west, 160)):
            found = await verify(site)
            assert (found.result, found.compared["message"]) == ("ok", messages)


async def test_a_copy_behind_an_open_transaction_is_lag(regions: Regions) -> None:
    await link_topic(regions, GeoMode.ACTIVE_ACTIVE)
    client = await regions.west.client()
    async with client.producer(TOPIC) as producer:
        transaction = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"open"), timeout=300)
        await send(regions.east, "key")
        [link] = (one.log.cursors[LINK] for one in open_shards(regions.east))
        await eventually(lambda: link.floor == 1)
        found = await verify(regions.east, max_lag=0)
        assert found.result == "lag"
        assert any("have not reached west: 1" in one.detail for one in found.differences)
        await transaction.commit()
    [shard] = open_shards(regions.west)
    await eventually(lambda: shard.log.stable_offset == shard.log.end_offset)
    assert (await verify(regions.east)).result == "ok"


async def test_an_original_behind_an_open_transaction_is_lag(linked: Regions) -> None:
    client = await linked.east.client()
    assert await findings(linked.east) == []
    async with client.producer(TOPIC) as producer:
        transaction = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"open"), timeout=300)
        await send(linked.east, "key")
        [found] = await findings(linked.east, max_lag=0)
        assert found.startswith("lag messages: messages in or behind an open transaction: 2")
        await transaction.commit()
    assert await findings(linked.east) == []


async def test_a_republished_dead_letter_is_not_the_last_value_of_its_key(compacted: Regions) -> None:
    east = compacted.east
    await send(east, "key", b"new")
    async with (await east.client())._redriver(TOPIC, "redrive", BILLING) as producer:
        await producer.send(b"old", key="key")
    await settle(east)
    await compact(east)
    assert await findings(east) == []


async def test_compaction_during_the_comparison_is_no_difference(
    compacted: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        await publish(compacted.east, range(100, 110), keys=5)
        await send(compacted.east, "key 6", None)
        await settle(compacted.east)
        await compact(compacted.west)

    await publish(compacted.east, range(40), keys=10)
    before_step(monkeypatch, "_read_messages", work)
    for site in (compacted.east, compacted.west):
        found = await verify(site)
        assert (found.differences, found.compared["key"], found.compared["message"]) == ((), 10, 10)


@pytest.mark.parametrize("step", ["_read_messages", "_compare_subscription"])
async def test_deletion_during_the_comparison_is_no_difference(
    linked: Regions, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def work() -> None:
        await acknowledge(linked.east, range(5))
        await trim(*open_shards(linked.west))

    await subscribe(linked.east, type="queue")
    await publish(linked.east, range(5))
    before_step(monkeypatch, step, work)
    assert (await verify(linked.east)).result == "ok"


# --- limits ---


async def test_what_cannot_be_compared_is_never_ok(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    before_step(monkeypatch, "_read_messages", lambda: fail_over(linked.west))
    assert (await verify(linked.east)).result == "unknown"
    with pytest.raises(OperationRefused, match="no such replicated topic"):
        await verify(linked.east, topic="misspelled")
    with pytest.raises(InvalidArgument, match="max_lag"):
        await verify(linked.east, max_lag="soon")
    linked.cut()
    with pytest.raises(OperationRefused, match="the copy at west cannot be read"):
        await verify(linked.east)


async def test_a_query_reaches_only_the_replicated_topics_of_its_namespace(linked: Regions) -> None:
    id = await send(linked.east, "key")
    await (await linked.east.client()).admin.topics.policy(TOPIC, geo="off")
    for topic, problem in ((TOPIC, "no longer replicated"), ("shop/us/orders", "of its namespace")):
        query = geo_inspection_pb2.CopyQuery(topic=topic, shard_id=id.shard, end_offset=1, messages=True)
        assert problem in await refused(linked.west, "InspectGeo", at_peer=True, query=query)


async def test_reading_is_throttled_and_reports_progress(linked: Regions) -> None:
    await send(linked.east, "key", random.Random(1).randbytes(100_000))
    await settle(linked.east)
    time, steps = asyncio.get_running_loop().time, []
    began = time()
    await verify(linked.east, rate="100kB/s", on_progress=steps.append)
    assert time() - began > 0.9
    assert steps[-1] == GeoVerifyProgress(TOPIC, 1, 1, 2, 2)
