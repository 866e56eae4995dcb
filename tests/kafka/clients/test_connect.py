"""Kafka Connect in distributed mode: it keeps its settings, offsets and states in topics."""

import asyncio
import time
from pathlib import Path

from testing.connect_worker import OFFSETS_S, connect_worker, until

CONNECTOR = "org.apache.kafka:connect-file:4.3.1"
CONVERTER = "org.apache.kafka.connect.storage.StringConverter"
KIND = "org.apache.kafka.connect.file.FileStream"


def copy_lines(bootstrap: str, topic: str, folder: Path) -> None:
    source, sink = folder / "source", folder / "sink"
    expected: list[str] = []
    for start in range(2):
        lines = [f"line {number}" for number in range(100 * start, 100 * start + 100)]
        expected += lines
        with source.open("a") as file:
            file.write("".join(f"{line}\n" for line in lines))
        with connect_worker(bootstrap, topic, folder / f"worker{start}", CONNECTOR, CONVERTER) as worker:
            worker.put("in", f"{KIND}SourceConnector", {"file": source, "topic": topic})
            worker.put("out", f"{KIND}SinkConnector", {"file": sink, "topics": topic})
            until(lambda count=len(expected): sink.exists() and len(sink.read_text().splitlines()) >= count)
            time.sleep(2 * OFFSETS_S)
        assert sink.read_text().splitlines() == expected


async def test_each_line_goes_from_file_to_file_once_also_past_a_restart(bootstrap, topic, tmp_path):
    await asyncio.to_thread(copy_lines, bootstrap, topic, tmp_path)
