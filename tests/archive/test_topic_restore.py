"""A topic is restored from its archive alone, completely or not at all."""

import asyncio
import shutil

import pytest
from archive.archived_cluster import ArchivedCluster, by_key, flip, payloads
from google.protobuf.api_pb2 import Mixin

from magnetar.archive import list_topics, open_topic
from magnetar.catalog.partitions import partition_shards
from magnetar.client import EARLIEST, AlreadyExists, ArchiveDamaged, OperationRefused, Schema, TopicNotFound
from magnetar.metadata.model.schema_records import SchemaRecord, SchemaReference, SchemaType
from magnetar.node.authorization import Caller
from magnetar.node.rpc import Context
from magnetar.pulsar.schemas import stored
from magnetar.tier.objects import decode_head
from magnetar.tier.store import StoreUnavailable
from magnetar.wire.pulsar import commands_pb2
from testing.broker_world import TOPIC, eventually
from testing.minio_server import Minio
from testing.minio_server import minio as minio


async def test_a_restored_topic_has_the_same_messages_and_its_own_objects(
    archived: ArchivedCluster, empty: ArchivedCluster
) -> None:
    await archived.admin.topics.split("orders", parts=8)  # With five keys, some children stay empty.
    await archived.publish(2)
    await archived.evict()
    rows, files = await archived.rows(), archived.files()
    await empty.create("uses-the-first-shard-ids", shards=3)

    planned = await empty.admin.tier.restore(archived.tier, "orders", dry_run=True)
    assert not empty.objects()
    assert not planned.problems
    assert await empty.admin.tier.restore(archived.tier, "orders") == planned
    assert (planned.messages, planned.objects, archived.files()) == (110, len(archived.objects()), files)
    with pytest.raises(AlreadyExists):
        await empty.admin.tier.restore(archived.tier, "orders")
    shutil.rmtree(archived.tier)
    assert by_key(await empty.rows()) == by_key(empty.archived_rows()) == by_key(rows)

    async with empty.client.producer("orders") as producer:
        ids = await producer.send_many([b"new"] * 64, map(str, range(64)))
    assert min(one.offset for one in ids) == 100
    await empty.evict()
    async with empty.client.stream_consumer("orders", subscription="s", start=EARLIEST) as consumer:
        for number in range(174):
            message = await consumer.receive(timeout=20)
            assert number >= 100 or message.payload == archived.sent[number]
            consumer.ack(message)
    assert len(empty.archived_rows()) == 174


@pytest.mark.slow
async def test_partitions_are_kept_and_no_retention_deletes_old_messages(
    cluster: ArchivedCluster, empty: ArchivedCluster
) -> None:
    async def partitions(one: ArchivedCluster) -> list[list[tuple[int, bytes]]]:
        rows, shards = await one.rows(), partition_shards(await one.broker.topics.get(TOPIC))
        return [[(row["offset"], row["payload"]) for row in rows if row["shard"] == shard] for shard in shards]

    await cluster.create(partitions=4)
    before = await cluster.admin.topics.policy("orders", idempotency_window="1d")
    await cluster.publish(3)
    await cluster.evict()
    await empty.admin.namespaces.policy("public/default", ttl=1, retention=1, retention_bytes=1, allow_drop=True)
    await empty.admin.tier.restore(cluster.tier, "orders")
    assert await partitions(empty) == await partitions(cluster)
    policy = await empty.admin.topics.policy("orders")
    assert (policy.retention.days, bool(policy.ttl), bool(policy.retention_bytes)) == (36_500, False, False)
    assert policy.idempotency_window == before.idempotency_window


@pytest.mark.slow
async def test_a_trimmed_and_deleted_topic_returns_to_its_own_cluster(archived: ArchivedCluster) -> None:
    [shard] = archived.broker.served
    start = decode_head(archived.objects()[4].read_bytes()).header.first_offset
    await shard.log.delete_below(start)
    await eventually(lambda: shard.log.start_offset == start)
    await archived.broker.tier.sweeper.sweep()
    rows = await archived.rows()
    await archived.admin.topics.delete("orders")
    await archived.broker.tier.sweeper.sweep()
    await archived.admin.tier.restore(archived.tier, "orders", as_topic="again")
    await archived.broker.tier.sweeper.sweep()
    assert by_key(await archived.rows("again")) == by_key(archived.archived_rows("again")) == by_key(rows)


