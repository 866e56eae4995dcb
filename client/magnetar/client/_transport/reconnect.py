"""Keeps a producer or consumer open at the owner of a shard, through crashes, hand-offs and reconnects.

    resolve ──▶ connect ──▶ open ──▶ (in use) ──▶ ended: why?
       ▲                                             │
       └────────── wait, doubling, with jitter ◀─────┘

Only the reason of the end decides what follows. If the broker names the owner, the link goes there at once. A final
reason ends the link. For any other reason it tries again, without limit. Timeouts do not end it either: if something is
pending and there is no progress for `timeout` seconds, `_timed_out` reports that to the user, and the link continues.

A layout may name another owner than the one before. A link that is not open, or open at a silent owner, goes to the new
one at once. Any other link waits HINT_GRACE_S for another layout or a redirect, and then stays as long as its broker
confirms that it owns the shard. The broker that sent the layout may be seconds behind, and a consumer that leaves the
true owner gives messages to others that its user still has.
"""

from __future__ import annotations

import asyncio
import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Generic

from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.broker_error import NOT_OWNER, OUT_OF_ORDER, WRONG_SHARD, BrokerError, unavailable
from magnetar.client._transport.connection import Streams, StreamT
from magnetar.client._transport.lookup import Layout, Layouts
from magnetar.runtime.backoff import ExponentialBackoff

HINT_GRACE_S = 0.3
"""After a layout names another owner, an open link waits this long before it asks its broker."""

CONFIRM_EVERY_S = 1.0
"""The link repeats the question at this interval: an owner that was replaced takes some time to find out."""

CONFIRMATIONS_MAX = 60
"""After this many confirmations the link ignores the layout."""

SILENCE_S = 1.0
"""Without progress for this time, the client asks for the layout, as often, and checks the broker that pushes it."""

BLOCKED_S = 1.0
"""If a timer is late by this, the program has held up the event loop. The wait for a broker then starts over."""

log = logging.getLogger("magnetar.client")


@dataclass(frozen=True, slots=True)
class LinkContext(Generic[StreamT]):
    """What a link needs: brokers to ask, layouts, streams to brokers, and the timeout."""

    brokers: Brokers
    layouts: Layouts
    streams: Streams[StreamT]
    timeout_s: float

    def within(self, timeout: float | None) -> LinkContext[StreamT]:
        """With this timeout; None: the same. Raises InvalidArgument."""
        return self if timeout is None else replace(self, timeout_s=checked_timeout(timeout))


