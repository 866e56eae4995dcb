"""Simulates the link between two clusters, and its faults.

A call takes the link's latency in each direction. Its request or its response may be lost, and its request may arrive
long after the caller has given up. The link also remembers all requests, and can deliver any of them a second time. It
can lose only the calls of one method or of one topic, so that some kinds of calls overtake others.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from simulation.loop import Process
from simulation.rpc import SimulatedRpc
from simulation.world import World

from magnetar.client._transport.broker_error import BrokerError
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.geo.peer import OpenTransport

LATE_S = 12.0
"""The longest delay of a request. It exceeds the timeout of most calls."""
REPEATED_CALL_S = 5.0


class Call(NamedTuple):
    source: str
    """The site of the calling cluster."""
    address: str
    method: str
    request: bytes

    @property
    def name(self) -> str:
        return self.method.rpartition("/")[2]


def no_call(_: Call) -> bool:
    return False


def every_call(_: Call) -> bool:
    return True


class Link:
    """Carries the calls of both clusters.

    Attributes:
        loses_request: Whether a call fails without reaching the other cluster.
        loses_response: Whether a call fails after the other cluster has handled it.
        delays: Whether a call fails, and reaches the other cluster some seconds later.
        calls: All calls so far, in order.
    """

    def __init__(self, worlds: Sequence[World], seed: int) -> None:
        self._worlds = {world.site: world for world in worlds}
        self._rng = random.Random(f"link {seed}")
        self._latency_s = self._rng.choice([0.0, 0.01, 0.05])
        self._note = worlds[0].transcript.note
        self._late = Process("link")
        self.calls: list[Call] = []
        self.counts: Counter[str] = Counter()
        self.mend()
        for world in worlds:
            world.peer_transport = lambda process, world=world: self._opener(world, process)

    def mend(self) -> None:
        self.loses_request: Callable[[Call], bool] = no_call
        self.loses_response: Callable[[Call], bool] = no_call
        self.delays: Callable[[Call], bool] = no_call

    def cut(self) -> None:
        self._note("the link is cut")
        self.loses_request = every_call

    async def repeat(self, call: Call) -> None:
        """Delivers an earlier request again, to each broker of the other cluster. Nobody gets the responses."""
        self._note("the link repeats", call.name, "from", call.source)
        target = next(world for site, world in self._worlds.items() if site != call.source)
        addresses = [target.address(name) for name in target.brokers()]
        await asyncio.gather(*(self._deliver_later(call._replace(address=address), 0.0) for address in addresses))

    def _opener(self, world: World, process: Process) -> OpenTransport:
        async def open_transport(context: str) -> Transport:
            return Transport(self, world, process, self._worlds[context.strip("/")].servers.split(","))

        return open_transport

    async def carry(self, process: Process, call: Call, timeout_s: float) -> bytes:
        """Implements `PeerTransport.call`."""
        self.calls.append(call)
        self.counts[call.name] += 1
        await asyncio.sleep(self._latency_s)
        if self.loses_request(call):
            raise await self._failure(process, call, "request", timeout_s)
        if self.delays(call):
            self._deliver_later(call, LATE_S * self._rng.random())
            raise await self._failure(process, call, "connection", timeout_s)
        try:
            response: bytes | RpcError = await self._deliver(process, call, timeout_s)
        except RpcError as refused:
            self._note(process.name, call.name, "is refused:", str(refused))
            response = refused
        await asyncio.sleep(self._latency_s)
        if self.loses_response(call):
            raise await self._failure(process, call, "response", timeout_s)
        if isinstance(response, RpcError):
            raise response
        return response

    async def _failure(self, process: Process, call: Call, lost: str, timeout_s: float) -> RpcError:
        """Most callers notice at once that a call has failed. Some wait for their timeout."""
        self._note(process.name, call.name, "loses its", lost)
        await asyncio.sleep(timeout_s if self._rng.random() < 0.03 else 0.1 * self._rng.random())
        return unavailable("the peer does not respond")

    async def _deliver(self, process: Process, call: Call, timeout_s: float) -> bytes:
        world = self._worlds[call.source]
        try:
            rpc = SimulatedRpc(world.network, process, world.listeners)
            return await rpc.call(call.address, call.method, call.request, timeout_s)
        except BrokerError as refused:
            retry_after_ms = round(refused.retry_after_s * 1000)
            raise RpcError(
                refused.reason, refused.message, owner=refused.owner, retry_after_ms=retry_after_ms
            ) from None

    def _deliver_later(self, call: Call, delay_s: float) -> asyncio.Task[None]:
        async def deliver() -> None:
            await asyncio.sleep(delay_s)
            with suppress(RpcError):
                await self._deliver(self._late, call, REPEATED_CALL_S)

        return self._worlds[call.source].spawn(self._late, deliver(), "late call")


class Transport:
    """See `PeerTransport`. The path of a cluster's context file is `/` and the name of its site."""

    def __init__(self, link: Link, world: World, process: Process, servers: Sequence[str]) -> None:
        self._link = link
        self._site = world.site
        self._process = process
        self.servers = servers

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        return await self._link.carry(self._process, Call(self._site, address, method, request), timeout_s)

    async def close(self) -> None:
        """Calls end by themselves."""


class LinkFaults:
    """Alternates between one fault of the link and a time without any."""

    def __init__(self, link: Link, topics: Sequence[str], seed: int) -> None:
        self._link = link
        self._topics = topics
        self._rng = random.Random(f"link faults {seed}")

    async def run(self) -> None:
        link, rng = self._link, self._rng
        try:
            while True:
                await asyncio.sleep(4 * rng.random())
                setattr(link, rng.choice(["loses_request", "loses_request", "loses_response", "delays"]), self._some())
                await asyncio.sleep(rng.choice([0.5, 2.0, 5.0]) * (0.5 + rng.random()))
                link.mend()
                for call in rng.sample(link.calls, min(len(link.calls), rng.randrange(6))):
                    await link.repeat(call)
        finally:
            link.mend()

    def _some(self) -> Callable[[Call], bool]:
        """Chooses the calls that a fault concerns."""
        rng = self._rng
        like, topic = rng.choice(self._link.calls), rng.choice(self._topics).encode()
        name = rng.choice(sorted(self._link.counts))
        return rng.choice(
            [
                every_call,
                lambda _: rng.random() < 0.3,
                lambda call: call.source == like.source,
                lambda call: call.address == like.address,
                lambda call: call.name == name,
                lambda call: topic in call.request,
            ]
        )
