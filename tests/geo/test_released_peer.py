"""Two clusters are upgraded one after the other, so this version replicates to and from the released one."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest
from pydantic import BaseModel

from magnetar.client.sync import EARLIEST, LATEST, MessageId, connect
from testing.ports import free_ports
from testing.released_version import released_environment

NAMESPACE = "public/default"
PATIENCE_S = 60

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


class Job(BaseModel):
    number: int


@pytest.fixture
def released(tmp_path: Path) -> Mapping[str, str]:
    return released_environment(tmp_path / "released")


class Region:
    """A standalone server that can be restarted with either version."""

    def __init__(self, folder: Path, name: str, stack: ExitStack, version: Mapping[str, str]) -> None:
        self.name, self._folder, [self._port] = name, folder / name, free_ports(1)
        self.context = folder / f"{name}.toml"
        self.context.write_text(f'server = "127.0.0.1:{self._port}"\n')
        stack.callback(self.kill)
        self.start(version)
        self.client = stack.enter_context(connect(f"127.0.0.1:{self._port}", timeout=PATIENCE_S))
        self.admin = self.client.admin

    def start(self, version: Mapping[str, str]) -> None:
        options = f"--data-dir={self._folder}", f"--port={self._port}", "--http-port=0", "--output=json"
        command = [sys.executable, "-m", "magnetar", "standalone", *options]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, env={**os.environ, **version})
        assert self._process.stdout is not None
        json.loads(self._process.stdout.readline())

    def kill(self) -> None:
        with self._process:
            self._process.kill()

    def work(self, number: int) -> MessageId:
        """Leaves the job `number` unacknowledged and scheduled, next to a finished one and a cancelled one."""
        with self.client.producer("jobs", schema=Job) as producer:
            kept, done = (producer.send(Job(number=one), key=str(one)) for one in (number, -number))
            self.admin.subscriptions.skip("jobs", "workers", id=done)
            producer.send(Job(number=number), deliver_after="1d")
            assert producer.cancel(producer.send(Job(number=-number), deliver_after="1d"))
        return kept

    def original_ids(self) -> list[tuple[int, MessageId]]:
        with self.client.reader("jobs", start=EARLIEST, stop=LATEST, schema=Job) as reader:
            return sorted((one.value.number, one.original_id) for one in reader)

    def switch_to(self, peer: Region, jobs: int) -> None:
        """Makes the peer the primary, and checks that it has the results of `work` up to this job."""
        self.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
        self.admin.geo.switch(NAMESPACE, peer.name)
        assert [number for number, _ in peer.original_ids()] == [*range(-jobs, 0), *range(1, jobs + 1)]
        for names in (("jobs", "workers"), ("jobs.later", "schedule")):
            here, there = (
                sorted(one.message.payload for one in site.admin.subscriptions.peek(*names)) for site in (self, peer)
            )
            assert (len(there), there) == (jobs, here)


def test_replication_works_in_both_directions_at_each_step_of_an_upgrade(
    tmp_path: Path, released: Mapping[str, str]
) -> None:
    with ExitStack() as stack:
        east, west = (Region(tmp_path, name, stack, released) for name in ("east", "west"))
        east.admin.geo.add_peer("west", west.context)
        west.admin.geo.add_peer("east", east.context)
        east.admin.geo.enable(NAMESPACE, "west")
        east.admin.topics.create("jobs")
        east.admin.topics.policy("jobs", retention="1d", ttl="1d")
        east.admin.subscriptions.create("jobs", "workers", type="queue", start=EARLIEST)
        east.admin.topics.create("prices")
        east.admin.topics.policy("prices", cleanup="compact")
        first = east.work(1)

        east.kill()
        east.start({})
        east.switch_to(west, 1)
        west.work(2)
        west.switch_to(east, 2)
        assert east.admin.geo.verify(NAMESPACE, max_lag=PATIENCE_S).differences == ()

        assert east.admin.cluster.level().level > west.admin.cluster.level().level == 12
        east.admin.subscriptions.create("prices", "euros", where={"currency": "EUR"})
        east.admin.topics.split("jobs")
        west.kill()
        east.work(3)
        west.start(released)
        east.switch_to(west, 3)
        assert [one.subscription for one in west.admin.subscriptions.list("prices")] == ["euros"]
        west.work(4)
        west.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)

        west.kill()
        east.admin.geo.failover(NAMESPACE)
        last = east.work(5)
        west.start({})
        west.admin.geo.reseed("jobs", accept_loss=True)
        east.switch_to(west, 5)
        assert {(1, first), (5, last)} <= set(east.original_ids()) & set(west.original_ids())
        assert west.admin.geo.verify(NAMESPACE, max_lag=PATIENCE_S).differences == ()
