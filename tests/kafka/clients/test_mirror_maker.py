"""A migration from Apache Kafka with MirrorMaker: as the manual says, and with MirrorMaker's defaults."""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import fetching
import pytest
import servers
from confluent_kafka import Producer
from docs.manual import ROOT, blocks_of

from testing.connect_worker import PACKAGES, PATIENCE_S, until
from testing.kafka_user import KafkaUser

MIRROR = ("org.apache.kafka:connect-mirror:4.3.1", *PACKAGES)
TOOLS = ("org.apache.kafka:kafka-tools:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
PROGRAMS = {
    "connect-mirror-maker": (MIRROR, "org.apache.kafka.connect.mirror.MirrorMaker"),
    "kafka-topics": (TOOLS, "org.apache.kafka.tools.TopicCommand"),
    "kafka-configs": (TOOLS, "org.apache.kafka.tools.ConfigCommand"),
    "kafka-consumer-groups": (TOOLS, "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"),
}
FASTER = """
sync.group.offsets.interval.seconds = 2
emit.checkpoints.interval.seconds = 2
offset.flush.interval.ms = 1000
offset.storage.partitions = 1
status.storage.partitions = 1
"""
DEFAULTS = """
clusters = old, new
old->new.enabled = true
topics = .*
replication.policy.class = org.apache.kafka.connect.mirror.IdentityReplicationPolicy
sync.group.offsets.enabled = true
offset-syncs.topic.location = target
emit.heartbeats.enabled = false
"""
PASSWORD = "made-up-password"
JAAS = f'org.apache.kafka.common.security.plain.PlainLoginModule required username="ann" password="{PASSWORD}"'
SASL = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
SERVER = servers.QUICK_CLEANER | {
    "log.retention.ms": -1,
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.plaintext.plain.sasl.jaas.config": f'{JAAS} user_ann="{PASSWORD}";',
}
PARTITIONS = [("orders", 0), ("payments", 0), ("prices", 0), ("prices", 1), ("scans", 0)]
OFFSETS = {
    "connect-warehouse": {("orders", 0): 300},
    "nightly $job": {("orders", 0): 170, ("payments", 0): 2, ("prices", 0): 1, ("prices", 1): 10},
}
CHECK, COPY, SWITCH = (block.text for block in blocks_of(ROOT / "docs/clients/kafka-migration.md"))

pytestmark = pytest.mark.skipif(bool(os.environ.get("REAL_KAFKA")), reason="the new cluster is always Magnetar")


def fill(old: KafkaUser) -> None:
    old.create("orders", {"message.timestamp.type": "LogAppendTime"})
    old.create("payments")
    old.create("scans", {"max.message.bytes": 10 << 20, "cleanup.policy": "compact"})
    old.create("prices", {"cleanup.policy": "compact", "segment.ms": 1000, "min.cleanable.dirty.ratio": 0}, 2)
    old.send("orders", [("k", str(number)) for number in range(300)])
    old.delete_records("orders", 40)
    old.send("scans", [("small", "1")])
    old.send("prices", [("k", "read")])
    old.send("prices", [(str(number % 10), str(number)) for number in range(50)], 1)
    producer = Producer(old.settings | {"transactional.id": "cashier"})
    producer.init_transactions(PATIENCE_S)
    for value in ("first", "aborted", "last"):
        producer.begin_transaction()
        producer.produce("payments", value, headers=[("a", b"1"), ("a", None)])
        producer.flush(PATIENCE_S)
        (producer.abort_transaction if value == "aborted" else producer.commit_transaction)(PATIENCE_S)
    time.sleep(1.1)  # The next message ends the segment.
    old.send("prices", [("9", None)], 1)
    until(lambda: len(old.read("prices", 1)) == 11)
    for group, offsets in OFFSETS.items():
        old.commit(group, offsets)


class Migration:
    """Both clusters, and a shell that has Kafka's tools and the manual's function `compare`."""

    def __init__(self, folder: Path, old: str, new: str) -> None:
        self.folder = folder
        self.old = KafkaUser(old, SASL | {"sasl.username": "ann", "sasl.password": PASSWORD})
        self.new = KafkaUser(new)
        self.login = [f"{name}={value}\n" for name, value in (SASL | {"sasl.jaas.config": f"{JAAS};"}).items()]
        (folder / "client.properties").write_text("".join(self.login))
        for name, (packages, program) in PROGRAMS.items():
            tool = folder / f"{name}.sh"
            tool.write_text(f'#!/bin/sh\nexec java -Xmx512m -cp "{fetching.jars(*packages)}/*" {program} "$@"\n')
            tool.chmod(0o755)
        function = CHECK.splitlines()[0].replace("kafka.example:9092", old).replace("localhost:9092", new)
        self._start = f"PATH={folder}:{Path(sys.executable).parent}:$PATH; {function}; "

    def run(self, *lines: str, exit_code: int = 0) -> str:
        command = ["sh", "-c", self._start + " && ".join(lines)]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        print(done.stdout, done.stderr)
        assert done.returncode == exit_code
        assert PASSWORD not in done.stdout + done.stderr
        return done.stdout

    def mirror_maker(self, settings: str = ""):
        with (self.folder / "move.properties").open("a") as file:
            file.write(settings + FASTER)
        return servers.process(["sh", "-c", f"{self._start}exec {COPY.splitlines()[-1]}"], self.folder)

    def wait_until_copied(self) -> None:
        for partition in PARTITIONS:
            count = len(self.old.read(*partition))
            until(lambda partition=partition, count=count: self.new.end(*partition) >= count)


@pytest.fixture
def migration(tmp_path, bootstrap) -> Iterator[Migration]:
    with servers.kafka(tmp_path, fsync=False, nodes=1, settings=SERVER) as old:
        yield Migration(tmp_path, old, bootstrap)


async def test_the_manual_s_steps_carry_over_messages_settings_and_groups(migration):
    old, new = migration.old, migration.new

    def migrate() -> None:
        fill(old)
        old.send("scans", [("large", os.urandom(5_000_000))])
        assert "retention.ms=-1 comes from the broker" in migration.run(CHECK.splitlines()[1])
        migration.run(*COPY.splitlines()[:-1], "cat topics.sh move.properties")
        with migration.mirror_maker():
            migration.wait_until_copied()
        new.admin.delete_topics(["payments"])["payments"].result()
        migration.run(*(line.replace("compare", "compare --topics 'pay.*'") for line in COPY.splitlines()[:-1]))
        with migration.mirror_maker("new.offset.storage.topic = again\n"):
            migration.wait_until_copied()
        migration.run("compare", exit_code=10)
        assert "The clusters match" in migration.run(*SWITCH.splitlines(), "cat switch.sh")
        assert all(new.read(*partition) == old.read(*partition) for partition in PARTITIONS)
        for group, offsets in OFFSETS.items():
            for partition, offset in offsets.items():
                assert new.read(*partition, new.committed(group)[partition]) == old.read(*partition, offset)
        assert new.describe("orders").items() >= {("retention.ms", "-1"), ("message.timestamp.type", "LogAppendTime")}

    await asyncio.to_thread(migrate)


async def test_the_comparison_reports_what_the_defaults_of_mirror_maker_get_wrong(migration):
    old, new = migration.old, migration.new

    def migrate() -> str:
        fill(old)
        addresses = f"old.bootstrap.servers={old.address}\nnew.bootstrap.servers={new.address}\n"
        with migration.mirror_maker(DEFAULTS + addresses + "".join(f"old.{line}" for line in migration.login)):
            migration.wait_until_copied()
            until(lambda: new.committed("nightly $job"))
            old.send("scans", [("large", os.urandom(2_000_000))])
            until(lambda: any(b"RecordTooLarge" in (one[1] or b"") for one in new.read("mm2-status.old.internal")))
        assert new.describe("scans")["cleanup.policy"] == "compact"
        new.alter("scans", "cleanup.policy", "delete")  # An earlier release rejected all settings of this topic.
        return migration.run("compare --output json", exit_code=10)

    found = [" ".join(one.values()) for one in json.loads(await asyncio.to_thread(migrate))["differences"]]
    for expected in (
        "divergence extra-messages payments:0 1 extra message",
        "divergence setting scans cleanup.policy is 'compact'",
        "divergence setting payments retention.ms is '-1'",
        "divergence group nightly $job on prices:1 old offset 10 is new offset 0, but the group has no offset",
        "divergence group connect-warehouse on orders:0 old offset 300 is new offset 260, but the group has no offset",
        "lag messages scans:0 1 message not copied, from old offset 1; offset 1 has a message of",
    ):
        assert any(line.startswith(expected) for line in found), expected
