"""Measures queues with a standalone server, a gateway and a worker in separate processes.

`rates` compares this checkout with the last release, in alternating rounds. It fails if a ratio is below its goal.
`memory` shows how much the processes grow with the number of open leases.
"""

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from magnetar.client import EARLIEST, connect

PAYLOAD = b"x" * 100


class Load(NamedTuple):
    """`pulled` is the number of messages per pull, or 0 for a Python consumer."""

    messages: int
    pulled: int
    workers: int
    goal: float


LOADS = {
    "Python queue": Load(200_000, 0, 1, 0.95),
    "HTTP, 100 per pull, 8 workers": Load(24_000, 100, 8, 0.95),
    "HTTP, 10 per pull, 8 workers": Load(8_000, 10, 8, 0.95),
    "HTTP, 1 per pull, 16 workers": Load(1_600, 1, 16, 0.95),
    "HTTP, 1 per pull, 1 worker": Load(400, 1, 1, 0.95),
}


@contextmanager
def servers(environment: dict[str, str]) -> Iterator[tuple[str, str, list[int]]]:
    """Yields the broker's address, the gateway's URL and the ids of both processes."""
    with tempfile.TemporaryDirectory(dir=".") as folder, ExitStack() as stack:
        pids = []

        def start(*arguments: str) -> Any:
            command = [sys.executable, "-m", "magnetar", *arguments, "--port", "0", "--output", "json"]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, env=environment))
            stack.callback(process.kill)
            pids.append(process.pid)
            return json.loads(process.stdout.readline())

        server = start("standalone", "--data-dir", f"{folder}/data", "--http-port", "0")["server"]
        yield server, start("gateway", "--server", server)["gateway"], pids


async def fill(server: str, topic: str, messages: int) -> None:
    async with connect(server) as client, client.producer(topic) as producer:
        await client.admin.subscriptions.create(topic, "work", start=EARLIEST)
        for first in range(0, messages, 100):
            await producer.send_many([PAYLOAD] * 100, keys=[str(first + n) for n in range(100)])


async def pull(gateway: str, topic: str, messages: int, at_once: int, *, acks: bool = True) -> None:
    """Pulls this many messages without an HTTP library, whose speed would dominate the result."""
    reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(gateway).port)

    async def post(operation: str, body: str = "") -> Any:
        path = f"/v1/topics/public/default/{topic}/subscriptions/work/{operation}"
        writer.write(f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 20"), head
        length = re.search(rb"content-length: (\d+)", head)
        return length and json.loads(await reader.readexactly(int(length[1])))

    while messages:
        found = (await post(f"pull?visibility_timeout=3600&max_messages={min(at_once, messages)}"))["messages"]
        messages -= len(found)
        if acks and found:
            await post("ack", json.dumps({"receipts": [message["receipt"] for message in found]}))
    writer.close()


async def consume(server: str, topic: str, messages: int) -> None:
    async with connect(server) as client, client.queue_consumer(topic, subscription="work") as queue:
        for _ in range(messages):
            queue.ack(await queue.receive())


async def one_round(server: str, gateway: str, scale: float) -> dict[str, float]:
    """Returns the acknowledged messages per second for each load."""
    rates = {}
    for name, load in LOADS.items():
        topic, each = f"queue-{time.time_ns()}", max(1, int(scale * load.messages / load.workers))
        await fill(server, topic, each * load.workers + 1)
        if load.pulled:
            await pull(gateway, topic, 1, 1)  # This opens the gateway's consumer.
        started_s = time.monotonic()
        if load.pulled:
            await asyncio.gather(*(pull(gateway, topic, each, load.pulled) for _ in range(load.workers)))
        else:
            await consume(server, topic, each)
        rates[name] = each * load.workers / (time.monotonic() - started_s)
    return rates


def compare_rates(rounds: int, scale: float) -> int:
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from testing.released_version import released_environment

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        sources = {"PYTHONPATH": released_environment(Path(folder))["PYTHONPATH"]}
        sides = [(one, stack.enter_context(servers(one)), []) for one in (os.environ | sources, dict(os.environ))]
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
            for environment, (server, gateway, _), results in sides:
                command = [sys.executable, __file__, "round", server, gateway, "--scale", str(scale)]
                results.append(json.loads(subprocess.check_output(command, env=environment)))
    print(f"{'messages/s':32}{'release':>10}{'now':>10}{'ratio':>8}{'goal':>8}")
    missed = False
    for name, load in LOADS.items():
        before, now = (median(result[name] for result in results) for _, _, results in sides)
        print(f"{name:32}{before:10,.0f}{now:10,.0f}{now / before:8.2f}{load.goal:8.2f}")
        missed |= now / before < load.goal
    return int(missed)


def resident_mib(pid: int) -> float:
    return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


async def show_memory() -> None:
    with servers(dict(os.environ)) as (server, gateway, pids):
        await fill(server, "leases", 110_000)
        await pull(gateway, "leases", 10_000, 100)
        print(f"{'leases':>8}{'server MiB':>14}{'gateway MiB':>14}")
        for before, leases in ((0, 0), (0, 10_000), (10_000, 100_000)):
            await pull(gateway, "leases", leases - before, 100, acks=False)
            print(f"{leases:8,}" + "".join(f"{resident_mib(pid):14.1f}" for pid in pids))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", choices=["rates", "memory", "round"])
    parser.add_argument("addresses", nargs="*", help="for one round: the broker and the gateway")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of messages in a round")
    options = parser.parse_args()
    if options.run == "rates":
        return compare_rates(options.rounds, options.scale)
    if options.run == "memory":
        asyncio.run(show_memory())
    else:
        print(json.dumps(asyncio.run(one_round(*options.addresses, options.scale))))
    return 0


if __name__ == "__main__":
    sys.exit(main())