class ShardLink(ABC, Generic[StreamT]):
    """One handle at one shard; see the module's docstring."""

    def __init__(self, cluster: LinkContext[StreamT], topic: str, shard_id: int, owner: str) -> None:
        self.topic = topic
        self.shard_id = shard_id
        self._cluster: LinkContext[StreamT] = cluster
        self._loop = asyncio.get_running_loop()
        self._owner = owner
        self._delays = ExponentialBackoff(random.random)
        self._stream: StreamT | None = None
        self._number = 0
        self._connecting_to = ""
        self._closed: asyncio.Future[BrokerError] | None = None
        self._refused = unavailable("no broker has named the shard's owner")
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._progress_at = 0.0
        self._check_at = 0.0
        self._stopped = False
        self._unlisten: Callable[[], None] | None = None
        self._known_owner = owner
        self._owner_changed = asyncio.Event()
        self._hint: asyncio.Task[None] | None = None

    # --- what kinds of link do ---

    @abstractmethod
    def _open(self, stream: StreamT) -> int:
        """Add this handle to the stream and send the opening. Returns its number."""

    @abstractmethod
    def _lost(self) -> None:
        """The handle is closed."""

    @abstractmethod
    def _failed(self, refused: BrokerError) -> None:
        """The link has ended for a final reason."""

    @abstractmethod
    def _waiting(self) -> bool:
        """Something is pending that needs the broker."""

    @abstractmethod
    def _timed_out(self, refused: BrokerError) -> None:
        """There was no progress for the whole timeout. refused: the last error."""

    # --- life ---

    @property
    def started(self) -> bool:
        return self._task is not None

    def start(self) -> None:
        if self._task is None and not self._stopped:
            self._unlisten = self._cluster.layouts.listen(self.topic, self._layout_changed)
            self._task = asyncio.create_task(self._run(), name=f"{type(self).__name__} {self.topic} {self.shard_id}")

    def stop(self) -> Coroutine[Any, Any, None]:
        """End the link now, also if the caller is cancelled next. The broker closes the handle in the background."""
        self.abandon()
        return self._has_stopped()

    async def _has_stopped(self) -> None:
        if self._task is not None:
            await asyncio.wait({self._task})

    def abandon(self) -> None:
        """As `stop`, without waiting."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._unlisten is not None:
            self._unlisten()
            self._unlisten = None
        self._forget_hint()
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        try:
            while True:
                refused = await self._attempt()
                self._refused = refused
                if refused.final and not refused.one_batch:
                    break
                wait_s = self._delays.next_s(at_least_s=refused.retry_after_s, at_once=self._knows_where(refused))
                if wait_s:
                    await self._pause(wait_s)
        except Exception as error:
            log.exception("link failed: topic=`%s` shard=`%d`", self.topic, self.shard_id)
            refused = unavailable(f"internal error in the client, please report it: {error!r}")
        self._stopped = True  # Else the wait for a broker would go on, and be reported instead of this failure.
        self._failed(refused)

    async def _attempt(self) -> BrokerError:
        """Open at the owner, and wait until the handle ends. Returns why it ended."""
        try:
            address = self._connecting_to = self._owner or await self._resolve()
            self._owner = ""
            self._owner_changed.clear()
            # Connecting takes several turns of the event loop, which in a busy program are milliseconds each.
            stream = self._cluster.streams.ready_at(address) or await self._connect(address)
            self._number = self._open(stream)
        except BrokerError as error:
            return error
        finally:
            self._connecting_to = ""
        self._stream = stream
        self._closed = self._loop.create_future()
        try:
            # Stopping the link cancels this wait, but not the future: its state says whether the handle is open.
            refused = await asyncio.shield(self._closed)
        finally:
            self._release(stream)
        if refused.reason == NOT_OWNER:
            self._owner = refused.owner
            self._forget_hint()
        elif refused.reason == OUT_OF_ORDER or refused.one_batch:
            self._owner = address
        return refused

    async def _connect(self, address: str) -> StreamT:
        """Raises BrokerError: NOT_OWNER also if a layout names another owner meanwhile."""
        connecting = asyncio.ensure_future(self._cluster.streams.at(address))
        changed = asyncio.ensure_future(self._owner_changed.wait())
        try:
            await asyncio.wait({connecting, changed}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiting in (connecting, changed):
                waiting.cancel()
            await asyncio.gather(connecting, changed, return_exceptions=True)
        if not connecting.cancelled() and not self._owner_changed.is_set():
            return connecting.result()
        self._owner = self._known_owner
        raise BrokerError(NOT_OWNER, f"the shard has another owner: broker=`{address}`", owner=self._known_owner)

    async def _pause(self, wait_s: float) -> None:
        """Wait for this time, or until a layout names another owner."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._owner_changed.wait()
                self._owner = self._known_owner

    def _layout_changed(self, layout: Layout) -> None:
        """Follow a layout whose owner differs from that of the layout before."""
        location = layout.shard(self.shard_id)
        if location is None or location.owner == self._known_owner:
            return
        self._known_owner = location.owner
        self._forget_hint()
        stream = self._stream
        here = (self._connecting_to,) if stream is None else (stream.address, stream.registered)
        if not location.owner or location.owner in here:
            self._owner_changed.clear()
            return
        self._owner_changed.set()
        if stream is not None:
            self._hint = asyncio.create_task(self._follow(location.owner), name=f"hint {self.topic} {self.shard_id}")

    def _forget_hint(self) -> None:
        if self._hint is not None:
            self._hint.cancel()
            self._hint = None

    async def _follow(self, owner: str) -> None:
        """Go to this owner as soon as the link's broker no longer confirms that it is the owner itself."""
        if not self.silent:
            await asyncio.sleep(HINT_GRACE_S)
        for _ in range(CONFIRMATIONS_MAX):
            stream = self._stream
            if stream is None or owner in (stream.address, stream.registered):
                return
            if (self.silent or not await self._is_owner(stream)) and stream is self._stream:
                words = f"the shard has another owner: broker=`{stream.address}`"
                self._reopen(BrokerError(NOT_OWNER, words, owner=owner))
                return
            await asyncio.sleep(CONFIRM_EVERY_S)
        # The layout was out of date. Forget its owner, so that the link reacts if a later layout names it again.
        self._known_owner = ""
        self._owner_changed.clear()

    async def _is_owner(self, stream: StreamT) -> bool:
        """Whether the broker of this stream confirms that it owns the shard."""
        layout = await self._cluster.layouts.according_to(stream.address, self.topic)
        location = None if layout is None else layout.shard(self.shard_id)
        return location is not None and location.owner in (stream.address, stream.registered)

    async def _resolve(self) -> str:
        layout = await self._cluster.layouts.refresh(self.topic)
        if layout.shard(self.shard_id) is None:
            raise unavailable(f"the shard is not in the topic's layout: topic=`{self.topic}` shard=`{self.shard_id}`")
        # A later layout may have come since this one.
        return self._known_owner or self._cluster.brokers.preferred

    def _knows_where(self, refused: BrokerError) -> bool:
        return bool(self._owner) or refused.reason == WRONG_SHARD

    def _release(self, stream: StreamT) -> None:
        """The link no longer uses the stream. A handle that is still open is closed at the broker, too."""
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
        """Something is pending, without progress for SILENCE_S."""
        return self._timer is not None and self._waiting() and self._loop.time() - self._progress_at >= SILENCE_S

    def _expect_progress(self) -> None:
        """Something is pending: check for progress from now on."""
        if self._timer is None and not self._stopped:
            self._progress_at = self._loop.time()
            self._check_in(self._cluster.timeout_s)

    def _progressed(self) -> None:
        """The broker has done something that was pending."""
        self._progress_at = self._loop.time()
        self._delays.reset()

    def _cause(self) -> BrokerError:
        """Why there is no progress, as far as the client knows."""
        if self._stream is not None:
            return unavailable(
                "the shard's broker is connected and confirms nothing: `magnetar cluster health` shows whether bookies "
                f"are missing: broker=`{self._stream.address}`"
            )
        if self._connecting_to:
            return unavailable(f"the shard's broker cannot be reached: broker=`{self._connecting_to}`")
        return self._refused

    def _check_in(self, remaining_s: float) -> None:
        wait_s = min(remaining_s, SILENCE_S)
        self._check_at = self._loop.time() + wait_s
        self._timer = self._loop.call_later(wait_s, self._check_progress)

    def _check_progress(self) -> None:
        self._timer = None
        if self._stopped or not self._waiting():
            return
        now = self._loop.time()
        if now - self._check_at >= BLOCKED_S:
            # Answers may have waited all this time for the event loop.
            log.warning(
                "the event loop was blocked for %.0f s: give long work to asyncio.to_thread(), topic=`%s`",
                now - self._check_at, self.topic,
            )  # fmt: skip
            self._progress_at = now
        remaining_s = self._progress_at + self._cluster.timeout_s - now
        if remaining_s <= 0.0:
            self._timed_out(self._cause())
            self._progress_at, remaining_s = now, self._cluster.timeout_s
        elif now - self._progress_at >= SILENCE_S:
            # A broker that hangs closes no connection. Others know whether the shard has a new owner.
            self._cluster.layouts.suspect(self.topic)
        if self._waiting() and not self._stopped:
            self._check_in(remaining_s)
