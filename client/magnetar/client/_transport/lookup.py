"""Topic layouts: a topic's shards and their owners, as last reported by the brokers.

A layout is only a hint; the broker that receives a request decides whether it owns the shard. While the client uses a
topic, a broker pushes the layout on every change. The client prefers a broker that serves no shard of the topic (a
"bystander"), because if a shard's owner crashes, a bystander is still there to report the new owner. A producer or
consumer that gets a response that contradicts its layout requests a new layout, and concurrent requests share one call.
Both pushed and requested layouts go to all listeners of the topic.

If there is no bystander, a second watch at another broker reports when the pushing broker has left the cluster. A
consumer that only waits for messages could not tell a frozen broker from a quiet topic otherwise.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from magnetar.client._transport.bootstrap import ATTEMPT_S_MAX, Brokers
from magnetar.client._transport.broker_error import UNSUPPORTED, BrokerError, unavailable
from magnetar.client._transport.rpc import BROKER_SERVICE, RpcStream
from magnetar.client.errors import TopicNotFound
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.shielding import shield
from magnetar.v1 import broker_pb2, metadata_pb2

WATCHES_MAX = 100
"""The maximum number of topics with pushed layouts.

Each topic needs its own call, and a connection carries at most 256 concurrent calls. For further
topics, the client requests the layout when something fails.
"""

WATCH_RETRY_S_MAX = 1.0
WATCH_STEADY_S = 1.0
"""If a watch lasted at least this long before it ended, it is reopened without a backoff delay."""

SECOND_WATCH_S = 0.5
"""The delay before a second watch is opened. By then the first watch has moved to a bystander, if there is one."""

CONFIRM_S = 0.5
"""How long a broker has to confirm that it owns a shard. After that the client assumes that the broker hangs."""

CLOCKS_DIFFER_US = 3_600_000_000
"""How far the clocks of different brokers may be apart."""

log = logging.getLogger("magnetar.client")


class ShardLocation(NamedTuple):
    """A shard and its owner.

    Attributes:
        first_slot: The first slot, inclusive.
        last_slot: The last slot, inclusive.
        open: Whether the shard accepts messages. A shard that is not open was split or merged, and has children.
        owner: The owner's address. Empty if the shard has no owner.
        parents: The parent shards. They may have been deleted, and are then missing from the layout.
    """

    shard_id: int
    first_slot: int
    last_slot: int
    open: bool
    owner: str
    parents: tuple[int, ...] = ()


@dataclass(frozen=True)
class Layout:
    """The shards of a topic at one epoch. `created_us` is the topic's creation time, or 0 if unknown.

    The fields after that are described in `broker.proto`. `is_stale` is set by `Layouts.get` if
    no broker could reach the metadata store.
    """

    topic: str
    epoch: int
    shards: tuple[ShardLocation, ...]
    created_us: int = 0
    requires_keys: bool = False
    batch_bytes_max: int = 0
    message_bytes_max: int = 0
    has_partitions: bool = False
    is_stale: bool = False

    @classmethod
    def of(cls, layout: broker_pb2.Layout) -> Layout:
        shards = (
            ShardLocation(
                s.shard_id,
                s.first_slot,
                s.last_slot,
                s.state == metadata_pb2.SHARD_STATE_OPEN,
                s.owner,
                tuple(s.parents),
            )
            for s in layout.shards
        )
        by_slot = tuple(sorted(shards, key=lambda shard: shard.first_slot))
        rules = layout.requires_keys, layout.batch_bytes_max, layout.message_bytes_max
        return cls(layout.topic, layout.epoch, by_slot, layout.created_us, *rules, layout.has_partitions)

    def shard(self, shard_id: int) -> ShardLocation | None:
        return self._by_id.get(shard_id)

    @cached_property
    def _by_id(self) -> dict[int, ShardLocation]:
        """An index by shard id. Every producer and consumer looks up its shard, and a topic may have a thousand."""
        return {shard.shard_id: shard for shard in self.shards}

    def is_older(self, other: Layout) -> bool:
        """Returns whether this layout is older than `other`.

        A topic that was deleted and recreated restarts its epochs at 1. Layouts with different creation times are
        therefore compared by those times. Because broker clocks differ, the new topic may appear to have been created
        before the deleted topic, so a layout counts as older only if its creation time is earlier by more than
        CLOCKS_DIFFER_US.
        """
        if self.created_us and other.created_us and self.created_us != other.created_us:
            return self.created_us < other.created_us - CLOCKS_DIFFER_US
        return self.epoch < other.epoch

    def same_shards(self, other: Layout) -> bool:
        """Returns whether the two layouts are the same except for their owners."""
        return self._open_by_id == other._open_by_id

    @cached_property
    def _open_by_id(self) -> dict[int, bool]:
        return {shard.shard_id: shard.open for shard in self.shards}


class Layouts:
    """The layouts of the topics that this client uses."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._refreshing: dict[str, asyncio.Task[Layout]] = {}
        self._confirming: dict[tuple[str, str], asyncio.Task[Layout | None]] = {}
        self._listeners: dict[str, dict[object, Callable[[Layout], None]]] = {}
        """The listeners by topic.

        Each has a unique key for fast removal, because a program may have a thousand producers on hundreds of shards.
        """
        self._watches: dict[str, tuple[_Watch, asyncio.Task[None]]] = {}
        self._can_watch = True

    async def get(
        self,
        topic: str,
        *,
        create: bool,
        purpose: int = 0,
        source: str = "",
        timeout_s: float | None = None,
        accepts_stale: bool = True,
    ) -> Layout:
        """Returns the topic's current layout. Raises only public errors.

        Args:
            create: Whether to create the topic if it does not exist.
            purpose: The purpose of a topic that this call creates.
            source: The topic that the created topic serves.
            timeout_s: The timeout. None uses the client's timeout.
            accepts_stale: Whether the last known layout will do if no broker reaches the metadata store.
        """
        request = broker_pb2.ResolveRequest(topic=topic, purpose=purpose, source=source)  # type: ignore[arg-type]  # same numbers
        request.create = create and bool(purpose)
        request.accepts_stale = accepts_stale
        try:
            return await self._get(request, timeout_s)
        except TopicNotFound as missing:
            if not create or purpose:
                raise
            similar = re.search(r"did you mean (.*?)\?", str(missing))
            if similar and _may_be_typo(topic, similar[1]):
                log.warning("a new topic is created: topic=`%s`; did you mean `%s`?", topic, similar[1])
            else:
                log.info("a new topic is created: topic=`%s`", topic)
        request.create = True
        return await self._get(request, timeout_s)

    async def check_retired(self, topic: str, shard_ids: list[int]) -> None:
        """Raises InvalidArgument if a shard that the layout lacks was not retired, but belongs to another cluster."""
        await self._get(broker_pb2.ResolveRequest(topic=topic, accepts_stale=True, position_shards=shard_ids), None)

    async def _get(self, request: broker_pb2.ResolveRequest, timeout_s: float | None) -> Layout:
        response = await self._brokers.call(
            BROKER_SERVICE + "Resolve",
            request.SerializeToString(),
            attempt_s=ATTEMPT_S_MAX,
            several=True,
            is_stale=self._is_stale,
            timeout_s=timeout_s,
        )
        resolved = broker_pb2.ResolveResponse.FromString(response)
        return replace(self._learn(resolved), is_stale=resolved.stale)

    async def refresh(self, topic: str) -> Layout:
        """Fetches the layout in a single attempt, and also passes it to the listeners. May raise BrokerError."""
        return await shield(self.ask(topic))

    def ask(self, topic: str) -> asyncio.Task[Layout]:
        """Like `refresh`, but runs in the background and ignores failures."""
        task = self._refreshing.get(topic)
        if task is None:
            task = self._refreshing[topic] = asyncio.create_task(self._refresh(topic), name=f"resolve {topic}")
            task.add_done_callback(lambda done: self._refreshed(topic, done))
        return task

    async def according_to(self, address: str, topic: str) -> Layout | None:
        """Returns this broker's view of the layout, or None on an error or timeout. Listeners are not notified."""
        key = address, topic
        task = self._confirming.get(key)
        if task is None:
            task = self._confirming[key] = asyncio.create_task(self._ask_at(address, topic), name=f"confirm {topic}")
            task.add_done_callback(lambda _: self._confirming.pop(key))
        return await shield(task)

    async def _ask_at(self, address: str, topic: str) -> Layout | None:
        request = broker_pb2.ResolveRequest(topic=topic).SerializeToString()
        response = await self._brokers.try_at(address, BROKER_SERVICE + "Resolve", request, CONFIRM_S)
        return None if response is None else Layout.of(broker_pb2.ResolveResponse.FromString(response).layout)

    def suspect(self, topic: str) -> None:
        """Handles a stall: requests the layout, and checks that the broker that pushes it still responds."""
        self.ask(topic)
        if (watched := self._watches.get(topic)) is not None:
            watched[0].suspect()

    def listen(self, topic: str, listener: Callable[[Layout], None]) -> Callable[[], None]:
        """Calls the listener with each new layout of the topic. Returns a function that removes the listener."""
        key, listeners = object(), self._listeners.setdefault(topic, {})
        listeners[key] = listener
        if topic not in self._watches and len(self._watches) < WATCHES_MAX and self._can_watch:
            watch = _Watch(self._brokers, topic)
            self._watches[topic] = watch, asyncio.create_task(self._watch(topic, watch), name=f"watch {topic}")

        def end() -> None:
            listeners.pop(key, None)
            if not listeners and self._listeners.get(topic) is listeners:
                del self._listeners[topic]
                if (watched := self._watches.pop(topic, None)) is not None:
                    watched[1].cancel()

        return end

    async def stop(self) -> None:
        """Cancels all watches and all `according_to` calls."""
        tasks = [*(task for _, task in self._watches.values()), *self._confirming.values()]
        self._watches = {}
        self._can_watch = False
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _refresh(self, topic: str) -> Layout:
        request = broker_pb2.ResolveRequest(topic=topic, accepts_stale=True).SerializeToString()
        response = await self._brokers.ask_several(
            BROKER_SERVICE + "Resolve", request, math.inf, ATTEMPT_S_MAX, is_stale=self._is_stale
        )
        layout = self._learn(broker_pb2.ResolveResponse.FromString(response))
        self._notify(topic, layout)
        return layout

    def _notify(self, topic: str, layout: Layout) -> None:
        for listener in tuple(self._listeners.get(topic, {}).values()):
            listener(layout)

    def _refreshed(self, topic: str, task: asyncio.Task[Layout]) -> None:
        self._refreshing.pop(topic, None)
        if not task.cancelled():
            # Mark the error as retrieved. Any callers that waited receive it too.
            task.exception()

    def _is_stale(self, response: bytes) -> bool:
        """Returns whether the response is stale. If so, learns its brokers, which may have a current layout."""
        resolved = broker_pb2.ResolveResponse.FromString(response)
        if resolved.stale:
            self._learn(resolved)
        return resolved.stale

    def _learn(self, response: broker_pb2.ResolveResponse | broker_pb2.WatchLayoutResponse) -> Layout:
        layout = Layout.of(response.layout)
        self._brokers.learn([*response.brokers, *(shard.owner for shard in layout.shards)])
        return layout

    # --- pushed layouts ---

    async def _watch(self, topic: str, watch: _Watch) -> None:
        """Watches the layout on one broker after another until the last listener is removed."""
        loop = asyncio.get_running_loop()
        delays = ExponentialBackoff(random.random, max_s=WATCH_RETRY_S_MAX)
        try:
            while self._can_watch:
                began = loop.time()
                try:
                    async for response in watch.responses():
                        self._notify(topic, self._learn(response))
                except BrokerError as refused:
                    if refused.reason == UNSUPPORTED:
                        self._can_watch = False
                if loop.time() - began >= WATCH_STEADY_S:
                    delays.reset()
                # Without a pause, the client would bounce between two brokers that each see the other as a bystander.
                await asyncio.sleep(delays.next_s(at_once=True))
                if watch.exhausted:
                    watch.start_over()
        except Exception:
            log.exception("watching a layout failed (topic=`%s`)", topic)
        finally:
            await watch.close()


class _Watch:
    """A topic's layout, watched at one of the brokers."""

    def __init__(self, brokers: Brokers, topic: str) -> None:
        self._brokers = brokers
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

    @property
    def exhausted(self) -> bool:
        """Whether every known broker has been tried and none keeps pushing layouts."""
        return all(address in self._tried for address in self._brokers.known())

    def start_over(self) -> None:
        self._tried.clear()
        self._silent.clear()

    async def responses(self) -> AsyncIterator[broker_pb2.WatchLayoutResponse]:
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

    async def close(self) -> None:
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


def _may_be_typo(topic: str, similar: str) -> bool:
    """Returns whether a new topic's name may be a misspelling of the existing topic `similar`.

    It is not if the topics belong to different tenants, or differ only in their numbers, like device-7 and device-8.
    """
    is_same_tenant = topic.partition("/")[0] == similar.partition("/")[0]
    return is_same_tenant and re.sub(r"\d+", "0", topic) != re.sub(r"\d+", "0", similar)
