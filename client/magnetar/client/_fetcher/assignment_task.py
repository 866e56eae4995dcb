"""Calls a stream consumer's `on_shards` callback when its assignment changes.

The callback runs before the first message of a gained shard, and before a released shard moves to another consumer,
including when the consumer is closed.

The callback runs only while the application asks for more messages. At that point, the application has either finished
the earlier messages or knows which tasks are working on them. No message is received until the callback has returned.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from typing import Any

from magnetar.client._core.portal import call_back
from magnetar.client._fetcher.assignment import ShardAssignment
from magnetar.client.errors import InvalidArgument

OnShards = Callable[[list[int], list[int]], object]
"""A callback, `async def` or `def`, that receives the IDs of the gained shards and of the released shards."""


def in_waiting_thread(on_shards: OnShards) -> OnShards:
    """Wraps a blocking consumer's callback to run in the thread that asks for messages. Raises InvalidArgument."""
    if not callable(on_shards) or iscoroutinefunction(on_shards):
        raise InvalidArgument("on_shards of a blocking consumer must be a plain function: define it with `def`")
    return lambda gained, released: call_back(partial(on_shards, gained, released))


class _OnShardsCall:
    """One call of `on_shards`."""

    __slots__ = ("has_ended",)

    def __init__(self) -> None:
        self.has_ended = False


_within: ContextVar[_OnShardsCall | None] = ContextVar("magnetar_on_shards", default=None)
"""The current `on_shards` call. Tasks that the callback starts inherit it."""


def is_awaited() -> bool:
    """Returns whether the caller is inside `on_shards`, where waiting for that callback would deadlock."""
    call = _within.get()
    return call is not None and not call.has_ended


class AssignmentTask:
    """Reports assignment changes to `on_shards`, and then calls `on_released` with each released shard."""

    def __init__(self, on_shards: OnShards, on_released: Callable[[int], None]) -> None:
        """Validates the callback. Raises InvalidArgument if it is not callable."""
        if not callable(on_shards):
            raise InvalidArgument(
                "on_shards must be a function of two lists, the gained and the released shards "
                f"(type=`{type(on_shards).__name__}`)"
            )
        self.raised: BaseException | None = None
        """The last exception that `on_shards` raised."""
        self._assignment = ShardAssignment()
        self.gain = self._assignment.gain
        self.lose = self._assignment.lose
        self.lose_all = self._assignment.lose_all
        self._on_shards = on_shards
        self._on_released = on_released
        self._releasing: list[int] = []
        self._call: asyncio.Future[Any] | None = None
        self._running = _OnShardsCall()

    @property
    def is_calling_this(self) -> bool:
        """Whether the caller is inside this consumer's `on_shards`, where waiting for `announce` would deadlock."""
        return is_awaited() and _within.get() is self._running

    @property
    def is_due(self) -> bool:
        """Whether `announce` has anything to do."""
        return self._call is not None or self._assignment.has_changed

    def knows_to_have(self, shard_id: int) -> bool:
        """Returns whether the application may still believe that it has this shard, which it has lost.

        This is the case until the `on_shards` call that reports the release has returned.
        """
        return shard_id in self._releasing or self._assignment.is_leaving(shard_id)

    async def announce(self) -> None:
        """Waits until the application knows its current assignment.

        If `on_shards` raises an exception, one call of this method raises it too. Cancelling the caller cancels only
        the wait, not the callback.
        """
        if self.is_calling_this and (not isinstance(self._call, asyncio.Task) or self._call is asyncio.current_task()):
            raise InvalidArgument(
                "on_shards cannot receive messages from its own consumer, because delivery is paused until the "
                "callback returns"
            )
        while self.is_due:
            if self._call is None:
                self._begin()
            if (call := self._call) is not None:
                await asyncio.wait({call})
                if call is self._call:
                    self._call = None
                    self.raised = None if call.cancelled() else call.exception()
                    call.result()

    def _begin(self) -> None:
        gained, self._releasing = self._assignment.take_changes()
        self._running = _OnShardsCall()
        former = _within.set(self._running)
        try:
            result = self._on_shards(gained, self._releasing)
            if isawaitable(result):
                self._call = asyncio.ensure_future(result)
        except BaseException as error:
            self.raised = error
            self._end()
            raise
        finally:
            _within.reset(former)
        if self._call is not None:
            self._call.add_done_callback(lambda _: self._end())
        else:
            self._end()

    def _end(self) -> None:
        self._running.has_ended = True
        released, self._releasing = self._releasing, []
        for shard_id in released:
            self._on_released(shard_id)
