"""Runs an example of `docs/examples/gateway/` while its topic splits and the broker that owns it is killed."""

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from magnetar.client import EARLIEST, LATEST, Client, connect
from magnetar.gateway.settings import Addresses
from testing.checkout import ROOT
from testing.forked_server import ForkedServer
from testing.role_processes import Cluster

EXAMPLES = ROOT / "docs/examples/gateway"
TOPIC = "orders"
LINES = 10
"""The number of lines in each of the four phases."""
PATIENCE_S = 100


@contextmanager
def gateway_process(servers: str) -> Iterator[Addresses]:
    arguments = ["gateway", "--port", 0, "--server", servers, "--output", "json"]
    with ForkedServer(arguments, stdout=subprocess.PIPE) as process:
        try:
            ready = json.loads(process.stdout.readline())
            yield Addresses(ready["gateway"], ready["gateway_grpc"])
        finally:
            process.kill()


async def check_example(folder: Path, *command: object, api: str) -> None:
    """Runs the command in `folder`, with the address of the gateway's `api` ("http" or "grpc") and the topic."""
    with Cluster(folder) as cluster, gateway_process(cluster.servers) as addresses:
        async with connect(cluster.servers, timeout=PATIENCE_S) as client, asyncio.timeout(PATIENCE_S):
            await client.admin.topics.create(TOPIC)
            await client.admin.subscriptions.create(TOPIC, "keep")
            program = await asyncio.create_subprocess_exec(
                *map(str, command), getattr(addresses, api), TOPIC,
                cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True,
            )  # fmt: skip
            try:
                await _disturb(program, client, cluster)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(program.pid, signal.SIGKILL)
                await program.communicate()


async def _disturb(program: asyncio.subprocess.Process, client: Client, cluster: Cluster) -> None:
    sent: list[bytes] = []
    printed: set[bytes] = set()

    def feed() -> None:
        sent.extend(b"order %d" % number for number in range(len(sent), len(sent) + LINES))
        program.stdin.write(b"\n".join(sent[-LINES:]) + b"\n")

    async def until_printed(count: int) -> None:
        while len(printed) < count:
            line = await program.stdout.readline()
            assert line, "the example has exited"
            printed.add(line.rstrip())

    feed()
    await until_printed(LINES)
    feed()
    await client.admin.topics.split(TOPIC)
    await until_printed(2 * LINES)
    owner = next(shard.owner for shard in (await client.admin.topics.describe(TOPIC)).shards if shard.state == "OPEN")
    feed()
    await until_printed(2 * LINES + 1)
    cluster.roles[owner].kill()
    feed()
    await until_printed(4 * LINES)

    assert printed == set(sent)
    async with client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
        assert sorted([message.payload async for message in reader]) == sorted(sent)
    while await client.admin.subscriptions.peek(TOPIC, "mailer"):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
