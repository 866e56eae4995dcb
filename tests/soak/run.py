"""Runs one cluster for a long time, with a fault every minute: `make suite NAME=soak`.

The run fails if a message goes wrong (`accounting.py`), if the use of a resource keeps growing (`levelling.py`), if a
ledger outlives its retention (`ledger_ages.py`), if a client gets an unexpected error, if a process exits or logs a
traceback, or if the cluster is not healthy at the end. It continues after a failure. Its folder under build/soak keeps
`report.txt`, `samples.jsonl`, `logs/` and `probes/`.

The cluster has TLS, access control, short retention, tiered storage, a peer cluster, Kafka clients, a gateway and
pipelines. Topics and clients come and go, and each fault kills, pauses, restarts or drains a process, or makes a host
slow (`hosts.py`). Only a run of at least 45 minutes checks that memory, tasks, threads, file descriptors, metadata and
disk use level off, and that the situation of each check has occurred. The run does not cover etcd, network partitions,
failovers to the peer, table sinks or PostgreSQL mirrors.

Some clients are blocking (`blocking.py`) or relayed (`relayed.py`), deletions are undone (`mistakes.py`), and
subscriptions are paused (`pauses.py`). The cluster gains bookies, and a replication policy is raised (`growth.py`).
A fair queue serves a large tenant and several small ones (`fair.py`). A second cluster has the default retention on
small disks (`yielding.py`), which need root and 2 GiB of memory.

`TOPICS=500` sets the number of additional topics that native, Kafka and Pulsar clients keep active (`many_topics.py`).
`FILL_GB=3` sets the data that is stored first (`filling.py`). Its three copies need 9 GB of disk.
"""

import argparse
import asyncio
import json
import logging
import os
import random
import re
import sys
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

import structlog
from soak import (
    churn,
    fair,
    faults,
    filling,
    growth,
    hosts,
    levelling,
    many_topics,
    native,
    plants,
    protocols,
    sampling,
    yielding,
)
from soak.accounting import Account
from soak.blocking import blocking
from soak.deployment import TIMEOUT_S, Deployment
from soak.ledger_ages import LATE_S_MAX, LedgerAges
from soak.mistakes import mistakes
from soak.pauses import pauses
from soak.probe import probe_every_loop
from soak.relayed import relayed
from soak.small_cluster import SmallCluster
from soak.trial import Trial

from magnetar.client import connect

SAMPLE_S = 13.0
"""No divisor of a minute, so that the samples fall into all phases of a fault."""
TOPICS_PER_PAUSE = 200
"""Each sample lists all metadata, so the pause grows by SAMPLE_S for this many topics."""
OVERDUE_MINUTES = 5
JUDGED_MINUTES_MIN = 45
"""A shorter run is still warming up in its middle third."""
END_S = 180
THREADS = 8
TRACEBACK = re.compile(r'Traceback \(most recent call last\)|"exception": \[')
"""As Python prints it, and as the servers log it."""


async def sample_once(trial: Trial, samples: list[levelling.Sample], ages: LedgerAges) -> None:
    began_s = time.time()
    found, records = await sampling.sample(trial.cluster)
    if records is not None:
        found["aging"] = len(records.aged)
        if problem := ages.problem(records.aged, records.first_time_us / 1e6, began_s, time.time()):
            trial.report("retention is late", problem)
    samples.append(found)
    with (trial.cluster.folder / "samples.jsonl").open("a") as file:
        print(json.dumps({"time": time.strftime("%T"), **found}), file=file)


