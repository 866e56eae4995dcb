"""A busy queue that fits its small disks with 0.6.0 still fits them with the default retention."""

import os
import shutil
from contextlib import ExitStack

import pytest
from cluster.disks import DISK_BYTES, MIB, SETTINGS, mounted
from cluster.harness import Cluster, until
from confluent_kafka import Consumer, TopicPartition

from testing.released_version import released_environment

TOPIC, GROUP = "jobs", "abandoned"
JOB_BYTES = MIB // 2
JOBS_AT_ONCE = 8


class Queue:
    """Publishes numbered jobs, and acknowledges them. Each has to arrive."""

    def __init__(self, client):
        self.client, self.sent, self.handled = client, 0, set()

    def run(self, size_bytes):
        with self.client.producer(TOPIC) as producer, self.client.queue_consumer(TOPIC, subscription="w") as queue:
            for _ in range(size_bytes // JOB_BYTES // JOBS_AT_ONCE):
                for _ in range(JOBS_AT_ONCE):
                    producer.send(os.urandom(JOB_BYTES), key=str(self.sent))
                    self.sent += 1
                while len(self.handled) < self.sent:
                    message = queue.receive(timeout=60)
                    self.handled.add(int(message.key))
                    queue.ack(message)

    @property
    def first_offset(self):
        return self.client.admin.topics.describe(TOPIC).shards[0].start_offset

    def notices(self):
        return " ".join(map(str, self.client.admin.cluster.health().notices))


def commit(cluster, offset):
    consumer = Consumer({"bootstrap.servers": cluster.kafka_servers, "group.id": GROUP, "log_level": 0})
    try:
        consumer.list_topics(TOPIC, timeout=30)
        consumer.commit(offsets=[TopicPartition(TOPIC, 0, offset)], asynchronous=False)
    finally:
        consumer.close()


def upgrade(cluster):
    for name, process in cluster.processes.items():
        assert process.terminate() == 0
        process.inside = ()
        cluster.restart(name)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_an_upgraded_queue_keeps_running_with_an_abandoned_group_and_a_lost_bookie(tmp_path):
    variables = released_environment(tmp_path / "released")
    with ExitStack() as stack:
        disks = {f"bookie{number}": tmp_path / f"disk{number}" for number in range(4)}
        for disk in disks.values():
            disk.mkdir()
            stack.enter_context(mounted(disk))
        settings = {**SETTINGS, "broker": {**SETTINGS["broker"], "trim_interval_s": 1}}
        folders = {name: disk / "data" for name, disk in disks.items()}
        cluster = Cluster(tmp_path / "cluster", bookies=4, brokers=1, kafka=True, settings=settings, folders=folders)
        for process in cluster.processes.values():
            process.inside = ("env", *(f"{key}={value}" for key, value in variables.items()))
        client = stack.enter_context(stack.enter_context(cluster).connect())
        queue = Queue(client)
        client.admin.topics.create(TOPIC)
        client.admin.topics.policy(TOPIC, auto="off")
        queue.run(32 * MIB)
        until("0.6.0 deletes finished jobs", lambda: queue.first_offset)
        upgrade(cluster)
        client.admin.cluster.raise_level()
        until("the default applies", lambda: client.admin.topics.policy(TOPIC).retention)

        queue.run(32 * MIB)
        first, abandoned_at = queue.first_offset, queue.sent
        commit(cluster, abandoned_at)
        queue.run(DISK_BYTES // 4)
        assert queue.first_offset == first < abandoned_at, "with room, finished jobs stay"

        while queue.first_offset == first:
            assert queue.sent * JOB_BYTES < 2 * DISK_BYTES, "nothing was yielded"
            queue.run(16 * MIB)
        assert queue.first_offset <= abandoned_at, "the group holds back what it has not read"
        until("health says how far back the topic reaches", lambda: "reach back only to" in queue.notices())
        assert GROUP not in queue.notices()

        client.admin.cluster.repair(delay=1)
        cluster.kill("bookie3")
        shutil.rmtree(folders["bookie3"])
        queue.run(DISK_BYTES)
        assert queue.first_offset > abandoned_at
        until("health names the group", lambda: f"group {GROUP} has lost" in queue.notices())

        def lost_copies():
            return sum(one.ledgers for one in client.admin.bookies.list() if one.id == "bookie3")

        until("the lost bookie's copies are replaced", lambda: not lost_copies(), 180)
        assert [one.state for one in client.admin.bookies.list() if one.id != "bookie3"] == ["WRITABLE"] * 3
        assert queue.handled == set(range(queue.sent))
        client.admin.subscriptions.create(TOPIC, "renamed")
        assert client.admin.subscriptions.describe(TOPIC, "renamed").backlog_messages == 0
