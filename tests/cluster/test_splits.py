"""Shards split and merge under load, and their brokers are killed meanwhile: nothing lost or twice, every key in order.

Three kinds of subscriptions read along. No call of a client may fail, nor a request to split or merge.
"""

import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cluster.cuts import Operator
from cluster.harness import TAKEOVER_S, Cluster, pass_time, until
from cluster.history import UNORDERED
from cluster.load import Judge, Load
from cluster.workload import QUEUE, STREAM

from magnetar.client.sync import Client

MESSAGES_PER_S = 5_000
WINDOW = 32
"""The producer of single messages has its part of the rate as long as answers take 25 ms."""
WINDOW_OF_MANY_CUTS = 4096
"""The same for answers that take 3 s, as they can when one cut follows the other."""
QUIET_S = 1.0
REQUEST_S = 180.0
"""For an operator's request. One that fails was not repeated, or never would have succeeded."""
ORDER = "die-in-step"
"""See `dying_broker.py`."""
STEPS = {
    "split": ("prepared", "paused", "cut", "served", "spreading"),
    "merge": ("gathered", "prepared", "paused", "cut", "served"),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    dying = [sys.executable, "-P", str(Path(__file__).with_name("dying_broker.py")), str(folder / ORDER)]
    with Cluster(folder, brokers=3, programs={"broker": dying}) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.connect(REQUEST_S) as client:
        yield client


@pytest.fixture
def window() -> int:
    return WINDOW


@pytest.fixture
def load_options(window: int) -> dict[str, Any]:
    return {"shards": 1, "per_s": MESSAGES_PER_S, "window": window, "consumers": {STREAM: 2, QUEUE: 3, UNORDERED: 2}}


@pytest.fixture
def operator(load: Load, client: Client) -> Operator:
    return Operator.of(client, load.topic)


@pytest.mark.parametrize(
    ("steps", "pause_s"),
    [
        pytest.param([("split", "cut"), ("merge", "paused")], 2 * TAKEOVER_S, id="two"),
        pytest.param(
            [(kind, step) for kind, steps in STEPS.items() for step in steps],
            TAKEOVER_S,
            id="all",
            marks=[pytest.mark.long, pytest.mark.timeout(1200)],
        ),
    ],
)
def test_a_broker_dies_in_a_step_of_a_split_or_merge(
    cluster: Cluster, load: Load, operator: Operator, judge: Judge, steps: list[tuple[str, str]], pause_s: float
) -> None:
    """The request succeeds all the same. On a quiet machine producers wait no longer than in any takeover."""
    load.run(QUIET_S)
    for kind, step in steps:
        if kind == "merge" and len(operator.shards) == 1:
            operator.split()
        with load.fault(f"SIGKILL in a {kind}: {step}", redelivers=True):
            (cluster.folder / ORDER).write_text(step)
            getattr(operator, kind)()
            victim = until(f"a broker dies: {step}", lambda: dead_broker(cluster))
            replace_dead(cluster, load, operator, victim)
    judge(load)
    assert load.history.longest_pause() < pause_s


def dead_broker(cluster: Cluster) -> str | None:
    return next((broker for broker in cluster.brokers if not cluster.processes[broker].alive), None)


def replace_dead(cluster: Cluster, load: Load, operator: Operator, victim: str) -> None:
    """It starts again when the others have its shards."""
    until("every shard has a living owner", lambda: {None, victim}.isdisjoint(operator.owners()))
    load.run_until_answered(1000)
    cluster.restart(victim)


def seconds_of(change: Callable[[], None]) -> float:
    began = time.monotonic()
    change()
    return time.monotonic() - began


def killed_during(cluster: Cluster, load: Load, operator: Operator, change: Callable[[], None], within_s: float) -> str:
    """Kills the owner of the first shard while a request is under way, which has to succeed. Returns when, in words."""
    victim = until("the first shard has a living owner", lambda: operator.owners()[0])
    with load.fault(f"SIGKILL {victim}", redelivers=True), ThreadPoolExecutor(1) as thread:
        changing = thread.submit(change)
        pass_time(operator.rng.uniform(0.0, within_s))
        when = "after" if changing.done() else "during"
        cluster.kill(victim)
        changing.result()
        replace_dead(cluster, load, operator, victim)
    return f"SIGKILL {victim} {when} it"


@pytest.mark.parametrize("rounds", [2, pytest.param(20, marks=pytest.mark.timeout(3600))])
@pytest.mark.long
def test_a_kill_in_the_middle_of_a_split_or_merge(
    cluster: Cluster, load: Load, operator: Operator, judge: Judge, rounds: int
) -> None:
    """At any moment, also between steps: the kill comes within the time that such a change takes without one."""
    load.run(QUIET_S)
    changes = [(change, seconds_of(change)) for change in (operator.split, operator.merge)]
    for _ in range(rounds):
        for change, within_s in changes:
            print(change.__name__, killed_during(cluster, load, operator, change, within_s))
    judge(load)


@pytest.mark.parametrize(
    ("most", "cuts", "window", "rate_min"),
    [
        pytest.param(4, 1, WINDOW, 0, id="to-4-shards"),
        pytest.param(
            16,
            500,
            WINDOW_OF_MANY_CUTS,
            0.95 * MESSAGES_PER_S,
            id="to-16-shards",
            marks=[pytest.mark.long, pytest.mark.timeout(2 * 3600)],
        ),
    ],
)
def test_a_topic_grows_and_shrinks_to_one_shard(
    load: Load, operator: Operator, judge: Judge, most: int, cuts: int, rate_min: float
) -> None:
    """`cuts`: at least so many. It comes last: its hundreds of sealed shards would prolong the takeovers of others.

    On two cores 500 cuts take almost an hour, and judging their ten million messages takes 18 GB of memory. Run
    nothing beside it: the load continues while the cuts are slower, and 13 million messages need more than 23 GB.
    """
    load.run(QUIET_S)
    while len(operator.paused_s) < cuts:
        while len(operator.shards) < most:
            operator.split()
        while len(operator.shards) > 1:
            operator.merge()
    load.run_until_answered(1000)
    paused_s = sorted(operator.paused_s)
    middle_s, longest_s = paused_s[len(paused_s) // 2], paused_s[-1]
    print(f"{len(paused_s)} splits and merges paused {middle_s:.3f} s, the longest {longest_s:.3f} s")
    judge(load)
    assert load.history.rate() > rate_min
