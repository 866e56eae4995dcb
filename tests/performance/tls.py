"""What TLS costs: the same loads on a plain cluster and on one that is encrypted on all links, in turns.

    python tests/performance/tls.py [--turns 5]

Each cluster is a metadata server, three bookies and a broker, a process each. The figures are medians. Processor time
counts all processes, the client's too; the other figures depend on what else the machine does.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from statistics import median
from typing import TypeAlias

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import MAGNETAR, METADATA, Cluster

from magnetar.client import Client, connect
from testing.ports import free_port

HOST = "127.0.0.1"
IN_FLIGHT = 8

Figures: TypeAlias = dict[str, float]
Compared: TypeAlias = dict[tuple[str, str], list[float]]
"""By load and figure: plain, and with TLS."""


def encrypted(folder: Path) -> tuple[dict[str, dict[str, object]], str, Path]:
    """Settings by role, and what clients need: the broker's address and the CA."""
    pki = folder / "pki"
    subprocess.run([MAGNETAR, "certs", "init", str(pki)], check=True, stdout=subprocess.DEVNULL)
    store, clients, internal = (f"{HOST}:{free_port()}" for _ in range(3))
    settings: dict[str, dict[str, object]] = {METADATA: {"internal_listen": store}}
    settings["bookie"] = {"internal_listen": f"{HOST}:0", "metadata": f"etcds://{store}"}
    settings["broker"] = settings["bookie"] | {"tls_listen": clients, "internal_listen": internal}
    for role in (*settings, "operator/me"):
        issue = [MAGNETAR, "certs", "issue", str(pki), role, "--host", HOST]
        subprocess.run(issue, check=True, stdout=subprocess.DEVNULL)
    for role, values in settings.items():
        values |= {"tls_dir": pki / role, "listen": ""}
    return settings, clients, pki / "ca.crt"


def admit_all(broker: str, pki: Path) -> None:
    """Such a new cluster refuses clients without a token."""
    operator = ["--server", broker, "--ca", str(pki / "ca.crt"), "--certificate", str(pki / "operator/me")]
    subprocess.run([MAGNETAR, "access", "mode", "off", *operator], check=True, stdout=subprocess.DEVNULL)


def cpu_s(cluster: Cluster) -> float:
    """Of the cluster, and of its client in this process."""
    total = time.process_time()
    for name in cluster.processes:
        fields = Path(f"/proc/{cluster.pid(name)}/stat").read_text().rpartition(")")[2].split()
        total += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return total


async def together(client: Client, size: int, total_bytes: int) -> Figures:
    """As many as possible, in batches of 1 MB."""
    payloads = [os.urandom(size) for _ in range(1_000_000 // size)]
    slots = asyncio.Semaphore(IN_FLIGHT)

    async with client.producer("t") as producer:

        async def send() -> None:
            async with slots:
                await producer.send_many(payloads)

        begin = time.monotonic()
        await asyncio.gather(*(send() for _ in range(total_bytes // 1_000_000)))
        return {"MB/s": total_bytes / 1e6 / (time.monotonic() - begin)}


async def one_at_a_time(client: Client, messages: int) -> Figures:
    times_ms = []
    async with client.producer("t") as producer:
        for _ in range(messages):
            begin = time.monotonic()
            await producer.send(b"x" * 1024)
            times_ms.append((time.monotonic() - begin) * 1000)
    return {"p50 ms": median(times_ms)}


LOADS: dict[str, Callable[[Client], Awaitable[Figures]]] = {
    "1 KiB, send_many": lambda client: together(client, 1024, 100_000_000),
    "100 B, send_many": lambda client: together(client, 100, 50_000_000),
    "1 KiB, one at a time": lambda client: one_at_a_time(client, 500),
}


async def measure(targets: dict[str, tuple[Cluster, str, Path | None]], turns: int) -> Compared:
    found: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        clients = {
            name: await stack.enter_async_context(connect(servers, ca=ca, tls=ca is not None, timeout=120))
            for name, (_, servers, ca) in targets.items()
        }
        for client in clients.values():
            await together(client, 1024, 10_000_000)
        for _ in range(turns):
            for load, run in LOADS.items():
                for name, client in clients.items():
                    before = cpu_s(targets[name][0])
                    figures = await run(client)
                    figures["CPU s"] = cpu_s(targets[name][0]) - before
                    for figure, value in figures.items():
                        found[load, figure, name].append(value)
    return {(load, figure): [median(found[load, figure, name]) for name in targets] for load, figure, _ in list(found)}


def compared(folder: Path, turns: int) -> Compared:
    with ExitStack() as stack:
        plain = stack.enter_context(Cluster(folder / "plain", brokers=1))
        settings, servers, ca = encrypted(folder)
        tls = stack.enter_context(Cluster(folder / "tls", brokers=1, settings=settings))
        admit_all(str(settings["broker"]["internal_listen"]), folder / "pki")
        return asyncio.run(measure({"plain": (plain, plain.servers, None), "TLS": (tls, servers, ca)}, turns))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=5)
    turns = parser.parse_args().turns
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        for (load, figure), (plain, tls) in compared(Path(folder), turns).items():
            print(f"{load:22} {figure:8} plain {plain:8.2f}  TLS {tls:8.2f}  ratio {tls / plain:.2f}")


if __name__ == "__main__":
    main()
