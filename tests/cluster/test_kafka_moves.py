"""A partition moves again and again while a native client and a Kafka client publish to it, and a group reads it.

Both clients pause for equally long, and the one of Kafka learns only that the partition has moved: after other errors
some clients never come back.
"""

import asyncio
import time
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Any

import pytest
from cluster.hand_offs import moved, owners
from cluster.harness import Cluster, pass_time, until
from cluster.history import History
from cluster.kafka_load import KafkaLoad
from cluster.load import Judge, Load
from cluster.workload import PublishConfig, command

from magnetar.client.sync import Client
from testing.full_size import sized

MOVES = sized(20, 500)
BETWEEN_S = 0.3
QUIET_S = 2.0
NATIVE = "native publisher"
HAS_MOVED = {"Broker: Not leader for partition", "NOT_LEADER_FOR_PARTITION"}
"""How librdkafka calls this error, for producers and for consumers."""
PAUSE_RATIO_MAX = 2.0
AT_ONCE = {"retry.backoff.ms": 10, "topic.metadata.refresh.fast.interval.ms": 10}
"""By default librdkafka waits 100 ms for each, whatever the broker does."""


@dataclass
class BothClients(KafkaLoad):
    """Producer 0 is a native one, producer 1 one of Kafka."""

    shards: int = 1
    per_s: int = 300
    producers: int = 1
    first_producer: int = 1
    publish_settings: dict[str, object] = field(default_factory=lambda: {"debug": "msg", **AT_ONCE})
    consume_settings: dict[str, object] = field(default_factory=lambda: {"debug": "fetch"})

    def start(self) -> None:
        super().start()
        config = PublishConfig(self.cluster.servers, self.topic, self.file(NATIVE), groups=(1,), per_s=self.per_s)
        self._launch(NATIVE, command(config))
        until("the native producer is answered", lambda: self._count(NATIVE, "answered") > 0)

    def finish(self) -> Any:
        assert self.processes[NATIVE].terminate() == 0, self.processes[NATIVE].tail()
        return super().finish()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), kafka=True) as cluster:
        yield cluster


@pytest.fixture
def kind_of_load() -> type[Load]:
    return BothClients


def pauses_s(history: History, producer: int, moments: list[float]) -> list[float]:
    """The longest time between two answers, from each moment to the next one."""
    responses = [event["time"] for event in history.of("answered") if event["producer"] == producer]
    found = []
    for begin, end in pairwise(moments):
        near = responses[max(0, bisect_left(responses, begin) - 1) : bisect_left(responses, end) + 1]
        found.append(max(after - before for before, after in pairwise(near)))
    return found


@pytest.mark.long
@pytest.mark.full_size
@pytest.mark.timeout(sized(600, 7_200))
def test_both_clients_pause_equally_long_and_learn_only_that_it_has_moved(
    cluster: Cluster, load: Load, client: Client, judge: Judge
) -> None:
    load.run(QUIET_S)
    moments = []
    with load.fault(f"{MOVES} moves", redelivers=False):
        for _ in range(MOVES):
            [(shard, owner)] = owners(client, load.topic).items()
            [other] = [broker for broker in cluster.brokers if broker != owner]
            moments.append(time.monotonic())
            asyncio.run(moved(cluster.servers.split(",")[0], [shard], other))
            pass_time(BETWEEN_S)
        moments.append(time.monotonic())
    judge(load)
    history = load.history
    assert {event["error"] for event in history.of("refused")} == HAS_MOVED
    assert not [event for event in history.of("revoked") if event["time"] < load.drained]
    native, kafka = (pauses_s(history, producer, moments) for producer in (0, 1))
    for name, pauses in (("native", native), ("Kafka", kafka)):
        print(f"{name} pauses: median {1000 * median(pauses):.0f} ms, longest {1000 * max(pauses):.0f} ms")
    assert median(kafka) < PAUSE_RATIO_MAX * median(native)
