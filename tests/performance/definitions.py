"""Measures applying and exporting a definitions file, against a standalone server in another process.

    python tests/performance/definitions.py --topics 100 1000

Each topic has a policy and a subscription, and every tenth topic has a grant.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable
from typing import Any
from unittest.mock import patch

import psutil

from magnetar.client import ClusterDefinitions, connect
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.testing import standalone


def file_text(topics: int, retention: str) -> str:
    keys = {"retention": retention, "subscriptions": {"workers": {"type": "queue"}}}
    names = [f"shop/n{number % 10}/t{number}" for number in range(topics)]
    grants = [{"principal": "token:app", "actions": "consume", "topics": name} for name in names[::10]]
    return ClusterDefinitions.from_dict({"topics": dict.fromkeys(names, keys), "grants": grants}).to_toml()


async def measure(address: str, topics: int) -> None:
    [server] = psutil.Process().children()
    calls, call = 0, AdminCalls._call

    def counted(*arguments: Any, **keywords: Any) -> Any:
        nonlocal calls
        calls += 1
        return call(*arguments, **keywords)

    def counters() -> tuple[float, ...]:
        return calls, time.process_time(), sum(server.cpu_times()[:2]), time.monotonic()

    async def report(name: str, work: Awaitable[object]) -> None:
        before = counters()
        await work
        made, *seconds = (new - old for old, new in zip(before, counters(), strict=True))
        print(f"{topics:>6}  {name:<18}{made:>6}" + "".join(f"{one:>14.2f}" for one in seconds), flush=True)

    async def apply(text: str) -> None:
        await client.admin.definitions.apply(ClusterDefinitions.parse(text))

    async with connect(address) as client:
        with patch.object(AdminCalls, "_call", counted):
            for name, retention in (("first run", "7d"), ("second run", "7d"), ("all topics change", "8d")):
                await report(name, apply(file_text(topics, retention)))
            await report("export", client.admin.definitions.export())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--topics", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--data-dir", help="where the server keeps its temporary data")
    options = parser.parse_args()
    print(f"topics  {'':<18}{'calls':>6}{'client CPU s':>14}{'server CPU s':>14}{'wall s':>14}")
    for topics in options.topics:
        with tempfile.TemporaryDirectory(dir=options.data_dir) as folder, standalone(data_dir=folder) as address:
            asyncio.run(measure(address, topics))


if __name__ == "__main__":
    main()
