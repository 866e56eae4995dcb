"""`magnetar.archive` reads from the store alone what a reader gets from a broker."""

import json
import subprocess
import sys
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pytest
from archive.archived_cluster import ArchivedCluster, by_key, flip, payloads
from google.protobuf.source_context_pb2 import SourceContext

from magnetar.archive import list_topics, open_topic
from magnetar.client import ArchiveDamaged, InvalidArgument, RetriableError, Schema, SchemaMismatch, TopicNotFound
from testing.broker_world import eventually


async def test_each_key_is_read_in_order_across_a_split_and_a_merge(archived: ArchivedCluster) -> None:
    await archived.admin.topics.split("orders")
    await archived.publish(3)
    await archived.admin.topics.merge("orders", [one.shard_id for one in (await archived.records())[1:]])
    async with archived.client.producer("orders", compression="zstd") as producer:
        await producer.send(b"x" * 5000, key="a", properties={"p": "ü"}, event_time=datetime(2001, 2, 3, tzinfo=UTC))
    await archived.evict()
    assert by_key(archived.archived_rows()) == by_key(await archived.rows())
    topic = open_topic(archived.tier.as_uri(), "orders")
    assert duckdb.connect().from_arrow(topic.to_arrow()).count("*").fetchall() == [(topic.messages,)] == [(116,)]


async def test_small_batches_are_read_as_through_a_broker(archived: ArchivedCluster) -> None:
    options = [{}, {"key": "a"}, {"properties": {"p": "ü"}}, {"event_time": datetime(2001, 2, 3, tzinfo=UTC)}, {}]
    async with archived.client.producer("orders") as producer:
        for size_bytes, some in zip((0, 3, 20_000, 300, 5) * 2, (*options, *options[::-1]), strict=True):
            await producer.send(b"x" * size_bytes, **some)
            await producer.send(b"y", **some)
    await archived.evict()
    assert archived.archived_rows() == await archived.rows()


@pytest.mark.slow
async def test_a_time_range_is_exact_and_reads_only_its_objects(archived: ArchivedCluster) -> None:
    rows = await archived.rows()
    archived.objects()[0].unlink()
    flip(archived.objects()[-1], -1)
    for first in range(25, 60, 5):
        since, until = rows[first]["publish_time"], rows[first + 15]["publish_time"]
        assert archived.archived_rows(since=since, until=until) == rows[first : first + 15]
    assert archived.archived_rows(since="2999-01-01 00:00") == []


@pytest.mark.slow
async def test_damage_is_an_error_that_names_the_object(archived: ArchivedCluster) -> None:
    first, second, *_, last = archived.objects()
    other = archived.objects()[2].read_bytes()
    for path in (first, second, last):
        data = path.read_bytes()
        for damaged in (b"", data[:-1], data[:-1] + bytes([data[-1] ^ 1]), other, *([None] * (path != last))):
            path.unlink() if damaged is None else path.write_bytes(damaged)
            with pytest.raises(ArchiveDamaged, match=path.name):
                archived.archived_rows()
        path.write_bytes(data)


async def test_trimmed_objects_are_neither_read_nor_missed(archived: ArchivedCluster) -> None:
    [shard] = archived.broker.served
    await shard.log.delete_below(60)
    await eventually(lambda: shard.log.start_offset > 40)
    await archived.broker.tier.sweeper.sweep()
    archived.objects()[1].unlink()
    assert payloads(archived.archived_rows()) == archived.sent[shard.log.start_offset :]


@pytest.mark.slow
async def test_topics_with_the_same_name_are_told_apart_by_id(archived: ArchivedCluster) -> None:
    size_bytes = sum(path.stat().st_size for path in archived.objects())
    await archived.admin.topics.delete("orders")
    await archived.create()
    await archived.publish(1)
    await archived.evict()
    await archived.broker.tier.sweeper.sweep()
    (archived.tier / "unrelated" / "topics" / "a b").mkdir(parents=True)
    old, new = list_topics(archived.tier)
    assert (old.size_bytes, old.deleted, new.objects, new.deleted) == (size_bytes, True, 1, False)
    with pytest.raises(InvalidArgument, match=f"{old.id}, {new.id}"):
        open_topic(archived.tier, "orders")
    assert [open_topic(archived.tier, "orders", id=one.id).messages for one in (old, new)] == [100, 5]


def avro(*fields: dict[str, Any]) -> Schema:
    return Schema.avro(json.dumps({"type": "record", "name": "Order", "fields": fields}))


PRICE = {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}
NOTE = {"name": "note", "type": "string", "default": "none"}
WRITTEN = {
    "avro": [
        (avro(PRICE), {"price": Decimal("0.10")}, {"price": Decimal("0.10"), "note": "none"}),
        (avro(NOTE), {"note": "gift"}, {"price": None, "note": "gift"}),
    ],
    "json": [(Schema.json('{"properties": {"id": {"type": "integer"}}}'), {"id": 2**62 + 1}, {"id": 2**62 + 1})],
    "protobuf": [(SourceContext, SourceContext(file_name="a"), {"file_name": "a"})],
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITTEN)
async def test_values_are_decoded_with_the_archived_schemas(cluster: ArchivedCluster, kind: str) -> None:
    await cluster.create()
    for schema, value, _ in WRITTEN[kind]:
        async with cluster.client.producer("orders", schema=schema) as producer:
            await producer.send(value)
    async with cluster.client.producer("orders") as producer:
        await producer.send(b"")
        await cluster.evict()
        expected = [*(read for _, _, read in WRITTEN[kind]), None]
        assert [row["value"] for row in cluster.archived_rows(values=True)] == expected
        await producer.send(b"\xff no schema")
    await cluster.evict()
    with pytest.raises(SchemaMismatch, match=f"offset=`{len(expected)}`"):
        cluster.archived_rows(values=True)


async def test_bad_arguments_get_clear_errors(archived: ArchivedCluster, tmp_path: Path) -> None:
    with pytest.raises(TopicNotFound, match="tier list"):
        open_topic(archived.tier, "order")
    with pytest.raises(TopicNotFound, match="no such description"):
        open_topic(archived.tier, "orders", description=99)
    with pytest.raises(RetriableError, match="check the URL"):
        list_topics(tmp_path / "missing")
    with pytest.raises(InvalidArgument, match="no archived schema"):
        archived.archived_rows(values=True)
    for url, topic, id in (("", "orders", None), (None, "orders", None), (tmp_path, "../x", None), (tmp_path, "t", -1)):
        with pytest.raises(InvalidArgument):
            open_topic(url, topic, id=id)
    max(archived.tier.rglob("about/*.json")).write_text('{"topic": [')
    with pytest.raises(ArchiveDamaged, match="choose another description"):
        open_topic(archived.tier, "orders")


@pytest.mark.process
async def test_a_program_needs_no_server_library_and_can_exit_with_an_unfinished_reader(
    archived: ArchivedCluster,
) -> None:
    program = (
        "import sys; sys.modules.update(dict.fromkeys(['duckdb', 'pydantic', 'structlog', 'magnetar.metadata']));"
        "from magnetar.archive import _batches, open_topic; _batches.JOINED_BATCHES_MAX = 1;"
        "rows = open_topic(sys.argv[1], 'orders').to_arrow(); print(len(rows.read_next_batch()))"
    )
    ran = subprocess.run([sys.executable, "-c", program, archived.tier], capture_output=True, timeout=60)  # noqa: ASYNC221
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, b"5\n", b"")
