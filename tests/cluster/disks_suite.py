"""Power cuts and full disks, with a real file system for each server. Needs root, xfsprogs and eatmydata.

A cut freezes all servers, stops their file systems without writing the journals or the cached pages, kills the servers
and mounts the file systems again. It models neither torn sectors nor a drive that loses its own cache. Replicas could
hide a loss, so no bookie may find its store incomplete either.
"""

import json
import os
import random
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from cluster.harness import MAGNETAR, METADATA, Cluster, pass_time, until
from cluster.load import Load

from magnetar.client import EARLIEST
from testing.disk_images import Disk
from testing.ports import free_port

FAULTS = int(os.environ.get("FAULTS") or 3)
SEED = int(os.environ.get("SEED") or 1)
DISK_BYTES = 2 << 30
INCOMPLETE = "the store may have lost entries"
BOOKIE = {"memory_bytes": "16MiB", "gc_interval_s": 1, "lease_s": 10}
"""The small memory makes a bookie flush and reuse its logs often."""

pytestmark = pytest.mark.together
on_both = pytest.mark.parametrize("kind", ["ext4", "xfs"])
patient = pytest.mark.timeout(300 + 200 * FAULTS)


class Hosts(Cluster):
    """A cluster on disks of its own. Without bookies, its only process is a standalone server."""

    def __init__(self, folder, *, log_disks=False, bookie=BOOKIE, broker=None, **options):
        settings = {"bookie": bookie, "broker": {"segment_bytes": "4MiB", "lease_s": 10, **(broker or {})}}
        super().__init__(folder, brokers=1, settings=settings, **options)
        self.rng, self.disks = random.Random(SEED), {}
        self.disk_names = [METADATA, *self.bookies]
        for name in self.bookies if log_disks else ():
            self.disk_names.append(f"{name}-log")
            self._settings[name] = {"wal_dir": self.data_dir(f"{name}-log")}
        if not self.bookies:
            del self.processes[METADATA]
        self._addresses |= {name: f"127.0.0.1:{free_port()}" for name in (*self.bookies, *self.brokers)}

    def data_dir(self, name):
        return self.folder / name / "data"

    def _command(self, name):
        if self.bookies:
            return super()._command(name)
        options = f"--port {self.servers.rpartition(':')[2]} --http-port 0 --no-console --no-gateway --output json"
        return [MAGNETAR, "standalone", "--data-dir", str(self.data_dir(METADATA)), *options.split()]

    def wait_ready(self, name):
        if self.bookies:
            super().wait_ready(name)
        else:
            ready = json.loads(until("the server is ready", self.processes[name].first_line))
            self._http[name] = ready["http"].removeprefix("http://")

    def launch_all(self):
        if self.bookies:
            self.restart(METADATA)
        for name in (*self.bookies, *self.brokers):
            self.launch(name)

    def start(self):
        self.launch_all()
        for name in self.processes:
            self.wait_ready(name)

    def cut(self):
        for name in self.processes:
            self.pause(name)
        for disk in self.disks.values():
            disk.cut()
        self.kill_all()
        for disk in self.disks.values():
            disk.remount()

    def check_stores(self):
        for process in self.processes.values():
            assert process.alive, process.tail()
            assert INCOMPLETE not in process.log.read_text(), f"{INCOMPLETE}: {process.tail()}"


@contextmanager
def hosts(folder, kind, **options):
    with ExitStack() as stack:
        cluster = Hosts(folder, **options)
        cluster.disks = {
            name: stack.enter_context(Disk(folder / name, kind, DISK_BYTES)) for name in cluster.disk_names
        }
        yield stack.enter_context(closing(cluster))


@contextmanager
def judged_load(cluster, judge):
    cluster.start()
    with closing(Load(cluster, cluster.folder, shards=2, per_s=200)) as load, cluster.connect() as client:
        client.admin.cluster.undo_window(period=0)
        load.start()
        yield load, client
        load.run_until_answered(500)
        cluster.check_stores()
        judge(load)
        until("the cluster is healthy", lambda: client.admin.cluster.health(fresh=True).healthy, 120)


