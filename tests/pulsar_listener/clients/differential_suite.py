"""Apache Pulsar and three Magnetar brokers play the same histories, and their clients must get the same messages.

SEEDS and FIRST choose the histories. With REAL_PULSAR=1, Pulsar plays both sides, so a failure is not Magnetar's.
"""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random
from typing import Any

import pytest
import servers
from cluster.harness import Cluster
from start_up import publish_first_message

from testing.pulsar_history import Options, Player, Seen, next_step

FIRST, SEEDS = int(os.environ.get("FIRST") or 0), int(os.environ.get("SEEDS") or 12)
STEPS = 40
SETTINGS = {"acknowledgmentAtBatchIndexLevelEnabled": "true"}
NO_MOVES = {"broker": {"balance": "false"}}
"""A move of a topic repeats its unacknowledged messages, and the single Pulsar broker never moves one."""


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    with servers.pulsar(tmp_path_factory.mktemp("pulsar"), fsync=False, nodes=1, settings=SETTINGS) as url:
        publish_first_message(url)
        if os.environ.get("REAL_PULSAR"):
            yield url, url
            return
        with Cluster(tmp_path_factory.mktemp("magnetar"), brokers=3, pulsar=True, settings=NO_MOVES) as cluster:
            yield url, cluster.pulsar_url


def play(players: tuple[Player, Player], step: tuple[Any, ...], options: Options) -> list[list[Seen]]:
    """Returns what each player received. The one that has fewer messages gets more time."""
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda player: getattr(player, step[0])(*step[1:]) or [], players))
        if step[0] in ("read", "compete", "broadcast"):
            return results
        results = list(threads.map(lambda player: player.receive(step[3] if step[0] == "send" else 0), players))
    for player, seen in zip(players, results, strict=True):
        if missing := max(map(len, results)) - len(seen):
            seen += player.receive(missing)
    if options.type == "KeyShared":  # Only the messages of a key have an order.
        return [sorted(seen, key=lambda one: one.ordering_key or one.key or str(one.number)) for seen in results]
    return list(map(sorted, results)) if options.is_queue else results


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
def test_a_history_gives_the_same_messages(urls: tuple[str, str], seed: int) -> None:
    rng, options = Random(seed), Options.of(seed)
    print(seed, options)
    with (
        closing(Player(urls[0], f"expected-{seed}", options)) as pulsar,
        closing(Player(urls[1], f"found-{seed}", options)) as magnetar,
    ):
        for left in reversed(range(STEPS)):
            step = next_step(rng, options, len(pulsar.receipts), sorted(pulsar.held)) if left else ("reopen",)
            print(step, end=" ")
            expected, found = play((pulsar, magnetar), step, options)
            print(numbers := [getattr(one, "number", one) for one in expected])
            assert [getattr(one, "number", one) for one in found] == numbers, step
            assert found == expected, step
