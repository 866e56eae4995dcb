"""The faults and the maintenance that the long-lived cluster undergoes, one at a time.

A restart would hide a leak, so the processes in SURVIVORS are only paused and drained once the run has warmed up.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from itertools import chain, cycle, islice, repeat
from random import Random

from cluster.harness import LEASE_S, METADATA
from soak.growth import add_bookies, raise_policy
from soak.hosts import slow_host
from soak.trial import Trial

SURVIVORS = (METADATA, "broker0", "bookie0", "gateway", "console", "query", "peer")
DRAINED_S = 25.0

Fault = tuple[Callable[..., Awaitable[None]], *tuple[str, ...]]


async def kill(trial: Trial, *names: str) -> None:
    trial.cluster.kill(*names)
    await trial.pause(trial.rng.uniform(0, 4 * LEASE_S))
    await asyncio.to_thread(trial.cluster.restart, *names)


async def restart(trial: Trial, name: str) -> None:
    await asyncio.to_thread(trial.cluster.change, name)


async def pause(trial: Trial, name: str) -> None:
    trial.cluster.pause(name)
    await trial.pause(trial.rng.uniform(LEASE_S / 2, 3 * LEASE_S))
    trial.cluster.resume(name)


async def drain(trial: Trial, name: str) -> None:
    servers = trial.admin.brokers if name in trial.cluster.brokers else trial.admin.bookies
    try:
        await servers.drain(name)
        await trial.pause(DRAINED_S)
    finally:
        await servers.undrain(name)


async def rebalance(trial: Trial) -> None:
    plan = await trial.admin.rebalance.plan()
    trial.say(f"the plan has {len(plan.moves)} moves")
    if plan.moves:
        await trial.admin.rebalance.apply(plan, throttle="auto")


async def drain_and_rebalance(trial: Trial, name: str) -> None:
    await drain(trial, name)
    await rebalance(trial)


async def renew_certificates_and_restart(trial: Trial, name: str) -> None:
    trial.cluster.issue_certificates()
    await restart(trial, name)


FIRST: list[Fault] = [
    (kill, METADATA), (kill, "gateway", "peer", "query"), (add_bookies,), (slow_host, "host1"), (raise_policy,),
    (drain_and_rebalance, "bookie2"),
]  # fmt: skip
REPEATED: list[Fault] = [
    (kill, "broker1"), (kill, "broker2", "function"), (kill, "bookie1"), (kill, "broker1", "bookie2"),
    (pause, "broker0"), (pause, "broker2"), (pause, "bookie0"), (pause, METADATA), (pause, "peer"),
    (restart, "bookie3"), (renew_certificates_and_restart, "broker2"), (drain, "broker0"), (drain, "bookie3"),
    (slow_host, "host2"),
]  # fmt: skip


def schedule(rng: Random, count: int) -> Iterator[Fault]:
    """Returns the faults of a run that has time for `count` of them. Its last two thirds have the same faults.

    `levelling.py` compares these thirds. The faults decide how many shards a broker owns, and so how much memory it
    needs. With different faults, a change of that number could pass for a leak, or hide one.
    """
    shuffled = chain.from_iterable(rng.sample(faults, len(faults)) for faults in repeat(REPEATED))
    return chain(FIRST, cycle(islice(shuffled, max(count // 3, len(REPEATED)))))


def start(trial: Trial, every_s: float, minutes: float) -> None:
    faults, cluster = schedule(Random(trial.seed), round(60 * minutes / every_s)), trial.cluster

    async def inject() -> None:
        await trial.pause(every_s / 4)
        if trial.ending.is_set():
            return
        rest = asyncio.create_task(trial.pause(every_s * 3 / 4))
        fault, *names = next(faults)
        trial.say(f"fault: {fault.__name__} {' '.join(names)}")
        with trial.recording(fault.__name__):
            await fault(trial, *names)
        await rest
        trial.report_exits(cluster)
        await asyncio.to_thread(cluster.heal)

    trial.sender("faults", inject, 0)