async def run(trial: Trial, small: SmallCluster, options: argparse.Namespace) -> None:
    minutes, topics, is_long = options.minutes, options.topics, options.minutes >= JUDGED_MINUTES_MIN
    samples: list[levelling.Sample] = []
    ages = LedgerAges(options.retention_s, trial.cluster.segment_s, options.late_s)
    sample = partial(sample_once, trial, samples, ages)
    small_disks = yielding.Yielding(trial, small)
    with trial.recording("the start of the topics on small disks"):
        await small_disks.start()
    with trial.recording("filling"):
        await filling.fill(trial, options.fill_gb)
    for application in (
        *native.APPLICATIONS,
        *protocols.APPLICATIONS,
        *churn.APPLICATIONS,
        blocking,
        relayed,
        mistakes,
        pauses,
        fair.fair,
    ):
        with trial.recording(application.__name__):
            await application(trial)
    with trial.recording("many topics"):
        await many_topics.start(trial, topics, ages.retention_s)
    await sample()
    trial.sender("sampling", sample, SAMPLE_S * (1 + topics // TOPICS_PER_PAUSE))
    faults.start(trial, options.fault_every_s, minutes)
    await watch(trial, minutes, samples)
    judge_resources(trial, samples, is_long=is_long)
    trial.say(f"retention deleted {ages.deleted:,} ledgers; the oldest was closed for {ages.oldest_s:.0f} s")
    if is_long and topics and not ages.deleted:
        trial.report("retention was not checked", "no ledger of the many topics was seen to be deleted")
    await finish(trial)
    judge_situations(trial, is_long=is_long)
    with trial.recording("reading the unfinished messages on small disks"):
        await small_disks.verify()
    with trial.recording("reading the filled topics"):
        await filling.verify(trial, options.fill_gb)
    with trial.recording("the check of added bookies and copies"):
        await growth.verify(trial)
    with trial.recording("the last health check"):
        await wait_until_healthy(trial)
    for name, process in (*trial.cluster.processes.items(), *small.processes.items()):
        if count := len(TRACEBACK.findall(process.log.read_text(errors="replace"))):
            trial.report(f"traceback in {name}", f"{count} in {process.log}")


async def watch(trial: Trial, minutes: float, samples: list[levelling.Sample]) -> None:
    """Prints the progress each minute, and reports the messages that are overdue and the senders that are stuck."""
    began, cpu_s = time.monotonic(), sampling.cpu_s()
    marks: deque[list[tuple[Account, int, int]]] = deque()
    for minute in range(1, int(minutes) + 1):
        await asyncio.sleep(began + 60 * minute - time.monotonic())
        marks.append([(account, account.sent, account.confirmed) for account in trial.accounts])
        for account, sent, confirmed in marks.popleft() if len(marks) > OVERDUE_MINUTES else ():
            account.expect(sent)
            if account.confirmed == confirmed:
                trial.report(f"no progress in {account.name}", f"nothing was confirmed for {OVERDUE_MINUTES} minutes")
        totals: Counter[str] = Counter()
        for series, value in samples[-1].items():
            totals[series.partition(" ")[0]] += value
        before_s, cpu_s = cpu_s, sampling.cpu_s()
        trial.say(
            f"minute {minute}: {sum(account.confirmed for account in trial.accounts):,} messages, "
            f"{totals['memory'] >> 20} MiB of memory, {totals['tasks']} tasks, {totals['descriptors']} descriptors, "
            f"{totals['keys'] or 'unknown'} keys, {totals['aging']} aging ledgers, {totals['disk'] >> 20} MiB on disk, "
            f"{(cpu_s - before_s) / 60:.2f} cores, {trial.findings.total()} failures"
        )
    await asyncio.sleep(began + 60 * minutes - time.monotonic())


def judge_resources(trial: Trial, samples: list[levelling.Sample], *, is_long: bool) -> None:
    trial.say(f"process ids, for probes/: {sampling.pids(trial.cluster)}")
    if not is_long:
        trial.say(f"growth is judged only in runs of at least {JUDGED_MINUTES_MIN} minutes")
        return
    trial.say("the median in each third of the run:")
    for series in sampling.series(trial.cluster):
        medians = [median(third) for third in levelling.thirds(samples, series) if third]
        if any(medians):
            trial.say(f"{series:28}" + "".join(f"{value:16,.0f}" for value in medians))
        if problem := levelling.growth(samples, series):
            trial.report(f"{series} did not level off", problem)


def judge_situations(trial: Trial, *, is_long: bool) -> None:
    for situation in (*hosts.SITUATIONS, *yielding.SITUATIONS, *fair.SITUATIONS):
        trial.say(f"{trial.situations[situation]:,} times: {situation}")
        if is_long and not trial.situations[situation]:
            trial.report("a situation did not occur", situation)


async def finish(trial: Trial) -> None:
    """Stops the senders, waits for their messages, and stops the receivers."""
    trial.ending.set()
    await asyncio.wait(trial.senders, timeout=END_S)
    for _ in range(END_S):
        if not any(account.missing(account.sent) for account in trial.accounts):
            break
        await asyncio.sleep(1)
    for account in trial.accounts:
        account.expect(account.sent)
        trial.say(f"{account.name}: {account.confirmed:,} confirmed, {account.redelivered:,} redelivered")
    for task in trial.receivers:
        task.cancel()
    await asyncio.wait(trial.receivers, timeout=END_S)
    for task in (*trial.senders, *trial.receivers):
        if task.cancel():
            trial.report(f"{task.get_name()} hangs", f"it did not end within {END_S} s")
    trial.say(f"completed rounds: {dict(trial.rounds)}")


async def wait_until_healthy(trial: Trial) -> None:
    deadline = time.monotonic() + END_S
    while not (health := await trial.admin.cluster.health()).healthy:
        assert time.monotonic() < deadline, health.problems
        await asyncio.sleep(2)


async def main(cluster: Deployment, small: SmallCluster, options: argparse.Namespace) -> int:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    async with connect(timeout=TIMEOUT_S) as client:
        trial = Trial(cluster, client, options.seed)
        trial.say(f"seed {options.seed}, folder {cluster.folder}")
        try:
            await run(trial, small, options)
        finally:
            trial.ending.set()  # After Ctrl-C, a sender whose cleanup fails would otherwise start another round.
        trial.say(f"FAILED: {dict(trial.findings)}" if trial.findings else "passed")
    return 1 if trial.findings else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--fault-every-s", type=float, default=60)
    parser.add_argument("--topics", type=int, default=9, help="active topics that the three protocols share")
    parser.add_argument("--fill-gb", type=float, default=3, help="the data that is stored before the run")
    parser.add_argument("--retention-s", type=float, default=many_topics.RETENTION_S, help="of the active topics")
    parser.add_argument("--late-s", type=float, default=LATE_S_MAX, help="how long a ledger may outlive its retention")
    parser.add_argument("--plant", nargs="+", default=(), choices=plants.PLANTS, help="bugs that make the run fail")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="repeats the order of the faults")
    parser.add_argument("--folder", type=Path, default=Path("build/soak", time.strftime("%Y%m%d-%H%M%S")))
    arguments = parser.parse_args()
    if os.geteuid():
        parser.error("the small disks cannot be mounted: run this as root")
    os.environ[plants.VARIABLE] = " ".join(arguments.plant)
    arguments.folder.joinpath("logs").mkdir(parents=True)
    logging.basicConfig(filename=arguments.folder / "logs/clients.log", format="%(asctime)s %(name)s %(message)s")
    structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())
    with (
        Deployment(arguments.folder.resolve(), arguments.topics) as deployment,
        SmallCluster(deployment.folder / "small", deployment.program) as small_cluster,
    ):
        probe_every_loop(deployment.probes)
        sys.exit(asyncio.run(main(deployment, small_cluster, arguments)))
