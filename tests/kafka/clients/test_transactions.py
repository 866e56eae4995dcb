"""The transactions of the Java clients, Sarama and kafkajs."""

from contextlib import AsyncExitStack
from pathlib import Path

import fetching
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.errors import ProducerFenced

from testing.kafka_transactions import SCENARIO, check_scenario, values
from testing.programs import run

PROGRAMS = Path(__file__).parent / "programs"


def java(package: str) -> tuple[object, ...]:
    classes = f"{fetching.jars(package, 'org.slf4j:slf4j-nop:1.7.36')}/*"
    return "java", "-Xmx256m", "-cp", classes, PROGRAMS / "Transactions.java"


COMMANDS = {
    "java-2.1": lambda: java("org.apache.kafka:kafka-clients:2.1.1"),
    "java-3.9": lambda: java("org.apache.kafka:kafka-clients:3.9.2"),
    "java-4.4": lambda: java("org.apache.kafka:kafka-tools:4.4.0"),
    "sarama": lambda: (fetching.go_program(PROGRAMS / "sarama_transactions.go", "github.com/IBM/sarama@v1.62.0"),),
    "kafkajs": lambda: ("node", PROGRAMS / "kafkajs_transactions.mjs"),
}


@pytest.fixture
def command(request: pytest.FixtureRequest) -> tuple[object, ...]:
    return COMMANDS[request.param]()


@pytest.mark.parametrize("command", list(COMMANDS), indirect=True)
async def test_commits_with_offsets_aborts_and_is_fenced(command, bootstrap, topic):
    async with AsyncExitStack() as stack:
        admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
        stack.push_async_callback(admin.close)
        await admin.start()
        await admin.create_topics([NewTopic(topic, 2, 1)])
    packages = fetching.node_packages("kafkajs@2.2.4")
    assert (await run(*command, bootstrap, topic, PACKAGES=str(packages))).split() == SCENARIO
    await check_scenario(bootstrap, topic)


async def test_the_console_tool_describes_and_terminates_a_transaction(bootstrap, topic):
    async def tool(*arguments: str) -> list[list[str]]:
        *command, _ = COMMANDS["java-4.4"]()
        program = "org.apache.kafka.tools.TransactionsCommand"
        output = await run(*command, program, "--bootstrap-server", bootstrap, *arguments)
        return [line.split() for line in output.splitlines()[1:]]

    settings = {"transactional_id": topic, "transaction_timeout_ms": 900_000}
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, **settings) as producer:
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"open", partition=0)
        [[name, _, producer_id, state]] = await tool("list")
        assert (name, state) == (topic, "Ongoing")
        [described] = await tool("describe", "--transactional-id", topic)
        assert (described[2], described[-1]) == (producer_id, f"{topic}-0")
        [active] = await tool("describe-producers", "--topic", topic, "--partition", "0")
        assert (active[0], active[-1]) == (producer_id, "0")
        await tool("forceTerminateTransaction", "--transactionalId", topic)
        with pytest.raises(ProducerFenced):
            await producer.commit_transaction()
    assert await values(bootstrap, topic) == []
