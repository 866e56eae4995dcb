"""Spark's structured streaming, from topics to topics and files."""

import asyncio
import json
import time
from pathlib import Path

import duckdb
import fetching
import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from docs.manual import ROOT, blocks_of

from testing.engines import CONNECTOR, LOCAL, RUN_S, SPARK, submitting
from testing.kafka_transactions import values
from testing.killed_engine import NUMBERS, copy_through_kills, payloads
from testing.killed_standalone import KilledStandalone
from testing.open_transaction import publish_aborted
from testing.programs import run

PROGRAM = Path(__file__).parent / "programs/spark_copy.py"


async def test_copies_each_record_once_and_goes_on_after_a_restart(bootstrap, topic, tmp_path):
    python = fetching.python("spark", (SPARK,))
    jars = fetching.jars(CONNECTOR)
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        for start in range(2):
            for number in range(100 * start, 100 * start + 100):
                await producer.send(topic, b"%d" % number, key=b"k")
            await producer.flush()
            await run(python, PROGRAM, bootstrap, topic, tmp_path / "progress", jars, timeout_s=RUN_S, **LOCAL)
    async with AIOKafkaConsumer(f"{topic}-copy", bootstrap_servers=bootstrap, auto_offset_reset="earliest") as reader:
        assert [int((await reader.getone()).value) for _ in range(200)] == list(range(200))
        (partition,) = reader.assignment()
        assert (await reader.end_offsets([partition]))[partition] == 200


async def test_starts_at_a_time_and_stops_at_deleted_records_unless_it_may_pass_them(bootstrap, topic, tmp_path):
    python = fetching.python("spark", (SPARK,))
    jars = fetching.jars(CONNECTOR)
    began_ms = time.time_ns() // 1_000_000

    async def publish(numbers: range) -> None:
        async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
            for number in numbers:
                await producer.send(topic, b"%d" % number, timestamp_ms=began_ms + number)

    async def copy(*options: str) -> None:
        await run(python, PROGRAM, bootstrap, topic, tmp_path / "progress", jars, *options, timeout_s=RUN_S, **LOCAL)

    await publish(range(100))
    await copy(f"startingOffsetsByTimestamp={json.dumps({topic: {'0': began_ms + 50}})}")
    await publish(range(100, 200))
    admin = AdminClient({"bootstrap.servers": bootstrap})
    await asyncio.gather(*map(asyncio.wrap_future, admin.delete_records([TopicPartition(topic, 0, 150)]).values()))
    with pytest.raises(AssertionError, match="failOnDataLoss"):
        await copy()
    await copy("failOnDataLoss=false")
    async with AIOKafkaConsumer(f"{topic}-copy", bootstrap_servers=bootstrap, auto_offset_reset="earliest") as reader:
        assert [int((await reader.getone()).value) for _ in range(100)] == [*range(50, 100), *range(150, 200)]


async def test_read_committed_skips_aborted_transactions_and_stops_at_an_open_one(bootstrap, native, tmp_path):
    """Each run ends just after aborted messages, where Spark must not wait for a record or report lost data."""
    command = (fetching.python("spark", (SPARK,)), PROGRAM, bootstrap, "rows", tmp_path, fetching.jars(CONNECTOR))

    async def copied() -> list[str]:
        await run(*command, "kafka.isolation.level=read_committed", timeout_s=RUN_S, **LOCAL)
        return await values(bootstrap, "rows-copy")

    await native.admin.topics.create("rows", partitions=1)
    settings = {"transactional_id": "open", "transaction_timeout_ms": int(RUN_S * 1000)}
    async with native.producer("rows") as producer, AIOKafkaProducer(bootstrap_servers=bootstrap, **settings) as kafka:
        await publish_aborted(native, producer, b"aborted")
        await producer.send(b"first")
        await publish_aborted(native, producer, b"aborted", b"aborted")
        async with kafka.transaction():
            await kafka.send_and_wait("rows", b"open")
            await producer.send(b"later")
            assert await copied() == ["first"]
        await kafka.begin_transaction()
        await kafka.send_and_wait("rows", b"aborted")
        await kafka.abort_transaction()
        assert await copied() == ["first", "open", "later"]


async def test_the_program_of_the_manual_counts_each_row_once_past_a_kill(broker, bootstrap, native, tmp_path):
    python = fetching.python("spark", (SPARK,))
    blocks = blocks_of(ROOT / "docs/pipelines/spark-flink.md")
    [rows] = [block.text for block in blocks if "magnetar produce visits" in block.text]
    [program, commands, shown] = [block.text for block in blocks if not block.is_run]
    assert {SPARK, CONNECTOR} <= set(commands.split())
    await native.admin.topics.create("visits", partitions=4)
    async with native.producer("visits") as producer:
        await producer.send_many([line.encode() for line in rows.splitlines() if line.startswith("{")])
    file = tmp_path / "views.py"
    file.write_text(program.replace('stream(spark, "visits")', f'stream(spark, "visits", kafka="{bootstrap}")'))
    environment = submitting(broker.address)
    command = ("env", "-C", tmp_path, python, file)
    first = asyncio.create_task(run(*command, timeout_s=RUN_S, **environment))
    while not (tmp_path / "progress/offsets/0").exists():  # It has planned what it reads.
        assert not first.done(), first.exception()
        await asyncio.sleep(0.1)
    first.cancel()  # That kills it.
    await asyncio.wait([first])
    assert await run(*command, timeout_s=RUN_S, **environment) == f"{shown}\n"


async def test_each_row_is_in_files_once_and_in_a_topic_though_spark_and_the_server_are_killed(tmp_path):
    async def copied():
        """What is in both. Spark's log of a folder says which files belong to it."""
        logs = (tmp_path / "files/_spark_metadata").glob("[0-9]*")
        files = {json.loads(line)["path"] for log in logs for line in log.read_text().splitlines()[1:]}
        rows = duckdb.read_parquet(sorted(files)).fetchall() if files else []
        in_topic = set(map(int, await payloads(server, "rows-copy")))
        return [number for (number,) in rows if number in in_topic]

    with KilledStandalone(tmp_path / "data", kafka=True) as server:
        program = PROGRAM.with_name("spark_files.py")
        command = (fetching.python("spark", (SPARK,)), program, server.bootstrap, "rows", tmp_path)
        found = await copy_through_kills(server, "rows", command, copied, **submitting(server.address, threads=2))
    assert sorted(found) == list(NUMBERS)