def catch(what, condition):
    """Like `until`, for states that last only milliseconds."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(FileNotFoundError):
            if condition():
                return
        time.sleep(0.003)
    pytest.fail(f"never saw {what}")


# Each of these functions returns while the servers do that work.


def publishing(cluster, client, topic):
    client.admin.topics.create(topic)
    client.admin.subscriptions.create(topic, "keep", start=EARLIEST)
    with client.producer(topic) as producer:
        producer.send_many([os.urandom(60_000) for _ in range(cluster.rng.randrange(250, 400))])


def deleting(cluster, client, topic):
    publishing(cluster, client, topic)
    client.admin.topics.delete(topic)
    pass_time(cluster.rng.random())


def rewriting(cluster, client, topic):
    def compactions():
        return (cluster.data_dir("bookie0") / "store/rocksdb/LOG").read_text().count('"ManualCompaction"')

    publishing(cluster, client, topic)
    before = compactions()
    client.admin.topics.delete(topic)
    catch("a rewrite", lambda: compactions() != before)


def copying(cluster, client, topic):
    """Drains a bookie that has the new messages. The broker writes to only three of the four."""
    for bookie in cluster.bookies:
        client.admin.bookies.undrain(bookie)
    publishing(cluster, client, topic)
    held = Counter(bookie for ledger in client.admin.ledgers.list(topic) for bookie in ledger.fragments[0].bookies)
    client.admin.bookies.drain(max(held, key=held.get))
    catch("a copied table", lambda: any(cluster.folder.glob("bookie?/data/store/incoming-table")))


def merging(cluster, client, topic):
    until("a merge", lambda: cluster.metric("broker0", "magnetar_broker_segment_merge_written_bytes_total"))
    pass_time(cluster.rng.random() / 5)


SCENARIOS = {
    "standalone": (deleting, {"bookies": 0}),
    "publishing": (publishing, {"metadata": "etcd"}),
    "deleting": (deleting, {}),
    "rewriting": (rewriting, {}),
    "log_disks": (rewriting, {"log_disks": True}),
    # A copied table needs room for several batches.
    "copying": (copying, {"bookies": 4, "bookie": BOOKIE | {"memory_bytes": "64MiB"}}),
    "merging": (merging, {"broker": {"segment_s": 0.25, "trim_interval_s": 1}}),
}


def cut_during(work, cluster, judge):
    with judged_load(cluster, judge) as (load, client):
        for number in range(FAULTS):
            work(cluster, client, f"extra{number}")
            with load.fault("power cut", redelivers=True):
                cluster.cut()
                cluster.start()
                cluster.check_stores()
                load.run_until_answered(600)


@patient
@on_both
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_power_cut_loses_nothing(tmp_path, judge, kind, scenario):
    work, options = SCENARIOS[scenario]
    with hosts(tmp_path, kind, **options) as cluster:
        cut_during(work, cluster, judge)


@patient
@on_both
@pytest.mark.parametrize("bookies", [0, 3])
def test_a_power_cut_while_the_stores_are_created_or_opened_needs_no_operator(tmp_path, judge, kind, bookies):
    def logs():
        return {file.stat().st_mtime_ns for file in tmp_path.glob("*/data/**/store/rocksdb/LOG")}

    with hosts(tmp_path, kind, bookies=bookies) as cluster:
        for _ in range(FAULTS):
            before = logs()
            cluster.launch_all()
            catch("a store that opens", lambda before=before: logs() - before)
            pass_time(cluster.rng.random() ** 2 / 4)
            cluster.cut()
        with judged_load(cluster, judge):
            pass


@patient
@on_both
def test_a_power_cut_is_noticed_if_bookies_skip_their_fsyncs(tmp_path, judge, kind):
    """This is the control, which shows that a cut does drop what was not synced."""
    with hosts(tmp_path, kind, programs={"bookie": ["eatmydata", MAGNETAR]}) as cluster:
        with pytest.raises(AssertionError, match=f"{INCOMPLETE}|store is damaged|directory is empty|without a cookie"):
            cut_during(publishing, cluster, judge)
        assert cluster.processes["bookie0"].starts > 1


@patient
@on_both
@pytest.mark.parametrize("scenario", [name for name in SCENARIOS if name != "merging"])
def test_a_filled_disk_ends_no_server(tmp_path, judge, kind, scenario):
    work, options = SCENARIOS[scenario]
    with hosts(tmp_path, kind, **options) as cluster, judged_load(cluster, judge) as (load, client):
        disks, servers = [*cluster.disks.values()][bool(cluster.bookies) :], cluster.bookies or cluster.brokers
        for number in range(FAULTS):
            work(cluster, client, f"extra{number}")
            some = cluster.rng.sample(disks, cluster.rng.randint(1, len(disks))) if number else disks
            with load.fault("filled disks", redelivers=True):
                with ExitStack() as stack:
                    for disk in some:
                        stack.enter_context(disk.filled())
                    for _ in range(cluster.rng.randint(5, 15)):
                        pass_time(cluster.rng.random())
                        cluster.rng.choice(some).fill()
                cluster.check_stores()
                until("writable", lambda: not any(cluster.metric(one, "magnetar_bookie_read_only") for one in servers))
                load.run_until_answered(600)
