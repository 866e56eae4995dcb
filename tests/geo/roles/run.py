"""`make geo-roles`: changes the primary of two real clusters again and again while applications run.

The applications use streams, a queue, scheduled messages, Avro, a Kafka group and the client of the last release.
Before a failover the link is paused for a moment, so that messages are left behind, and then the primary is killed. It
returns during the next period. The program exits with 1 if a guarantee is broken. It needs the git history.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from geo.roles.history import History

from magnetar.client import LATEST, ClusterUnavailable, OperationRefused, Schema
from magnetar.client.sync import connect
from testing.ports import free_ports
from testing.released_version import released_environment

NAMESPACE = "public/default"
TOPICS = ("stream", "queue", "scheduled", "avro", "kafka")
LEGACY = "legacy"
MESSAGES_MIN = 30
"""The number of messages that each application publishes and acknowledges in a period, at least."""
PATIENCE_S = 120.0
REFUSALS = {
    "kafka": ("POLICY_VIOLATION", "Group authorization failed"),
    **dict.fromkeys(("stream", "queue", "scheduled", "avro", LEGACY), ("NotPrimary", "NotPrimary")),
}
"""The errors with which the producer and the consumer of each topic end after a switch."""


def wait_until(condition: Callable[[], object], problem: Callable[[], str]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(problem())
        time.sleep(0.1)


class Region:
    """A standalone server, and a client for its administration."""

    def __init__(self, folder: Path, name: str, stack: ExitStack) -> None:
        self.name, self.folder = name, folder / name
        self.ports = free_ports(3)
        self.server, self.kafka = (f"127.0.0.1:{port}" for port in self.ports[::2])
        self.context = folder / f"{name}.toml"
        self.context.write_text(f'server = "{self.server}"\n')
        self._log = stack.enter_context((folder / f"{name}.log").open("a"))
        self.start()
        stack.callback(self.kill)
        self.client = stack.enter_context(connect(self.server, timeout=PATIENCE_S))
        self.admin = self.client.admin

    def start(self) -> None:
        options = {"data-dir": self.folder, "port": self.ports[0], "kafka-port": self.ports[2], "output": "json"}
        command = [sys.executable, "-m", "magnetar", "standalone", "--set=kafka_session_timeout_s=6"]
        command += [f"--{name}={value}" for name, value in options.items()]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self._log)
        assert self._process.stdout is not None
        json.loads(self._process.stdout.readline())

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()


class Applications:
    """The applications of one period. Their events are added to the histories."""

    def __init__(self, run: Run, region: Region, period: int, *, publishes: bool = True) -> None:
        self._histories, self._period = run.histories, period
        command = [sys.executable, str(Path(__file__).with_name("application.py")), region.server, region.kafka]
        self._processes = [
            subprocess.Popen(
                [*command, str(period if publishes else -1), *topics],
                env={**os.environ, **variables},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=run.log,
                text=True,
            )
            for topics, variables in ((TOPICS, {}), ((LEGACY,), run.released))
        ]
        self._readers = [threading.Thread(target=self._read, args=(one,), daemon=True) for one in self._processes]
        for reader in self._readers:
            reader.start()

    def _read(self, process: subprocess.Popen[str]) -> None:
        for line in process.stdout or ():
            if line.endswith("\n"):
                event, topic, value = line.rstrip().split(" ", 2)
                self._histories[topic].events[event].append((self._period, value))

    def failures(self) -> dict[tuple[str, str], str]:
        return {
            (topic, role): value
            for topic, history in self._histories.items()
            for role in ("producer", "consumer")
            for period, value in history.events[f"{role}-failed"]
            if period == self._period
        }

    def work(self, messages: int) -> None:
        """Waits until each application has published and acknowledged this many more messages."""

        def counts() -> dict[tuple[str, str], int]:
            events = ("confirmed", "acknowledged")
            return {(topic, e): one.count(e, self._period) for topic, one in self._histories.items() for e in events}

        before = counts()
        wait_until(
            lambda: self.failures() or all(count >= before[key] + messages for key, count in counts().items()),
            lambda: f"an application makes no progress: {counts()}",
        )
        if self.failures():
            sys.exit(f"applications failed at the primary: {self.failures()}")

    def expect_refusals(self) -> None:
        wait_until(lambda: len(self.failures()) == 2 * len(REFUSALS), lambda: f"not all ended: {self.failures()}")
        for (topic, role), error in self.failures().items():
            if REFUSALS[topic][role == "consumer"] not in error:
                sys.exit(f"after the switch, the {role} of {topic} ended with {error}")

    def __enter__(self) -> Applications:
        return self

    def __exit__(self, *_error: object) -> None:
        for process, reader in zip(self._processes, self._readers, strict=True):
            process.kill()
            process.wait()
            reader.join()


class Run:
    def __init__(self, folder: Path, seed: int, stack: ExitStack) -> None:
        self.rng = random.Random(seed)
        self.released: Mapping[str, str] = released_environment(folder / "released")
        self.log = stack.enter_context((folder / "applications.log").open("w"))
        self.histories = {topic: History(topic) for topic in (*TOPICS, LEGACY)}
        self.primary, self.standby = Region(folder, "east", stack), Region(folder, "west", stack)
        self.failovers: list[int] = []
        self.switches_s: list[float] = []

    def prepare(self) -> None:
        self.primary.admin.geo.add_peer(self.standby.name, self.standby.context)
        self.standby.admin.geo.add_peer(self.primary.name, self.primary.context)
        self.primary.admin.namespaces.policy(NAMESPACE, retention="1d")
        for topic in self.histories:
            self.primary.admin.topics.create(topic, **{"partitions" if topic == "kafka" else "shards": 2})
        self.primary.admin.geo.enable(NAMESPACE, self.standby.name)

    def period(self, period: int, *, ends_with_failover: bool) -> None:
        primary, standby = self.primary, self.standby
        with Applications(self, primary, period) as applications:
            applications.work(MESSAGES_MIN)
            if period - 1 in self.failovers:
                standby.start()
                standby.admin.geo.resume(NAMESPACE)
            self._wait_for_standby()
            for region in (primary, standby):
                with suppress(OperationRefused, ClusterUnavailable):
                    region.admin.topics.split(self.rng.choice(("stream", "queue", "avro")))
            applications.work(MESSAGES_MIN)
            if ends_with_failover:
                primary.admin.geo.pause(NAMESPACE)
                applications.work(MESSAGES_MIN // 3)
                primary.kill()
                standby.admin.geo.failover(NAMESPACE)
                self.failovers.append(period)
            else:
                began = time.monotonic()
                primary.admin.geo.switch(NAMESPACE, standby.name)
                self.switches_s.append(time.monotonic() - began)
                applications.expect_refusals()
        self.primary, self.standby = standby, primary

    def _wait_for_standby(self) -> None:
        """Waits until the standby has sent everything and is less than two seconds behind."""

        def is_close() -> bool:
            found = self.primary.admin.geo.status(NAMESPACE)
            lag_s = found.outgoing.backlog.lag_s
            return found.incoming is not None and found.incoming.backlog.is_empty and lag_s is not None and lag_s < 2

        wait_until(is_close, lambda: f"the standby does not catch up: {self.primary.admin.geo.status(NAMESPACE)}")

    def finish(self, period: int) -> None:
        """Consumes the remaining messages, and reads both clusters' copies of each topic."""
        if period - 1 in self.failovers:
            self.standby.start()
            self.standby.admin.geo.resume(NAMESPACE)

        def is_consumed() -> bool:
            return all(one.values("confirmed") <= one.values("received") for one in self.histories.values())

        # If a wait ends in vain, the checks of the histories say what is missing.
        with Applications(self, self.primary, period, publishes=False), suppress(SystemExit, TimeoutError):
            wait_until(is_consumed, str)
            self.primary.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
        for topic, history in self.histories.items():
            for region in (self.primary, self.standby):
                schema = Schema.any() if topic == "avro" else None
                with region.client.reader(topic, stop=LATEST, schema=schema) as reader:
                    history.stored[region.name] = [
                        message.value["value"] if schema else message.payload.decode() for message in reader
                    ]


