"""Runs a program with one of Pulsar's clients while servers are killed, and checks what it received.

The program's arguments are the service URL, the topic and a file name. It opens two consumers each on the subscriptions
`stream` (Failover), `keyed` (Key_Shared) and `queue` (Shared), and publishes rising numbers until the file exists. It
prints `confirmed NUMBER`, `failed NUMBER REASON`, `received NUMBER SUBSCRIPTION KEY`, and at last `sent COUNT`.

Deduplication is off by default, so a message may arrive twice. Only its first arrival must be in the order of its key.
"""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from cluster.harness import Cluster, Process, backlog, until

PROGRAMS = Path(__file__).parents[1] / "pulsar_listener/clients/programs"
ORDERED = ("stream", "keyed")
SUBSCRIPTIONS = (*ORDERED, "queue")
KEYS = 17
PARTITIONS = 3
PROGRESS = 100
"""The number of new messages that must reach every subscription after each fault."""
PROGRESS_S = 120.0
"""The clients wait for up to a minute before they reconnect."""


class PulsarLoad:
    def __init__(self, cluster: Cluster, topic: str, command: Sequence[object]) -> None:
        self.process = Process(topic, cluster.folder / "logs")
        self._stop_file = cluster.folder / f"{topic}.stop"
        self._lines_read = 0
        self._numbers: dict[str, set[int]] = defaultdict(set)
        self._received: dict[str, list[tuple[int, str]]] = defaultdict(list)
        self.process.start([*map(str, command), cluster.pulsar_url, topic, str(self._stop_file)])

    def wait_for_progress(self) -> None:
        self._wait_for(max(self._read("confirmed"), default=0) + PROGRESS)

    def finish(self) -> None:
        self._stop_file.touch()
        [sent] = until("the producer stops", lambda: self._read("sent"))
        self._wait_for(sent)
        for name in SUBSCRIPTIONS:
            received = self._received[name]
            print(f"{self.process.name}/{name}: {sent} confirmed, {len(received) - sent} repeated")
            assert set(received) == {(number, f"k{number % KEYS}") for number in range(sent)}
            for key in range(KEYS) if name in ORDERED else ():
                numbers = [number for number, _ in dict.fromkeys(received) if number % KEYS == key]
                assert numbers == sorted(numbers), f"{name} received the key k{key} out of order"

    def _wait_for(self, count: int) -> None:
        expected = set(range(count))
        for name in ("confirmed", *SUBSCRIPTIONS):
            until(f"{name}: {count} messages", lambda name=name: expected <= self._read(name), PROGRESS_S)

    def _read(self, name: str) -> set[int]:
        """Reads the program's new lines, and returns all numbers of a subscription or of another kind of line."""
        assert self.process.alive, self.process.tail()
        for line in self.process.lines()[self._lines_read :]:
            self._lines_read += 1
            kind, number, *rest = line.split()
            assert kind != "failed", f"{line}\n{self.process.tail()}"
            if kind == "received":
                kind, key = rest
                self._received[kind].append((int(number), key))
            self._numbers[kind].add(int(number))
        return self._numbers[name]


def run_with_kills(
    cluster: Cluster, topic: str, command: Sequence[object], rounds: int, partitions: int = PARTITIONS
) -> None:
    """Each round kills the owner of a partition and a bookie. The clients must continue while both are down."""
    with cluster.connect() as client:
        client.admin.topics.create(topic, partitions=partitions)
        load = PulsarLoad(cluster, topic, command)
        try:
            for number in range(rounds):
                cluster.heal()
                load.wait_for_progress()
                owner = until("an owner", lambda partition=number % partitions: cluster.owner(client, topic, partition))
                cluster.kill(owner, cluster.bookies[number % len(cluster.bookies)])
                load.wait_for_progress()
            load.finish()
            names = [one.subscription for one in client.admin.subscriptions.list(topic)]
            assert len(names) == len(SUBSCRIPTIONS)
            for name in names:
                until(f"{name} has no backlog", lambda name=name: backlog(client, topic, name) == 0)
        finally:
            load.process.kill()
