"""Stateful frameworks recover their exact state from changelogs that they have created with their default settings."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import fetching
import pytest
import servers
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from cluster.harness import Cluster

from magnetar.client import connect
from magnetar.managed_log.settings import LogSettings

PROGRAMS = Path(__file__).parent / "programs"
STREAMS = ("org.apache.kafka:kafka-streams:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
FAUST = ("faust-streaming==0.15.6", "aiokafka==0.14.0")
JOBS = {
    "quix": lambda: [fetching.python("quix", ("quixstreams==3.28.1",)), PROGRAMS / "quix_recovery.py"],
    "faust": lambda: [fetching.python("faust", FAUST), PROGRAMS / "faust_recovery.py"],
    "streams": lambda: ["java", "-Xmx256m", "-cp", f"{fetching.jars(*STREAMS)}/*", PROGRAMS / "ExactCount.java"],
}
WORDS = [f"word{number}" for number in range(120)]
PATIENCE_S = 150.0


@pytest.fixture(scope="module")
def three_brokers(tmp_path_factory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), brokers=3, kafka=True) as cluster:
        yield cluster


@pytest.mark.parametrize("job", list(JOBS))
async def test_the_state_survives_the_loss_of_the_job_its_disk_and_a_broker(three_brokers, tmp_path, job):
    cluster, rng, expected = three_brokers, Random(0), Counter()

    def on_empty_disk(name: str):
        (tmp_path / name).mkdir()
        command = [*JOBS[job](), cluster.kafka_servers, job, tmp_path / name / "state"]
        return servers.process(list(map(str, command)), tmp_path / name)

    async def publish() -> None:
        expected.update(words := WORDS + rng.choices(WORDS, k=30))
        async with AIOKafkaProducer(bootstrap_servers=cluster.kafka_servers, enable_idempotence=True) as producer:
            await asyncio.gather(*[await producer.send(job, word.encode(), word.encode()) for word in words])

    async def is_committed() -> bool:
        async with AIOKafkaConsumer(bootstrap_servers=cluster.kafka_servers, group_id=f"{job}-count") as consumer:
            return sum([await consumer.committed(TopicPartition(job, n)) or 0 for n in range(3)]) == expected.total()

    async def catch_up(running) -> None:
        """Waits until the job has the right counts and has committed all of its input."""
        for _ in range(int(PATIENCE_S)):
            counts = {word: int(line.split()[1]) for word, line in output.items()}
            if counts == expected and await is_committed():
                return
            assert running.poll() is None
            await asyncio.sleep(1)
        assert counts == expected
        pytest.fail("the job does not commit")

    async with connect(cluster.servers, timeout=PATIENCE_S) as client:
        for topic in (job, f"{job}-counts"):
            await client.admin.topics.create(topic, partitions=3)
        async with client.table(f"{job}-counts") as output:
            with on_empty_disk("first") as running:
                for _ in range(2):
                    await publish()
                    await catch_up(running)
                names = await client.admin.topics.list()
                [changelog] = [name for name in names if "changelog" in name and job in name]
                await client.admin.topics.compact(changelog, wait=True, force=True)
                (tmp_path / "first/crash").touch()
                await publish()
                if job != "quix":
                    await asyncio.sleep(0.3)
                    running.kill()
                await asyncio.to_thread(running.wait, PATIENCE_S)
            await client.admin.topics.compact(changelog, wait=job != "streams")  # Its transaction may be open.
            owner = (await client.admin.topics.describe(changelog)).shards[0].owner
            await asyncio.to_thread(cluster.kill, owner)
            await asyncio.sleep(2 * LogSettings().compaction_interval_s)
            with on_empty_disk("second") as running:
                await publish()
                await catch_up(running)
                running.kill()
    cluster.restart(owner)  # A process ends with the thread that started it, and the next test needs this broker.
