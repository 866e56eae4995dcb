"""The Java and Go clients publish with deduplication, with each codec and each way of batching.

A program takes the URL and a key for each message. It prints `read` with the key, size and property of each message.
"""

import asyncio
from collections import Counter

import fetching
import pytest
from cluster.pulsar_load import PROGRAMS
from pulsar_listener.clients.kills_suite import GO_MODULE, JARS

from testing.programs import run
from testing.pulsar import address_of

KEYS = "dcabebac"
"""Batches by key nest and overlap, and the order of the keys is not that of their sequence ids."""
PRODUCERS = 15
COMMANDS = {
    "java": lambda: ["java", "-cp", f"{fetching.jars(*JARS)}/*", PROGRAMS / "Formats.java"],
    "go": lambda: [fetching.go_program(PROGRAMS / "formats.go", GO_MODULE)],
}


@pytest.mark.timeout(fetching.FETCH_S_MAX + 180)
@pytest.mark.parametrize("language", COMMANDS)
async def test_every_message_is_read_once(cluster, broker, native, language):
    for name in "broker1", "broker2":
        await cluster.start_broker(name, pulsar_listen="127.0.0.1:0")
    await native.admin.namespaces.policy("public/default", pulsar_deduplication="on")
    await native.admin.topics.create("table")
    await native.admin.topics.policy("table", cleanup="compact")
    command = await asyncio.to_thread(COMMANDS[language])
    output = await run(*command, f"pulsar://{address_of(broker)}", KEYS, timeout_s=150)
    expected = Counter("read e0" if key == "e" else f"read {key}5000{key}" for key in KEYS * PRODUCERS)
    assert Counter(line for line in output.splitlines() if line.startswith("read ")) == expected
    if language == "java":
        for text in "only messages with a key", "deleted -1 null", "transactions are not supported":
            assert text in output


@pytest.mark.timeout(fetching.FETCH_S_MAX + 180)
async def test_the_java_client_watches_seeks_chunks_and_waits_for_exclusive_access(broker):
    jars = await asyncio.to_thread(fetching.jars, *JARS)
    command = "java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}/*", PROGRAMS / "Features.java"
    assert await run(*command, f"pulsar://{address_of(broker)}", timeout_s=150) == "done\n"
