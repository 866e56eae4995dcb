"""Keeps a producer or consumer connected to a shard's owner through crashes, hand-offs and reconnects.

    resolve ──▶ connect ──▶ open ──▶ (in use) ──▶ ended: why?
       ▲                                             │
       └────────── wait, doubling, with jitter ◀─────┘

A `ShardLink` is this logical connection. Each time it opens the shard at a broker, it gets a *handle* on that broker's
stream (see `connection.py`). When the handle ends, the error's reason alone determines what happens next. If the broker
names the owner, the link connects there immediately. A final (non-retriable) reason ends the link. For any other reason
the link retries indefinitely. Timeouts do not end the link either: if work is pending and there is no progress for
`timeout` seconds, `_timed_out` reports this to the application and the link continues.

When a broker fails, thousands of links lose their handles at once. While layouts are pushed, these links wait for the
new owner to be announced, and look it up only now and then. Their timeouts restart while the others are recovering.
If no broker could be reached, they stop waiting as soon as one pushes layouts again.
Producers that have nothing to send reconnect at random times over a longer period, or with their next message.

A new layout (the list of a topic's shards and their owners) may name a different owner. A link that is not open, or
whose owner is unresponsive, moves to the new owner immediately. Any other link first waits HINT_GRACE_S for another
layout or a redirect. It then asks its current broker repeatedly, and stays for as long as that broker confirms that it
still owns the shard. The link does not trust the layout alone, because the layout may be several seconds out of date.
If a consumer left the true owner, messages that its application is still processing would go to other consumers.
"""

import asyncio
import logging
import math
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Generic

from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.broker_error import (
    CONNECTION_LIMIT,
    NOT_OWNER,
    OUT_OF_ORDER,
    UNAVAILABLE,
    WRONG_SHARD,
    BrokerError,
    TasksCancelled,
    unavailable,
)
from magnetar.client._transport.connection import Streams, StreamT
from magnetar.client._transport.lookup import Layout, Layouts
from magnetar.client.message import Replier
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.shielding import shield
from magnetar.runtime.waits import Wait, report

HINT_GRACE_S = 0.3
"""After a layout names another owner, an open link waits this long before asking its broker who owns the shard."""

CONFIRM_EVERY_S = 1.0
"""The interval at which the link repeats that question, because a replaced owner takes time to notice the change."""

CONFIRMATIONS_MAX = 60
"""If the broker confirms its ownership this many times, the link treats the layout as out of date and stops asking."""

SILENCE_S = 1.0
"""After this long without progress, and then at this interval, the client requests the layout and checks the broker
that pushes it.
"""

PUSH_WAIT_S = 0.3
"""A link that cannot reach the owner waits between this time and twice as long for a pushed layout to name another.

If only the connection was broken, a consumer must be back within the second for which its messages stay reserved.
"""

LOOKUP_EVERY = 3
"""While layouts are pushed, a link looks the owner up only on every third occasion, in case the pushes lag."""

TIMEOUTS_MAX = 5
"""While other links keep recovering, a link that has not recovered yet waits up to this multiple of its timeout."""

SPREAD_LINKS_MIN = 100
SPREAD_S_PER_LINK = 0.05
SPREAD_S_MAX = 60.0
"""In a client with many links, idle producers spread their reconnections over a time that grows with the number."""
SPREADS_MAX = 3
"""An idle producer waits up to this many times while other links are still waiting for their handles."""

LIMIT_REFUSALS_MAX = 3
"""A new producer or consumer fails after a broker has rejected it this many times because of a connection limit. The
retries give the broker time to notice that another connection has just closed. The limit no longer applies once any
link of the producer or consumer has been open. A running producer or consumer therefore survives a failover, a split
and a merge.
"""

BLOCKED_S = 1.0
"""If a timer fires this late, the application has blocked the event loop, so the broker is not to blame for the delay.

The timeout then restarts.
"""

NARROW_BYTES_PER_S = 30_000
"""If a link of this rate could not carry a frame within the timeout, the error names the link as a possible cause."""

log = logging.getLogger("magnetar.client")


@dataclass(slots=True)
class Recoveries:
    """`last_at` is when a link last made progress after it had waited at least SILENCE_S for a new handle."""

    last_at: float = -math.inf
    waiting_at: float = -math.inf
    """When a link with pending work was last found to be waiting for a new handle."""
    links: int = 0
    """The number of running links."""