@pytest.mark.slow
async def test_a_restore_stays_hidden_and_continues_after_each_lost_response(
    archived: ArchivedCluster, empty: ArchivedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    create, attempts = empty.broker.tier.access.create, list[str]()

    async def losing_response(name: str, data: bytes) -> bool:
        attempts.append(name)
        if (is_new := await create(name, data)) and "/topics/" in name:
            raise StoreUnavailable("the response was lost")
        return is_new

    monkeypatch.setattr(empty.broker.tier.access, "create", losing_response)
    for _ in range(len(archived.objects()) + 1):
        with pytest.raises(OperationRefused, match="the response was lost"):
            await empty.admin.tier.restore(archived.tier, "orders")
        await empty.broker.tier.sweeper.sweep()
    assert list(await empty.admin.topics.list()) == []
    with pytest.raises(TopicNotFound, match="being restored"):
        await empty.rows()
    with pytest.raises(TopicNotFound, match="being restored"):
        await empty.publish(1)
    with pytest.raises(OperationRefused, match="another source"):
        await empty.admin.tier.restore(archived.tier, "other", as_topic="orders")
    await empty.admin.tier.restore(archived.tier, "orders")
    assert payloads(await empty.rows()) == archived.sent
    assert max(attempts.count(name) for name in attempts if name.endswith(".mgs")) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("other", ["delete", "restore"])
async def test_a_stalled_restore_is_fenced(
    archived: ArchivedCluster, empty: ArchivedCluster, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    create, stalled, released = empty.broker.tier.access.create, asyncio.Event(), asyncio.Event()

    async def stalling(name: str, data: bytes) -> bool:
        if name.endswith("2.mgs") and not stalled.is_set():
            stalled.set()
            await released.wait()
        return await create(name, data)

    monkeypatch.setattr(empty.broker.tier.access, "create", stalling)
    first = asyncio.create_task(empty.admin.tier.restore(archived.tier, "orders"))
    await eventually(stalled.is_set)
    await (
        empty.admin.topics.delete("orders") if other == "delete" else empty.admin.tier.restore(archived.tier, "orders")
    )
    await empty.publish(1)
    released.set()
    with pytest.raises(OperationRefused, match="another request"):
        await first
    assert payloads(await empty.rows()) == ([] if other == "delete" else archived.sent) + empty.sent


@pytest.mark.slow
async def test_a_gap_needs_consent_and_costs_only_its_own_messages(
    archived: ArchivedCluster, empty: ArchivedCluster
) -> None:
    rows, paths = await archived.rows(), [archived.objects()[number] for number in (0, 2, 3, 5)]
    headers = [decode_head(path.read_bytes()).header for path in paths]
    kept = [row for row in rows if not any(one.first_offset <= row["offset"] < one.end_offset for one in headers)]
    for path in paths[:3]:
        path.unlink()
    flip(paths[3], -1)
    with pytest.raises(ArchiveDamaged, match="--accept-loss"):
        await empty.admin.tier.restore(archived.tier, "orders")
    report = await empty.admin.tier.restore(archived.tier, "orders", accept_loss=True)
    assert (report.damaged_objects, report.lost_messages) == (4, len(rows) - len(kept))
    assert by_key(await empty.rows()) == by_key(empty.archived_rows()) == by_key(kept)
    assert not (await empty.admin.tier.verify("orders")).problems


@pytest.mark.slow
async def test_a_parent_without_objects_is_reported(archived: ArchivedCluster) -> None:
    await archived.admin.topics.split("orders")
    await archived.publish(1)
    await archived.evict()
    shutil.rmtree(archived.objects()[0].parent)
    report = await archived.admin.tier.restore(archived.tier, "orders", as_topic="copy", dry_run=True)
    assert "lacks the offsets 0 to 99" in report.problems[0]


async def test_a_bucket_serves_readers_and_both_kinds_of_restore(
    minio: Minio, cluster: ArchivedCluster, empty: ArchivedCluster
) -> None:
    url = minio.new_url()
    for one in (cluster, empty):
        await one.admin.tier.set(url, **minio.options)
    await cluster.create()
    await cluster.back_up()
    await cluster.publish(9)
    await cluster.evict()
    await cluster.lose_metadata()
    assert open_topic(url, "orders", **minio.options).to_arrow().read_all()["payload"].to_pylist() == cluster.sent
    await empty.admin.tier.restore(url, "orders", **minio.options)
    await cluster.restore_metadata()
    assert payloads(await empty.rows()) == payloads(await cluster.rows()) == cluster.sent
    assert len({one.store_id for one in list_topics(url, **minio.options)}) == 2


async def test_a_paused_cluster_restores_nothing(archived: ArchivedCluster) -> None:
    await archived.admin.tier.pause()
    files = archived.files()
    with pytest.raises(OperationRefused, match="paused"):
        await archived.admin.tier.restore(archived.tier, "orders", as_topic="copy")
    assert archived.files() == files


@pytest.mark.slow
async def test_schemas_keep_their_ids_and_references(cluster: ArchivedCluster, empty: ArchivedCluster) -> None:
    size = SchemaRecord(SchemaType.AVRO, '{"type": "enum", "name": "Size", "symbols": ["S", "L"]}')
    order = '{"type": "record", "name": "Order", "fields": [{"name": "size", "type": "Size"}]}'
    await cluster.admin.schemas.register("unrelated-value", Mixin)
    await cluster.broker.schemas.register(Context(Caller(), None), "sizes", size)
    await cluster.broker.schemas.register(
        Context(Caller(), None),
        "orders-value",
        SchemaRecord(SchemaType.AVRO, order, (SchemaReference("Size", "sizes", 1),)),
    )
    await cluster.create()
    async with cluster.client.producer("orders") as producer:
        await producer.send(b"\0\0\0\0\3\2")
    await cluster.evict()
    for name in ("copy", "second"):
        await empty.admin.tier.restore(cluster.tier, "orders", as_topic=name)
        async with empty.client.reader(name, schema=Schema.any()) as reader:
            assert (await reader.receive()).value == empty.archived_rows(name, values=True)[0]["value"] == {"size": "L"}
        assert (await empty.admin.schemas.describe(f"{name}-value")).id == 3
    await empty.admin.schemas.register("new-value", Mixin)
    assert (await empty.admin.schemas.describe("new-value")).id == 4


@pytest.mark.slow
async def test_a_schema_id_with_another_meaning_is_refused(archived: ArchivedCluster, empty: ArchivedCluster) -> None:
    await archived.admin.schemas.register("orders-value", Schema.avro('"long"'))
    await empty.admin.schemas.register("other-value", Schema.avro('"string"'))
    await archived.publish(1)
    await archived.evict()
    with pytest.raises(OperationRefused, match="schema_id=`1`"):
        await empty.admin.tier.restore(archived.tier, "orders")
    assert await empty.broker.topics.find(TOPIC) is None


@pytest.mark.slow
async def test_pulsar_schemas_keep_their_versions(archived: ArchivedCluster, empty: ArchivedCluster) -> None:
    text, number = (stored.to_record(commands_pb2.Schema(type=kind, name="", definition=b"")) for kind in (1, 9))
    context, schemas = Context(Caller(), None), empty.broker.api.schemas
    await archived.broker.api.schemas.add(context, TOPIC, text, 1)
    await archived.publish(1)
    await archived.evict()
    await empty.admin.tier.restore(archived.tier, "orders", as_topic="copy")
    assert (await schemas.version(context, "public/default/copy", 1)).schema == text
    await schemas.add(context, TOPIC, number, 1)
    with pytest.raises(OperationRefused, match="under another name"):
        await empty.admin.tier.restore(archived.tier, "orders")
