"""Topic layouts: a topic's shards and their owners, as last reported by the brokers.

A layout is only a hint; the broker that receives a request decides whether it owns the shard. While the client uses a
topic, a broker pushes the layout on every change (`layout_feed.py`). A producer or consumer that gets a response
that contradicts its layout requests a new layout, and concurrent requests share one call (`bulk_lookups.py`). Both
pushed and requested layouts go to all listeners of the topic.

A broker without a session marks its layouts as stale, and the client uses them only as a last resort.
"""

import asyncio
import logging
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import NamedTuple

from magnetar.client._transport.bootstrap import ATTEMPT_S_MAX, Brokers
from magnetar.client._transport.bulk_lookups import ALONE_MAX, Lookups
from magnetar.client._transport.layout_feed import LayoutFeed
from magnetar.client._transport.rpc import BROKER_SERVICE
from magnetar.client.errors import TopicNotFound
from magnetar.runtime.shielding import shield
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire.names import may_be_typo

CONFIRM_S = 0.5
"""How long a broker has to confirm that it owns a shard. After that the client assumes that the broker hangs."""

SLOW_LOOKUP_S = 1.5
OVERLOADED_S = 5.0
"""After a slow lookup, stalls cause no lookups of pushed layouts for this long, because they would add to the load."""

PUSHING_S = 5.0
"""A broker that has pushed anything within this time is taken to be working on further pushes."""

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
    no broker could reach the metadata store, and `follows_other_cluster` once the client has met a second cluster.
    """

    topic: str
    epoch: int
    shards: tuple[ShardLocation, ...]
    created_us: int = 0
    requires_keys: bool = False
    batch_bytes_max: int = 0
    message_bytes_max: int = 0
    has_partitions: bool = False
    has_pulsar_keys: bool = False
    partition_shards: tuple[int, ...] = ()
    key_partitions: int = 0
    knows_finished: bool = True
    is_stale: bool = False
    follows_other_cluster: bool = False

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
        return cls(
            layout.topic,
            layout.epoch,
            by_slot,
            layout.created_us,
            requires_keys=layout.requires_keys,
            batch_bytes_max=layout.batch_bytes_max,
            message_bytes_max=layout.message_bytes_max,
            has_partitions=layout.has_partitions,
            has_pulsar_keys=layout.has_pulsar_keys,
            partition_shards=tuple(layout.partition_shards),
            key_partitions=layout.key_partitions,
            knows_finished=layout.knows_finished,
        )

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
        CLOCKS_DIFFER_US. The topic of another cluster can have any age.
        """
        if self.created_us and other.created_us and self.created_us != other.created_us:
            return not self.follows_other_cluster and self.created_us < other.created_us - CLOCKS_DIFFER_US
        return self.epoch < other.epoch

    def same_shards(self, other: Layout) -> bool:
        """Returns whether the two layouts are the same except for their owners."""
        return self._open_by_id == other._open_by_id

    @cached_property
    def _open_by_id(self) -> dict[int, bool]:
        return {shard.shard_id: shard.open for shard in self.shards}


