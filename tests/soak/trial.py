"""What the parts of a run share: its accounts, its findings and its background tasks."""

import asyncio
import json
import ssl
import time
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

import httpx
from cluster.harness import Cluster
from soak.accounting import Account
from soak.deployment import TIMEOUT_S, Deployment

from magnetar.client import Client

EXAMPLES_MAX = 5
"""Findings of one kind that are printed. The rest is counted."""
TICK_S = 5.0
VISIT_S = (20.0, 90.0)
"""The range of times for which a client stays."""


def payload(account: Account, number: int) -> bytes:
    return json.dumps(account.row(number)).encode()


class Trial:
    """One run. A failure is recorded and the run continues, so that it yields all findings."""

    def __init__(self, cluster: Deployment, client: Client, seed: int) -> None:
        self.cluster, self.client, self.admin = cluster, client, client.admin
        self.seed, self.rng = seed, Random(seed)
        self.accounts: list[Account] = []
        self.findings: Counter[str] = Counter()
        self.rounds: Counter[str] = Counter()
        self.situations: Counter[str] = Counter()
        """How often each situation has occurred without which a check could not fail."""
        self.senders: list[asyncio.Task[None]] = []
        self.receivers: list[asyncio.Task[None]] = []
        self.ending = asyncio.Event()
        self._tls = ssl.create_default_context(cafile=cluster.ca)

    def say(self, text: str) -> None:
        line = f"{time.strftime('%T')} {text}"
        print(line, flush=True)
        with (self.cluster.folder / "report.txt").open("a") as file:
            print(line, file=file)

    def report(self, kind: str, details: str) -> None:
        self.findings[kind] += 1
        if self.findings[kind] <= EXAMPLES_MAX:
            self.say(f"FAILED {kind}: {details}")

    def report_exits(self, cluster: Cluster) -> None:
        for name, process in cluster.processes.items():
            if not process.alive:
                self.report(f"{name} exited", f"code {process.exit_code}, see {process.log}\n{process.tail()}")

    @contextmanager
    def recording(self, name: str) -> Iterator[None]:
        """Turns an exception into a finding."""
        try:
            yield
        except Exception as error:
            self.report(f"{type(error).__name__} in {name}", f"{error}\n{traceback.format_exc()}")

    def account(self, name: str, *subscriptions: str, **options: Any) -> Account:
        self.accounts.append(Account(name, subscriptions, self.report, **options))
        return self.accounts[-1]

    def http(self, base_url: str = "") -> httpx.AsyncClient:
        headers = {"Authorization": f"Bearer {self.cluster.token}"}
        return httpx.AsyncClient(
            base_url=base_url, headers=headers, verify=self._tls, timeout=TIMEOUT_S, trust_env=False
        )

    def sender(self, name: str, work: Callable[[], Awaitable[None]], pause_s: float = TICK_S) -> None:
        """Repeats `work` until the run is ending. The last round is completed."""

        async def repeat() -> None:
            while not self.ending.is_set():
                await self._round(name, work, pause_s)

        self.senders.append(asyncio.create_task(repeat(), name=name))

    def receiver(self, name: str, work: Callable[[], Awaitable[None]], pause_s: float = TICK_S) -> None:
        """Repeats `work` until the task is cancelled, when all messages have arrived."""

        async def repeat() -> None:
            while not asyncio.current_task().cancelling():
                await self._round(name, work, pause_s)
                await asyncio.sleep(1)

        self.receivers.append(asyncio.create_task(repeat(), name=name))

    def visit(self, *, stays: bool = False) -> Iterator[None]:
        """Yields until it is time for a client to leave."""
        end = time.monotonic() + self.rng.uniform(*VISIT_S)
        while stays or time.monotonic() < end:
            yield

    async def ticks(self, *, stays: bool = False, tick_s: float = TICK_S) -> AsyncIterator[None]:
        """Paces the visit of a sender."""
        for _ in self.visit(stays=stays):
            if self.ending.is_set():
                return
            yield
            await self.pause(tick_s * self.rng.uniform(0.5, 1.5))

    async def pause(self, seconds: float) -> None:
        """Returns early if the run is ending."""
        try:
            await asyncio.wait_for(self.ending.wait(), seconds)
        except TimeoutError:
            return

    async def _round(self, name: str, work: Callable[[], Awaitable[None]], pause_s: float) -> None:
        with self.recording(name):
            await work()
            self.rounds[name] += 1
        await self.pause(pause_s)
