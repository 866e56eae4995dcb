"""A cluster as it is meant to run, each role a process: it serves, and each role stops in order under load."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from magnetar.client import EARLIEST, LATEST, Client, MessageId, connect
from testing.proxy import assert_unused, named_proxy
from testing.role_processes import BOOKIES, Cluster, Role

BROKERS = ("broker0", "broker1")
DOCKERFILE = Path(__file__).resolve().parents[2] / "deploy/Dockerfile"
PATIENCE_S = 50.0


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    # A broker that stalls for a third of its lease becomes unfit, which is a problem in `cluster health`.
    monkeypatch.setenv("MAGNETAR_BROKER__LEASE_S", "30")
    with Cluster(tmp_path) as cluster:
        yield cluster


def fetched(address: str, path: str) -> bytes:
    with urllib.request.urlopen(f"http://{address}/{path}", timeout=20) as response:
        return bytes(response.read())


def test_a_cluster_of_processes_is_used_like_a_standalone(cluster: Cluster) -> None:
    rows = "".join(f"row {number}\n" for number in range(500))
    cluster.run("topics", "create", "t", "--shards", "4")
    cluster.run("produce", "t", input=rows.encode())
    read = cluster.run("consume", "t", "--subscription", "s", "--from", "earliest", "--no-wait")
    assert sorted(read.splitlines()) == sorted(rows.splitlines())

    brokers = json.loads(cluster.run("brokers", "list", "--output", "json"))
    assert [one["id"] for one in brokers] == list(BROKERS)
    assert sum(one["shards"] for one in brokers) == 4
    assert {one["state"] for one in brokers} == {"SERVING"}
    bookies = json.loads(cluster.run("bookies", "list", "--output", "json"))
    assert [(one["id"], one["state"]) for one in bookies] == [(name, "WRITABLE") for name in BOOKIES]
    assert all(one["ledgers"] > 0 and one["disk_free_bytes"] > 0 for one in bookies)
    for one in (*brokers, *bookies):
        line = cluster.roles[one["id"]].line
        assert (one["address"], one["http_address"]) == (line["address"], line["http"])
    health = json.loads(cluster.run("cluster", "health", "--output", "json"))
    assert (health["healthy"], health["brokers"], health["bookies"], health["problems"]) == (True, 2, 3, [])
    level = json.loads(cluster.run("cluster", "level", "--raise", "--output", "json"))
    assert (level["level"], level["outdated"], level["dry_run"]) == (level["possible"], [], False)

    for name, role in cluster.roles.items():
        assert set(role.line) == {"role", "id", "address", "http", "cluster"}
        assert json.loads(fetched(role.line["http"], "livez")) == {"ok": True, "problems": []}, name
        assert json.loads(fetched(role.line["http"], "readyz")) == {"ok": True, "problems": []}, name
        assert b"process_cpu_seconds_total" in fetched(role.line["http"], "metrics"), name

    for name in reversed(cluster.roles):
        assert cluster.roles[name].stop() == 0, cluster.errors()
    assert "not replicated" in cluster.roles["metadata"].errors.read_text()
    assert '"level": "error"' not in "".join(cluster.errors().values())


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    with named_proxy(monkeypatch) as proxy:
        yield proxy


def test_nothing_goes_through_the_proxy_that_the_environment_names(
    proxy: socket.socket, cluster: Cluster, tmp_path: Path
) -> None:
    cluster.run("topics", "create", "t", "--shards", "4")
    cluster.run("produce", "t", input=b"row\n")
    assert cluster.run("consume", "t", "--subscription", "s", "--from", "earliest", "--no-wait") == "row\n"
    short = ("--seconds", "0.1", "--warm-up", "0", "--data-dir", str(tmp_path), "--output", "json")
    assert json.loads(cluster.run("bench", "latency", *short))["frames_per_message"] > 0

    health = re.findall(r"^HEALTHCHECK .*?CMD (\[.*?\])$", DOCKERFILE.read_text(), re.MULTILINE | re.DOTALL)
    readyz = f"http://{cluster.roles[BROKERS[0]].line['http']}/readyz"
    subprocess.run([sys.executable, *json.loads(health[0])[1:]], env={**os.environ, "READYZ": readyz}, check=True)
    assert_unused(proxy)


class Publishing:
    """Sends numbered messages, a key each in turn, until it is told to stop; remembers which are stored."""

    def __init__(self) -> None:
        self.stored: dict[int, MessageId] = {}
        self.sent = 0
        self._stop = False
        self._moved = asyncio.Event()

    async def run(self, client: Client) -> None:
        async with client.producer("t") as producer, asyncio.TaskGroup() as waiting:
            while not self._stop:
                receipts = [producer.send_nowait(b"%d" % n, key=f"k{n % 7}") for n in range(self.sent, self.sent + 20)]
                first, self.sent = self.sent, self.sent + 20
                waiting.create_task(self._remember(first, receipts))
                await receipts[0]

    async def _remember(self, first: int, receipts: list[Any]) -> None:
        for number, receipt in enumerate(receipts, first):
            self.stored[number] = await receipt
        self._moved.set()

    async def go_on(self) -> None:
        """Returns when one more group was stored."""
        before = len(self.stored)
        async with asyncio.timeout(PATIENCE_S):
            while len(self.stored) == before:
                self._moved.clear()
                await self._moved.wait()

    def stop(self) -> None:
        self._stop = True


async def restart(role: Role, publishing: Publishing) -> None:
    """While messages are published; they are, too, once it is back."""
    await publishing.go_on()
    assert await asyncio.to_thread(role.stop) == 0, role.errors.read_text()
    role.start()
    await asyncio.to_thread(role.wait_served)
    await publishing.go_on()


async def test_each_role_is_restarted_in_turn_and_nothing_is_lost(cluster: Cluster) -> None:
    publishing = Publishing()
    async with connect(cluster.servers, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("t", shards=4)
        async with asyncio.TaskGroup() as group:
            group.create_task(publishing.run(client))
            for name in (*BOOKIES, *BROKERS, "metadata"):
                await restart(cluster.roles[name], publishing)
            publishing.stop()
        async with client.reader("t", start=EARLIEST, stop=LATEST) as reader:
            messages = [message async for message in reader]
    found = [int(message.payload) for message in messages]
    assert sorted(found) == list(range(publishing.sent)), "lost or stored twice"
    keys: dict[object, list[int]] = {}
    for message in messages:
        keys.setdefault(message.key, []).append(int(message.payload))
    assert all(numbers == sorted(numbers) for numbers in keys.values()), "out of order"
    for message in messages:
        told = publishing.stored[int(message.payload)]
        # Of what was stored long before its producer came back, only the shard is known to the producer.
        assert message.id == told if told.offset is not None else message.id.shard == told.shard
