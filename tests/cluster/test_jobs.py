"""Jobs fail, hang and kill their workers, while workers are replaced and a broker is killed: each is done, or given up.

make cluster-test ONLY='tests/cluster/test_jobs.py -m long'      # 100,000 jobs, 8 workers
"""

import signal
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Self

import pytest
from cluster.harness import POLL_S, Cluster, MetadataKind, Process, backlog, on, pass_time, until
from cluster.jobs import BEGUN, DONE, SUBSCRIPTION, TOPIC, Fate, Note, WorkerConfig, command, fates, notes
from cluster.load import REDELIVERY_S

from magnetar.client import EARLIEST, LATEST
from magnetar.client._fetcher.dead_letter_producer import LOST
from magnetar.client.sync import Client

SEED = 25
SHARDS = 4
JOBS_PER_KEY = 50
DEAD = f"{TOPIC}.{SUBSCRIPTION}.dead"
UNLUCKY_MAX = 1 / 10_000
"""The part of the jobs that may be given up because others have killed their workers again and again."""
CLUSTER: tuple[MetadataKind, int] = ("server", 4)

pytestmark = pytest.mark.together


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    return shared_cluster


@dataclass
class Fleet:
    """Workers, each replaced by a new process when it has ended.

    killed   files of notes of processes that a job has killed
    """

    config: WorkerConfig
    folder: Path
    workers: Sequence[Process]
    killed: set[Path] = field(default_factory=set)

    def __enter__(self) -> Self:
        for worker in self.workers:
            self._start(worker)
        return self

    def __exit__(self, *error: object) -> None:
        for worker in self.workers:
            worker.kill()

    def _start(self, worker: Process) -> None:
        file = self.folder / f"{worker.name}.{worker.starts + 1}.notes"
        file.touch()
        worker.start(command(replace(self.config, notes=str(file))))

    def _notes_of(self, worker: Process) -> Path:
        return self.folder / f"{worker.name}.{worker.starts}.notes"

    def replace_killed(self) -> None:
        for worker in self.workers:
            if not worker.alive:
                assert worker.exit_code == -signal.SIGKILL, worker.tail()
                self.killed.add(self._notes_of(worker))
                self._start(worker)

    def stop(self, worker: Process) -> None:
        """In order, unless a job kills it first."""
        until(f"{worker.name} runs", lambda: worker.lines() or not worker.alive)
        if worker.alive:
            worker.signal(signal.SIGTERM)
        if worker.wait() != 0:
            assert worker.exit_code == -signal.SIGKILL, worker.tail()
            self.killed.add(self._notes_of(worker))

    def replace(self, worker: Process) -> None:
        self.stop(worker)
        self._start(worker)

    def history(self) -> Iterator[tuple[Path, Note]]:
        for file in self.folder.glob("*.notes"):
            for note in notes(file):
                yield file, note


@dataclass(frozen=True)
class Fault:
    begin: float
    end: float


def kill_owner(cluster: Cluster, client: Client) -> Fault:
    """Of some of the jobs; another broker serves them on return."""
    victim = until("the jobs have an owner", lambda: cluster.owner(client, TOPIC))
    begin = time.monotonic()
    cluster.kill(victim)
    until(
        "they have another one",
        lambda: victim not in {shard.owner for shard in client.admin.topics.describe(TOPIC).shards},
    )
    end = time.monotonic() + REDELIVERY_S
    cluster.restart(victim)
    return Fault(begin, end)


def run(cluster: Cluster, client: Client, fleet: Fleet) -> Fault:
    """Until no job is left. Meanwhile each worker is replaced once, and a broker is killed after half of the jobs."""
    jobs, replaced, fault = fleet.config.jobs, 0, None
    while (left := backlog(client, TOPIC, SUBSCRIPTION)) != 0:
        fleet.replace_killed()
        done = 0.0 if left is None else (jobs - left) / jobs
        if fault is None and done >= 0.5:
            fault = kill_owner(cluster, client)
        elif replaced < len(fleet.workers) and done >= (replaced + 1) / (len(fleet.workers) + 1):
            fleet.replace(fleet.workers[replaced])
            replaced += 1
        else:
            pass_time(POLL_S)
    assert fault is not None
    return fault


# --- what must hold ---


