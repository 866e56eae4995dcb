"""Quix Streams: windows with a state that is restored from its changelog."""

import json
import time
from pathlib import Path

import fetching
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from testing.programs import run

PROGRAM = Path(__file__).parent / "programs/quix_count.py"
TIME_MS = int(time.time()) // 3_600 * 3_600_000
"""The begin of a window. Kafka soon deletes messages whose own time is long ago."""


async def test_counts_in_a_window_and_restores_its_state(bootstrap, topic, tmp_path):
    python = fetching.python("quix", ("quixstreams==3.28.1",))
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        for start in range(2):
            for number in range(100):
                await producer.send(topic, b"%d" % number, key=b"ab"[number % 2 :][:1], timestamp_ms=TIME_MS)
            await producer.flush()
            await run(python, PROGRAM, bootstrap, topic, tmp_path / f"state{start}")
    async with AIOKafkaConsumer(f"{topic}-counts", bootstrap_servers=bootstrap, auto_offset_reset="earliest") as reader:
        found = [await reader.getone() for _ in range(200)]
    counts = {record.key: json.loads(record.value)["value"] for record in found}
    assert counts == {b"a": 100, b"b": 100}