def run_changes(folder: Path, switches: int, failovers: int, seed: int) -> Sequence[str]:
    """Returns the broken guarantees."""
    with ExitStack() as stack:
        run = Run(folder, seed, stack)
        changes = [False] * switches + [True] * failovers
        run.rng.shuffle(changes)
        run.prepare()
        for period, is_failover in enumerate(changes):
            run.period(period, ends_with_failover=is_failover)
            print(f"{period + 1}: {'failed over' if is_failover else 'switched'} to {run.primary.name}", flush=True)
        run.finish(len(changes))
    for topic, history in run.histories.items():
        print(f"{topic}: {len(history.values('confirmed'))} messages, {history.repeated()} repeated deliveries")
    if run.switches_s:
        print(f"switches took from {min(run.switches_s):.1f} s to {max(run.switches_s):.1f} s")
    return [
        f"{topic}: {text}" for topic, history in run.histories.items() for text in history.violations(run.failovers)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--switches", type=int, default=10)
    parser.add_argument("--failovers", type=int, default=5)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--keep", type=Path, help="a new directory that keeps the data and the logs")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}")
    with tempfile.TemporaryDirectory(prefix="magnetar-geo-") as temporary:
        folder = (arguments.keep or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        violations = run_changes(folder, arguments.switches, arguments.failovers, arguments.seed)
    if violations:
        sys.exit("\n".join(violations))
    print("all guarantees held")


if __name__ == "__main__":
    main()