def check_repeated(history: Sequence[tuple[Path, Note]], killed: set[Path], fault: Fault) -> int:
    """A job is done again only if a kill came before its acknowledgement was stored. Returns how many were."""
    done: defaultdict[int, list[tuple[float, Path]]] = defaultdict(list)
    for file, note in history:
        if note.what == DONE:
            done[note.job].append((note.time, file))
    repeated = {job: sorted(times) for job, times in done.items() if len(times) > 1}
    for job, times in repeated.items():
        for (first, file), (second, _) in pairwise(times):
            assert file in killed or (first <= fault.end and second >= fault.begin), (
                f"job {job} was done twice: {times}"
            )
    return len(repeated)


def check_order(history: Sequence[tuple[Path, Note]], keys: int) -> None:
    """The first attempt of a job begins when the one before it of its key is done, or has failed for the last time."""
    begun: dict[int, float] = {}
    done: dict[int, float] = {}
    last: dict[int, float] = {}
    for _, note in sorted(history, key=lambda one: one[1].time):
        begun.setdefault(note.job, note.time) if note.what == BEGUN else None
        done.setdefault(note.job, note.time) if note.what == DONE else None
        last[note.job] = note.time
    for job, time_s in begun.items():
        # A job can be given up before its first attempt, if the workers that had received it were killed.
        if (before := next((one for one in range(job - keys, -1, -keys) if one in last), None)) is not None:
            assert done.get(before, last[before]) <= time_s, f"job {job} began before job {before} had ended"


def check(fleet: Fleet, dead: Sequence[tuple[int, str]], fault: Fault) -> None:
    """`dead`: of each dead letter the job, and why it was given up."""
    config = fleet.config
    bad = {job for job, fate in fates(config.jobs, config.seed).items() if fate is not Fate.FAILS_TWICE}
    history = list(fleet.history())
    done = {note.job for _, note in history if note.what == DONE}
    given_up = {job for job, _ in dead}
    assert len(given_up) == len(dead), "a dead letter was stored twice"
    assert not done & bad
    assert given_up >= bad
    assert done | given_up == set(range(config.jobs))
    unlucky = given_up - bad
    assert unlucky <= {job for job, reason in dead if reason == LOST}
    assert len(unlucky) <= config.jobs * UNLUCKY_MAX
    repeated = check_repeated(history, fleet.killed, fault)
    if config.key_ordered:
        check_order(history, config.jobs // JOBS_PER_KEY)
    print(
        f"{len(done)} done, {repeated} of them again after a kill; {len(dead)} dead letters, {len(unlucky)} of them "
        f"because others killed their workers; {len(fleet.killed)} kills"
    )


@on(CLUSTER)
@pytest.mark.parametrize(
    ("jobs", "workers", "after", "hangs_s", "key_ordered"),
    [
        pytest.param(500, 3, 3, 2.0, True, id="500"),
        *(
            pytest.param(100_000, 8, 5, 5.0, ordered, id=name, marks=[pytest.mark.long, pytest.mark.timeout(3600)])
            for name, ordered in (("100000-by-key", True), ("100000", False))
        ),
    ],
)
def test_each_job_is_done_or_becomes_a_dead_letter(
    cluster: Cluster, tmp_path: Path, jobs: int, workers: int, after: int, hangs_s: float, key_ordered: bool
) -> None:
    cluster.heal()
    config = WorkerConfig(cluster.servers, "", jobs, SEED, after, hangs_s, key_ordered)
    fleet = Fleet(config, tmp_path, [Process(f"worker{number}", tmp_path) for number in range(workers)])
    with cluster.connect() as client:
        client.admin.topics.create(TOPIC, shards=SHARDS)
        client.admin.subscriptions.create(TOPIC, SUBSCRIPTION, start=EARLIEST)
        began = time.monotonic()
        with client.producer(TOPIC) as producer:
            keys = [str(job % (jobs // JOBS_PER_KEY)) for job in range(jobs)]
            producer.send_many([b"%d" % job for job in range(jobs)], keys)
        with fleet:
            fault = run(cluster, client, fleet)
            print(f"\n{jobs} jobs in {time.monotonic() - began:.0f} s")
            for worker in fleet.workers:
                fleet.stop(worker)
        with client.reader(DEAD, start=EARLIEST, stop=LATEST) as reader:
            dead = [(int(message.payload), message.properties["dead-letter.reason"]) for message in reader]
        client.admin.topics.delete(TOPIC)
        client.admin.topics.delete(DEAD)
    check(fleet, dead, fault)
