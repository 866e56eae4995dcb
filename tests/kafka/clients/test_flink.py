"""Flink's SQL, from topic to topic, at least once."""

import json
from pathlib import Path

import fetching
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from docs.manual import ROOT, blocks_of

from magnetar.pipelines._tools.engine_topic import describe_topic
from magnetar.pipelines._tools.flink_table import flink_table
from testing.engines import FLINK_SQL, RUN_S
from testing.killed_engine import NUMBERS, copy_through_kills, payloads
from testing.killed_standalone import KilledStandalone
from testing.programs import run

PROGRAM = Path(__file__).parent / "programs/flink_copy.py"


async def test_copies_each_record_and_goes_on_where_it_committed(bootstrap, topic):
    python = fetching.python("flink", ("apache-flink==2.2.*",), old=True)
    jars = fetching.jars("org.apache.flink:flink-sql-connector-kafka:5.0.0-2.2")
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        for start in range(2):
            for number in range(100 * start, 100 * start + 100):
                await producer.send(topic, b"%d" % number)
            await producer.flush()
            await run(python, PROGRAM, bootstrap, topic, jars, timeout_s=RUN_S)
    async with AIOKafkaConsumer(f"{topic}-copy", bootstrap_servers=bootstrap, auto_offset_reset="earliest") as reader:
        found: list[int] = []
        while 199 not in found:
            found.append(int((await reader.getone()).value))
    # What it read after its last checkpoint comes again.
    assert list(dict.fromkeys(found)) == list(range(200))


async def test_the_query_of_the_manual_reads_the_table_that_is_printed_for_it(bootstrap, native, tmp_path):
    texts = [block.text for block in blocks_of(ROOT / "docs/pipelines/spark-flink.md")]
    [rows] = [text for text in texts if "magnetar produce visits" in text]
    [query] = [text.partition("<<'END'\n")[2].partition("END\n")[0] for text in texts if "TUMBLE" in text]
    async with native.producer("visits") as producer:
        await producer.send_many([line.encode() for line in rows.splitlines() if line.startswith("{")])
    described = await describe_topic(native, "visits")
    (tmp_path / "views.sql").write_text(
        flink_table(described, "visited_at", bootstrap, checks_fields=True) + "\n" + query
    )
    opened = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "util")]
    program = PROGRAM.parent / "FlinkQuery.java"
    command = ("java", "-Xmx900m", *opened, "-cp", f"{fetching.jars(*FLINK_SQL)}/*", program, tmp_path / "views.sql")
    assert (await run(*command, timeout_s=RUN_S)).splitlines() == [
        "+I[2025-05-01T12:00, /shop, 2]",
        "+I[2025-05-01T12:01, /cart, 1]",
        "+I[2025-05-01T12:05, /shop, 1]",
    ]


async def test_each_row_is_copied_though_flink_and_the_server_are_killed(tmp_path):
    with KilledStandalone(tmp_path, kafka=True) as server:

        async def copied():
            return [json.loads(row)["number"] for row in await payloads(server, "rows-copy")]

        python = fetching.python("flink", ("apache-flink==2.2.*",), old=True)
        jars = fetching.jars("org.apache.flink:flink-sql-connector-kafka:5.0.0-2.2")
        command = (python, PROGRAM, server.bootstrap, "rows", jars, "endless")
        assert set(await copy_through_kills(server, "rows", command, copied)) == set(NUMBERS)