class PushedLayout(NamedTuple):
    """A layout, and the address of the broker that pushes its changes."""

    layout: Layout
    source: str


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
        self._lookups = Lookups(brokers, lambda: ATTEMPT_S_MAX)
        self._feed = LayoutFeed(brokers, self._receive)
        self._pushed: dict[str, Layout] = {}
        self._can_watch = True
        self._overloaded_until = -math.inf

    async def get(
        self,
        topic: str,
        *,
        create: bool,
        purpose: int = 0,
        source: str = "",
        timeout_s: float | None = None,
        accepts_stale: bool = True,
        for_reading: bool = False,
    ) -> Layout:
        """Returns the topic's current layout. Raises only public errors.

        Args:
            create: Whether to create the topic if it does not exist.
            purpose: The purpose of a topic that this call creates.
            source: The topic that the created topic serves.
            timeout_s: The timeout. None uses the client's timeout.
            accepts_stale: Whether the last known layout will do if no broker reaches the metadata store.
            for_reading: Whether the caller is a consumer or a reader, which must not create a topic that hides a view.
        """
        request = broker_pb2.ResolveRequest(topic=topic, purpose=purpose, source=source)  # type: ignore[arg-type]  # same numbers
        request.create = create and bool(purpose)
        request.accepts_stale, request.for_reading = accepts_stale, for_reading
        try:
            return await self._get(request, timeout_s)
        except TopicNotFound as missing:
            if not create or purpose:
                raise
            similar = re.search(r"did you mean (.*?)\?", str(missing))
            if similar and may_be_typo(topic, similar[1]):
                log.warning("a new topic is created: topic=`%s`; did you mean `%s`?", topic, similar[1])
            else:
                log.info("a new topic is created: topic=`%s`", topic)
        request.create = True
        return await self._get(request, timeout_s)

    async def limit_if_missing(self, topic: str) -> int | None:
        """Returns the limit on a message that a missing topic would get, without creating the topic.

        Returns None if the topic exists, or if the client may not create it.
        """
        request = broker_pb2.ResolveRequest(topic=topic, accepts_stale=True, previews_missing=True)
        try:
            layout = (await self._brokers.retry(partial(self._lookups.resolve, request), None)).layout
        except TopicNotFound:
            return None
        return None if layout.shards else layout.batch_bytes_max

    async def check_retired(self, topic: str, shard_ids: list[int]) -> None:
        """Raises InvalidArgument if a shard that the layout lacks was not retired, but belongs to another cluster."""
        await self._get(broker_pb2.ResolveRequest(topic=topic, accepts_stale=True, position_shards=shard_ids), None)

    async def _get(self, request: broker_pb2.ResolveRequest, timeout_s: float | None) -> Layout:
        resolved = await self._brokers.retry(partial(self._lookups.resolve, request), timeout_s)
        return replace(self._learn(resolved.layout), is_stale=resolved.stale)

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
        """Handles a stall: requests the layout, unless it is pushed and the brokers are overloaded."""
        if not (self._feed.source(topic) and asyncio.get_running_loop().time() < self._overloaded_until):
            self.ask(topic)

    def listen(self, topic: str, listener: Callable[[Layout], None]) -> Callable[[], None]:
        """Calls the listener with each new layout of the topic. Returns a function that removes the listener."""
        if topic not in self._listeners and self._can_watch:
            self._feed.add(topic)
        key, listeners = object(), self._listeners.setdefault(topic, {})
        listeners[key] = listener

        def end() -> None:
            listeners.pop(key, None)
            if not listeners and self._listeners.get(topic) is listeners:
                del self._listeners[topic]
                self._pushed.pop(topic, None)
                self._feed.remove(topic)

        return end

    async def stop(self) -> None:
        """Ends the pushes, the bulk lookups and all `according_to` calls."""
        tasks = list(self._confirming.values())
        self._can_watch = False
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self._feed.stop(), self._lookups.stop(), return_exceptions=True)

    async def _refresh(self, topic: str) -> Layout:
        began_at = (now := asyncio.get_running_loop().time)()
        resolved = await self._lookups.resolve(broker_pb2.ResolveRequest(topic=topic, accepts_stale=True), math.inf)
        if now() - began_at > SLOW_LOOKUP_S:
            self._overloaded_until = now() + OVERLOADED_S
        layout = self._learn(resolved.layout)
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

    def _learn(self, reported: broker_pb2.Layout) -> Layout:
        layout = Layout.of(reported)
        self._brokers.learn(dict.fromkeys(shard.owner for shard in layout.shards))
        return replace(layout, follows_other_cluster=True) if self._brokers.has_changed_cluster else layout

    # --- pushed layouts ---

    def pushed(self, topic: str) -> PushedLayout | None:
        """Returns the last pushed layout, if a broker is known to push the topic's changes."""
        source = self._feed.source(topic)
        return PushedLayout(self._pushed[topic], source) if source else None

    @property
    def connected_at(self) -> float:
        """When a broker last began to push layouts after none did."""
        return self._feed.connected_at

    def is_push_faster(self, topic: str) -> bool:
        """Returns whether a lookup would have to queue while pushes are arriving, as after the failure of a broker."""
        is_pushing = asyncio.get_running_loop().time() - self._feed.received_at < PUSHING_S
        return is_pushing and len(self._refreshing) >= ALONE_MAX and bool(self._feed.source(topic))

    def survives_a_hang(self, topic: str) -> bool:
        """Returns whether the topic's layout continues to be pushed if any one broker hangs."""
        return self._feed.has_spare and bool(self._feed.source(topic))

    def _receive(self, reported: broker_pb2.Layout) -> None:
        layout = self._learn(reported)
        if layout.topic in self._listeners:
            self._pushed[layout.topic] = layout
            self._notify(layout.topic, layout)
