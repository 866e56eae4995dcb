"""Watches the layout of one topic, at brokers that are too old for `layout_feed.py`.

The client prefers a broker that serves no shard of the topic (a "bystander"), because if a shard's owner crashes, a
bystander is still there to report the new owner.

If there is no bystander, a second watch at another broker reports when the pushing broker has left the cluster. A
consumer that only waits for messages could not tell a frozen broker from a quiet topic otherwise.
"""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

from magnetar.client._transport.bootstrap import ATTEMPT_S_MAX, Brokers
from magnetar.client._transport.broker_error import UNSUPPORTED, BrokerError, unavailable
from magnetar.client._transport.rpc import BROKER_SERVICE, RpcStream
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import broker_pb2

WATCH_RETRY_S_MAX = 1.0
WATCH_STEADY_S = 1.0
"""If a watch lasted at least this long before it ended, it is reopened without a backoff delay."""

SECOND_WATCH_S = 0.5
"""The delay before a second watch is opened. By then the first watch has moved to a bystander, if there is one."""

log = logging.getLogger("magnetar.client")


class LayoutWatch:
    """A topic's layout, watched at one of the brokers."""

    def __init__(self, brokers: Brokers, topic: str) -> None:
        self._brokers = brokers
        self._topic = topic
        self._request = broker_pb2.WatchLayoutRequest(topic=topic).SerializeToString()
        self._probe = broker_pb2.ResolveRequest(topic=topic).SerializeToString()
        self._owners: frozenset[str] = frozenset()
        self._listed: list[str] = []
        """The brokers that the latest push listed."""
        self._tried: set[str] = set()
        self._silent: set[str] = set()
        self._better: str | None = None
        """The address of a bystander (a broker that serves no shard of the topic) that has just responded, if any."""
        self._address = ""
        self._stream: RpcStream | None = None
        self._suspecting: asyncio.Task[None] | None = None

    async def run(self, pushed: Callable[[broker_pb2.Layout], None]) -> None:
        """Watches at one broker after another until it is cancelled, or a broker does not know the method."""
        loop = asyncio.get_running_loop()
        delays = ExponentialBackoff(random.random, max_s=WATCH_RETRY_S_MAX)
        try:
            while True:
                began = loop.time()
                try:
                    async for response in self._responses():
                        self._brokers.learn(response.brokers)
                        pushed(response.layout)
                except BrokerError as refused:
                    if refused.reason == UNSUPPORTED:
                        return
                if loop.time() - began >= WATCH_STEADY_S:
                    delays.reset()
                # Without a pause, the client would bounce between two brokers that each see the other as a bystander.
                await asyncio.sleep(delays.next_s(at_once=True))
                if self._tried.issuperset(self._brokers.known()):
                    self._tried.clear()
                    self._silent.clear()
        except Exception:
            log.exception("watching a layout failed (topic=`%s`)", self._topic)
        finally:
            await self._close()

    async def _responses(self) -> AsyncIterator[broker_pb2.WatchLayoutResponse]:
        """Yields the next broker's pushes until its stream ends or a better broker is found. May raise BrokerError."""
        address = self._next()
        self._better = None
        self._tried.add(address)
        self._address = address
        stream = self._stream = self._brokers.watch(address, BROKER_SERVICE + "WatchLayout", self._request)
        second: asyncio.Task[None] | None = None
        try:
            async with asyncio.timeout(ATTEMPT_S_MAX):
                frame = await stream.read()
            while frame is not None:
                response = broker_pb2.WatchLayoutResponse.FromString(frame)
                yield response
                self._owners = frozenset(shard.owner for shard in response.layout.shards)
                self._tried = {address}
                if second is not None and self._listed != list(response.brokers):
                    second.cancel()  # The broker of the second watch may be the one that has frozen.
                    await asyncio.wait({second})
                    second = None
                self._listed = list(response.brokers)
                if second is None and response.second_watch and address in self._owners and len(response.brokers) > 1:
                    second = asyncio.create_task(self._leave_when_replaced(address, stream))
                frame = await self._following(stream, address)
        except TimeoutError:
            raise unavailable(f"the broker does not respond (broker=`{address}`)") from None
        finally:
            self._stream = None
            if second is not None:
                second.cancel()
            await stream.close()
            if second is not None:
                await asyncio.wait({second})

    async def _leave_when_replaced(self, address: str, stream: RpcStream) -> None:
        """Keeps the second watch, and moves to its broker when that broker no longer lists the one at `address`."""
        delays = ExponentialBackoff(random.random, first_s=SECOND_WATCH_S, max_s=ATTEMPT_S_MAX)
        while True:
            await asyncio.sleep(delays.next_s())
            others = [other for other in self._listed if other != address]
            if others and await self._reports_gone(other := random.choice(others), address):
                self._better = other
                self._silent.add(address)
                await stream.close()
                return

    async def _reports_gone(self, witness: str, address: str) -> bool:
        """Waits until the witness no longer lists the broker. Returns False if the watch ends first."""
        second = self._brokers.watch(witness, BROKER_SERVICE + "WatchLayout", self._request)
        try:
            with suppress(BrokerError):
                while (frame := await second.read()) is not None:
                    response = broker_pb2.WatchLayoutResponse.FromString(frame)
                    if address not in (*response.brokers, *(shard.owner for shard in response.layout.shards)):
                        return True
            return False
        finally:
            await second.close()

    def suspect(self) -> None:
        """Checks that the watched broker responds, and switches to another broker if not.

        The check is needed because a hung broker does not close its connections.
        """
        if self._stream is not None and (self._suspecting is None or self._suspecting.done()):
            self._suspecting = asyncio.create_task(self._leave_if_silent(self._address, self._stream))

    async def _close(self) -> None:
        """Cancels the liveness check of the watched broker."""
        if self._suspecting is not None:
            self._suspecting.cancel()
            await asyncio.gather(self._suspecting, return_exceptions=True)

    async def _leave_if_silent(self, address: str, stream: RpcStream) -> None:
        is_responding = await self._brokers.is_responding(address, BROKER_SERVICE + "Resolve", self._probe)
        if not is_responding and stream is self._stream:
            self._silent.add(address)
            await stream.close()

    async def _following(self, stream: RpcStream, address: str) -> bytes | None:
        """Returns the next frame, or None if the stream ends or the watch should move from an owner to a bystander.

        The current watch stays open while the bystander is probed. The bystander may not respond at all, because a
        broker that has just crashed also serves no shards.
        """
        bystanders = self._bystanders() if address in self._owners else []
        if not bystanders:
            return await stream.read()
        reading = asyncio.create_task(stream.read())
        probing = asyncio.create_task(
            self._brokers.is_responding(bystanders[0], BROKER_SERVICE + "Resolve", self._probe)
        )
        try:
            await asyncio.wait({reading, probing}, return_when=asyncio.FIRST_COMPLETED)
            if not probing.done():
                return reading.result()
            if probing.result():
                self._better = bystanders[0]
                return None
            self._silent.add(bystanders[0])
            return await reading
        finally:
            for task in (reading, probing):
                task.cancel()
            await asyncio.gather(reading, probing, return_exceptions=True)

    def _next(self) -> str:
        untried = [address for address in self._brokers.known() if address not in self._tried]
        return self._better or next(iter(self._bystanders() or untried or self._brokers.known()))

    def _bystanders(self) -> list[str]:
        """Returns the brokers not known to serve a shard of the topic, shuffled to spread clients across them."""
        unfit = self._owners | self._tried | self._silent
        known = [address for address in self._brokers.known() if address not in unfit]
        random.shuffle(known)
        return known