@dataclass(frozen=True, slots=True)
class LinkContext(Generic[StreamT]):  # noqa: UP046
    """The dependencies of a `ShardLink`: the known brokers, the layouts, the streams to brokers, and the timeout."""

    brokers: Brokers
    layouts: Layouts
    streams: Streams[StreamT]
    timeout_s: float
    replier: Replier
    """Publishes the replies to the messages that the client's consumers receive."""
    admitted: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once a broker has opened any link with this context."""
    recoveries: Recoveries = field(default_factory=Recoveries)

    def within(self, timeout: float | None) -> LinkContext[StreamT]:
        """Returns the context for a new producer or consumer. None keeps the timeout. May raise InvalidArgument."""
        timeout_s = self.timeout_s if timeout is None else checked_timeout(timeout)
        return replace(self, timeout_s=timeout_s, admitted=asyncio.Event())


class ShardLink(ABC, Generic[StreamT]):  # noqa: UP046
    """Keeps one producer or consumer handle open on the current owner of one shard."""

    publishes = False

    def __init__(self, cluster: LinkContext[StreamT], topic: str, shard_id: int, owner: str) -> None:
        self.topic = topic
        self.shard_id = shard_id
        self._cluster: LinkContext[StreamT] = cluster
        self._loop = asyncio.get_running_loop()
        self._owner = owner
        self._delays = ExponentialBackoff(random.random)
        self._stream: StreamT | None = None
        self._number = 0
        self._cluster_id = ""
        self._connecting_to = ""
        self._closed: asyncio.Future[BrokerError] | None = None
        self._last_error = unavailable("no broker has named the shard's owner")
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._progress_at = 0.0
        self._check_at = 0.0
        self._stopped = False
        self._limit_refusals = 0
        self._attempts = 0
        """The number of attempts to open the handle since the last progress."""
        self._resolves = 0
        self._unlisten: Callable[[], None] | None = None
        self._known_owner = owner
        self._is_owner_changed = False
        self._waiter: asyncio.Future[None] | None = None
        """What the link awaits while it connects or pauses. Tasks for that would double the cost of a failover."""
        self._unreached_at = math.inf
        """When the last attempt failed to reach a broker, while the link pauses after it."""
        self._hint: asyncio.Task[None] | None = None
        self._needed: asyncio.Event | None = None
        """Exists while an idle link delays its reconnection, and ends that delay."""

    # --- hooks for subclasses ---

    @abstractmethod
    def _open(self, stream: StreamT) -> int:
        """Adds this handle to the stream and sends the open request. Returns the handle's number."""

    @abstractmethod
    def _lost(self) -> None:
        """Called when the handle is closed."""

    @abstractmethod
    def _failed(self, refused: BrokerError) -> None:
        """Called when the link has ended with an error that is not retried."""

    @abstractmethod
    def _waiting(self) -> bool:
        """Returns whether any pending work needs the broker."""

    @abstractmethod
    def _timed_out(self, refused: BrokerError) -> None:
        """Called when there was no progress for the whole timeout. `refused` is the last error."""

    async def _before_other_cluster(self) -> None:
        """Called before the handle is opened in another cluster than before. Raises BrokerError to prevent that."""

    def _may_reconnect_later(self) -> bool:
        """Returns whether the link needs no handle until it calls `_expect_progress`.

        A consumer always needs one, because it cannot know when the next message is published.
        """
        return False

    # --- lifecycle ---

    @property
    def started(self) -> bool:
        return self._task is not None

    def start(self) -> None:
        if self._task is None and not self._stopped:
            self._unlisten = self._cluster.layouts.listen(self.topic, self._layout_changed)
            self._cluster.recoveries.links += 1
            if (pushed := self._cluster.layouts.pushed(self.topic)) is not None:
                # A producer starts its link with the first message, and the owner may have changed since.
                self._layout_changed(pushed.layout)
                self._owner = self._known_owner
            self._task = asyncio.create_task(self._run(), name=f"{type(self).__name__} {self.topic} {self.shard_id}")
            self._task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() and not self._stopped:
            self._stopped = True
            self._failed(TasksCancelled())

    def stop(self) -> Coroutine[Any, Any, None]:
        """Stops the link now, even if the caller is then cancelled. The broker closes the handle in the background."""
        self.abandon()
        return self._has_stopped()

    async def _has_stopped(self) -> None:
        if self._task is not None:
            await asyncio.wait({self._task})

    def abandon(self) -> None:
        """Like `stop`, but does not wait."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._unlisten is not None:
            self._unlisten()
            self._unlisten = None
            self._cluster.recoveries.links -= 1
        self._forget_hint()
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        try:
            while True:
                refused = await self._attempt()
                self._last_error = refused
                if refused.final and not refused.one_batch:
                    break
                self._limit_refusals += refused.reason == CONNECTION_LIMIT
                if self._limit_refusals >= LIMIT_REFUSALS_MAX and not self._cluster.admitted.is_set():
                    break
                wait_s = self._delays.next_s(at_least_s=refused.retry_after_s, at_once=self._knows_where(refused))
                is_one_of_many = self._cluster.recoveries.links >= SPREAD_LINKS_MIN
                if is_one_of_many and refused.reason in (UNAVAILABLE, NOT_OWNER) and self._may_reconnect_later():
                    await self._pause_while_idle(wait_s)
                elif wait_s:
                    await self._pause(wait_s)
        except Exception as error:
            log.exception("a shard connection failed (topic=`%s` shard=`%d`)", self.topic, self.shard_id)
            refused = unavailable(f"internal error in the client, please report it: {error!r}")
        self._stopped = True  # Otherwise the progress timer would report a timeout instead of this failure.
        self._failed(refused)

    async def _attempt(self) -> BrokerError:
        """Opens the handle on the owner, waits until the handle ends, and returns the reason."""
        self._attempts += 1
        self._unreached_at = math.inf
        try:
            address = self._connecting_to = self._owner or await self._resolve()
            self._owner = ""
            self._is_owner_changed = False
            stream = self._cluster.streams.ready_at(address) or await self._connect(address)
            if stream.cluster_id and stream.cluster_id != (self._cluster_id or stream.cluster_id):
                await self._before_other_cluster()
            self._cluster_id = stream.cluster_id or self._cluster_id
            self._number = self._open(stream)
        except BrokerError as error:
            if error.is_rerouted:
                self._owner = self._connecting_to
                self._delays.reset()  # The earlier failures say nothing about the new path.
                return error
            if error.reason == UNAVAILABLE:
                self._unreached_at = self._loop.time()
            if self._connecting_to and error.reason == UNAVAILABLE and self._cluster.layouts.pushed(self.topic):
                error = error.copy()
                error.retry_after_s = PUSH_WAIT_S * (1 + random.random())
            return error
        finally:
            self._connecting_to = ""
        self._stream = stream
        self._closed = self._loop.create_future()
        try:
            # Stopping the link cancels this wait, but not the future: its state says whether the handle is open.
            refused = await shield(self._closed)
        finally:
            self._release(stream)
        if refused.reason == NOT_OWNER:
            self._owner = refused.owner
            self._forget_hint()
        elif refused.reason == OUT_OF_ORDER or refused.one_batch:
            self._owner = address
        return refused

    async def _connect(self, address: str) -> StreamT:
        """Connects to a broker. Raises BrokerError, with NOT_OWNER if a layout names another owner meanwhile."""
        self._waiter = self._loop.create_future()
        try:
            stream = await self._cluster.streams.at(address, self._waiter)
            if stream is not None and not self._is_owner_changed:
                return stream
        except BrokerError:
            if not self._is_owner_changed:
                raise
        self._owner = self._known_owner
        raise BrokerError(NOT_OWNER, f"the shard has another owner (broker=`{address}`)", owner=self._known_owner)

    async def _pause(self, wait_s: float) -> None:
        """Wait for this time, or until a layout names another owner."""
        if not self._is_owner_changed:
            self._waiter = self._loop.create_future()
            timer = self._loop.call_later(wait_s, self._end_wait)
            try:
                await self._waiter
            finally:
                timer.cancel()
        if self._is_owner_changed:
            self._owner = self._known_owner

    def _end_wait(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _pause_while_idle(self, at_least_s: float) -> None:
        """Waits for a random time or until there is work, so that brokers first open the shards that have messages."""
        spread_s = min(SPREAD_S_PER_LINK * self._cluster.recoveries.links, SPREAD_S_MAX)
        known_owner, self._needed = self._known_owner, asyncio.Event()
        for _ in range(SPREADS_MAX):
            with suppress(TimeoutError):
                async with asyncio.timeout(at_least_s + random.uniform(spread_s / 2, spread_s)):
                    await self._needed.wait()
            if self._needed.is_set() or self._loop.time() - self._cluster.recoveries.waiting_at > 2 * SILENCE_S:
                break
        self._needed = None
        if self._known_owner != known_owner:
            self._owner = self._known_owner

    def _layout_changed(self, layout: Layout) -> None:
        """Reacts to a layout that names a different owner than the previous layout did."""
        if self._unreached_at < self._cluster.layouts.connected_at:
            self._end_wait()  # A restarted broker may have the same address as before.
        location = layout.shard(self.shard_id)
        if location is None or location.owner == self._known_owner:
            return
        self._known_owner = location.owner
        self._forget_hint()
        stream = self._stream
        here = (self._connecting_to,) if stream is None else (stream.address, stream.registered)
        if location.owner:
            self._is_owner_changed = location.owner not in here
        else:  # The shard is free, and a request makes a broker open it before the shards that nobody publishes to.
            self._is_owner_changed = here == ("",) and self.publishes and self._waiting()
        if not self._is_owner_changed:
            return
        self._end_wait()
        if stream is not None:
            self._hint = asyncio.create_task(self._follow(location.owner), name=f"hint {self.topic} {self.shard_id}")

    def _forget_hint(self) -> None:
        if self._hint is not None:
            self._hint.cancel()
            self._hint = None

    async def _follow(self, owner: str) -> None:
        """Moves to `owner` as soon as the current broker no longer confirms that it owns the shard."""
        if not self.silent:
            await asyncio.sleep(HINT_GRACE_S)
        for _ in range(CONFIRMATIONS_MAX):
            stream = self._stream
            if stream is None or owner in (stream.address, stream.registered):
                return
            if (self.silent or not await self._is_owner(stream)) and stream is self._stream:
                words = f"the shard has another owner (broker=`{stream.address}`)"
                self._reopen(BrokerError(NOT_OWNER, words, owner=owner))
                return
            await asyncio.sleep(CONFIRM_EVERY_S)
        # The layout was out of date. Forget its owner, so that the link reacts if a later layout names it again.
        self._known_owner = ""
        self._is_owner_changed = False

    async def _is_owner(self, stream: StreamT) -> bool:
        """Whether the broker of this stream confirms that it owns the shard."""
        layout = await self._cluster.layouts.according_to(stream.address, self.topic)
        location = None if layout is None else layout.shard(self.shard_id)
        return location is not None and location.owner in (stream.address, stream.registered)

    async def _resolve(self) -> str:
        self._resolves += 1
        pushed = self._cluster.layouts.pushed(self.topic)
        is_turn = self._resolves % LOOKUP_EVERY == 0 and not self._cluster.layouts.is_push_faster(self.topic)
        may_wait = not is_turn and self._last_error.reason in (UNAVAILABLE, NOT_OWNER)
        if pushed is not None and may_wait and pushed.layout.shard(self.shard_id) is not None:
            self._layout_changed(pushed.layout)
            return self._known_owner or pushed.source
        layout = await self._cluster.layouts.refresh(self.topic)
        if layout.shard(self.shard_id) is None:
            raise unavailable(f"the shard is not in the topic's layout (topic=`{self.topic}` shard=`{self.shard_id}`)")
        # A newer layout may have arrived in the meantime.
        return self._known_owner or self._cluster.brokers.preferred

    def _knows_where(self, refused: BrokerError) -> bool:
        return bool(self._owner) or refused.reason == WRONG_SHARD

    def _release(self, stream: StreamT) -> None:
        """Detaches the link from the stream. If the handle is still open, it is also closed on the broker."""
        if self._closed is not None and not self._closed.done():
            self._close(stream, opens_again=False)
            self._lost()
        stream.remove(self._number)
        self._stream, self._closed = None, None

    @abstractmethod
    def _close(self, stream: StreamT, *, opens_again: bool) -> None:
        """Close an open handle at the broker."""

    def ended(self, refused: BrokerError, sequence: int = -1) -> None:
        """The broker closed the handle, or the stream is gone."""
        if self._closed is not None and not self._closed.done():
            self._lost()
            self._closed.set_result(refused)

    def _reopen(self, refused: BrokerError) -> None:
        """Close the handle, and open it again."""
        if self._stream is not None and self._closed is not None and not self._closed.done():
            self._close(self._stream, opens_again=True)
            self.ended(refused)

    # --- progress ---

    @property
    def silent(self) -> bool:
        """Whether work is pending and there has been no progress for SILENCE_S."""
        return self._timer is not None and self._waiting() and self._loop.time() - self._progress_at >= SILENCE_S

    def _expect_progress(self) -> None:
        """Starts monitoring progress, because work is now pending."""
        if self._needed is not None:
            self._needed.set()
        if self._timer is None and not self._stopped:
            self._progress_at = self._loop.time()
            self._check_in(self._cluster.timeout_s)

    def _progressed(self) -> None:
        """Records that the broker has completed some pending work."""
        before, self._progress_at = self._progress_at, self._loop.time()
        if self._attempts:
            self._attempts = self._resolves = 0
            if self._timer is not None and self._progress_at - before >= SILENCE_S:
                self._cluster.recoveries.last_at = self._progress_at
        self._delays.reset()

    def _cause(self) -> BrokerError:
        """Why there is no progress, as far as the client knows."""
        if self._last_error.by_proxy and self._attempts:
            return self._last_error
        if self._stream is not None and self._stream.frame_bytes_max > NARROW_BYTES_PER_S * self._cluster.timeout_s:
            return unavailable(
                f"{self._stream.frame_bytes_max:,} bytes sent at once were not confirmed in time, and may still be on "
                "their way: raise the timeout if the link is slow, and otherwise see `magnetar cluster health` "
                f"(broker=`{self._stream.address}`)"
            )
        if self._stream is not None:
            return unavailable(
                "the shard's broker is connected but does not confirm requests: `magnetar cluster health` shows "
                f"whether bookies are missing (broker=`{self._stream.address}`)"
            )
        if self._connecting_to and not (self._last_error.reason == UNAVAILABLE and self._attempts > 1):
            return unavailable(f"the shard's broker cannot be reached (broker=`{self._connecting_to}`)")
        return self._last_error

    def _describe_wait(self) -> Wait:
        return Wait(f"topic {self.topic}", self._cause().message if self._stream is None else "", self.topic)

    def _check_in(self, remaining_s: float) -> None:
        wait_s = min(remaining_s, SILENCE_S)
        self._check_at = self._loop.time() + wait_s
        self._timer = self._loop.call_later(wait_s, self._check_progress)

    def _deadline(self) -> float:
        timeout_s = self._cluster.timeout_s
        began = max(self._progress_at, self._cluster.recoveries.last_at) if self._attempts else self._progress_at
        return min(began + timeout_s, self._progress_at + TIMEOUTS_MAX * timeout_s)

    def _needs_lookup(self, now: float) -> bool:
        """Returns whether a link without progress may have missed a change of the owner."""
        layouts, stream = self._cluster.layouts, self._stream
        is_responsive = stream is not None and now - stream.received_at < LOOKUP_EVERY * SILENCE_S
        if is_responsive and self._attempts and layouts.pushed(self.topic):
            return False  # The broker is opening other shards first, and thousands of lookups would slow it down.
        is_turn = int((now - self._progress_at) / SILENCE_S) % LOOKUP_EVERY == 0
        return (is_turn or not layouts.survives_a_hang(self.topic)) and not layouts.is_push_faster(self.topic)

    def _check_progress(self) -> None:
        self._timer = None
        if self._stopped or not self._waiting():
            return
        now = self._loop.time()
        if now - self._check_at >= BLOCKED_S:
            # Responses may have been waiting for the event loop all this time.
            log.warning(
                "the event loop was blocked for %.0f s: run long work with asyncio.to_thread() (topic=`%s`)",
                now - self._check_at, self.topic,
            )  # fmt: skip
            self._progress_at = now
        remaining_s = self._deadline() - now
        if remaining_s <= 0.0:
            self._timed_out(self._cause())
            self._progress_at, remaining_s = now, self._cluster.timeout_s
        elif now - self._progress_at >= SILENCE_S:
            if self._attempts:
                self._cluster.recoveries.waiting_at = now
            # A hung broker does not close its connections. So ask the other brokers whether the shard has a new owner.
            if self._needs_lookup(now):
                self._cluster.layouts.suspect(self.topic)
            report(now - self._progress_at, self._describe_wait)
        if self._waiting() and not self._stopped:
            self._check_in(remaining_s)
