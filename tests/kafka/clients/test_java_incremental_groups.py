"""The Java client and Kafka's console tools with `group.protocol=consumer`."""

import asyncio
import os
from pathlib import Path

import fetching
import pytest

from magnetar.catalog.partitions import Partitions
from testing.broker_world import eventually
from testing.kafka_client import GROUP
from testing.programs import run

PACKAGES = ("org.apache.kafka:kafka-tools:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
PROGRAM = Path(__file__).parent / "programs/IncrementalGroup.java"


def java(*arguments: object, stdin: str = ""):
    return run("java", "-Xmx256m", "-cp", f"{fetching.jars(*PACKAGES)}/*", *arguments, stdin=stdin, timeout_s=240)


@pytest.mark.skipif(bool(os.environ.get("REAL_KAFKA")), reason="the test kills one of Magnetar's brokers")
async def test_a_group_switches_its_protocol_and_survives_its_coordinator(cluster, broker):
    brokers = [broker, await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")]
    await eventually(lambda: all(len(one.view.brokers()) == 2 for one in brokers))
    await broker.topics.create("public/default/orders", 4, Partitions())
    program = asyncio.create_task(java(PROGRAM, ",".join(f"127.0.0.1:{one.protocols[0].port}" for one in brokers)))
    while not program.done() and await broker.topics.find("public/default/kill") is None:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    for one in brokers:
        if any(GROUP in shard.groups for shard in one.protocols[0]._coordinator.loaded()):
            await cluster.kill(one)
            await cluster.end_session(one)
            break
    assert await program == "20 of 20\n"
    assert len(cluster.brokers) == 1


async def test_the_console_tools_consume_and_describe(bootstrap, topic):
    async def tool(name, *arguments, stdin=""):
        return await java(f"org.apache.kafka.tools.{name}", "--bootstrap-server", bootstrap, *arguments, stdin=stdin)

    await tool("ConsoleProducer", "--topic", topic, stdin="a\nb")
    reading = ("--topic", topic, "--group", topic, "--from-beginning", "--max-messages", "2")
    protocol = ("--command-property", "group.protocol=consumer")
    assert (await tool("consumer.ConsoleConsumer", *reading, *protocol)).split() == ["a", "b"]
    described = await tool("consumer.group.ConsumerGroupCommand", "--describe", "--group", topic)
    assert [topic, topic, "0", "2", "2", "0"] in [line.split()[:6] for line in described.splitlines()]
    assert [topic, "Consumer", "consumer"] in [
        line.split() for line in (await tool("GroupsCommand", "--list")).splitlines()
    ]
