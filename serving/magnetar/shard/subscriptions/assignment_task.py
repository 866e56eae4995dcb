"""Moves a shard of a stream subscription to the consumer that `assignment.py` chooses.

1. The shard's owner asks the active consumer to release the shard, and stops sending it messages.
2. The consumer lets its application finish the messages it holds, detaches from the shard, and attaches again as a
   standby.
3. Once that consumer has detached, the chosen consumer becomes active and receives the unacknowledged messages.
4. If the active consumer has not detached shortly after its release timeout has expired, the owner makes another
   consumer active anyway.

Sealed shards and shards that are waiting for their ancestors (see `lineage.py`) are not moved, because preserving key
order across a split or merge takes precedence over balance. A shard also stays with a consumer that does not support
releasing it, or that has stopped delivery because it is about to close.

A restricted consumer (see `dispatcher.py`) that has stopped before a message releases any shard to a consumer that may
receive that message. From then on, the shard prefers such consumers.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.layout import open_shards
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import ShardState, TopicRecord
from magnetar.shard.dispatch.dispatcher import CursorView
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.subscriptions.assignment import Settling, assigned, longest_running

FINISH_MS = 10_000
"""How long a consumer's application may take to finish its messages when the consumer releases a shard.

A consumer can set its own release timeout instead.
"""

RELEASE_S = 15.0
"""How long the owner waits for a consumer that was given FINISH_MS. The margin lets its last acknowledgements
arrive."""

RETRY_S = 1.0
"""Delay before retrying when the metadata store does not respond."""

log = structlog.get_logger("magnetar.assignment")


class SharingPort(Protocol):
    """The part of a consumer that shard assignment uses."""

    @property
    def name(self) -> str:
        """The consumer's name, or "" if it has none. A newer consumer with the same name replaces this one."""

    @property
    def can_release(self) -> bool:
        """Whether the consumer's client supports releasing a shard of a stream subscription."""

    @property
    def release_timeout_ms(self) -> int:
        """The time that the consumer wants for finishing its messages when it releases a shard, or 0 for FINISH_MS."""

    @property
    def started_us(self) -> int:
        """When the consumer was created, by its own clock, or 0 if its client does not report the time."""

    def release(self, within_ms: int) -> None:
        """Asks the consumer to finish its application's messages within this time and then give up the shard."""

    def drop_deliveries(self) -> tuple[int, int]:
        """Drops the deliveries that have not been sent yet. Returns their message count and batch bytes."""


class AssignmentTask:
    """Owns the dispatcher of a stream subscription on one shard and chooses its active consumer.

    Args:
        ports: The attached consumers.
        wake: Called when a different consumer becomes active.
    """

    def __init__(
        self, shard_log: ManagedLog, cursor: CursorView, ports: Mapping[int, SharingPort], wake: Callable[[], None]
    ) -> None:
        self.core = StreamDispatch(cursor, self._choose)
        self.core.on_stalled = self._stalled
        self._log = shard_log
        self._ports = ports
        self._wake = wake
        self._topics: TopicCatalog | None = None
        self._on_move: Callable[[], None] = lambda: None
        self._loop = asyncio.get_running_loop()
        self._settling = Settling()
        self._successor = ""
        """The consumer that gets the shard once the active one releases it or the ancestors are fully consumed."""
        self._release_ends_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._reading: asyncio.Task[None] | None = None

    def start(self, topics: TopicCatalog, on_move: Callable[[], None]) -> None:
        """Allows the shard to move from now on. `on_move` is called for each move."""
        self._topics = topics
        self._on_move = on_move

    def stop(self) -> None:
        self._set_timer(None)
        if self._reading is not None:
            self._reading.cancel()

    def came_back(self, name: str) -> None:
        """Records that this consumer was active before it reconnected, so its application may still hold messages.

        After a change of owner, no consumer is active until the new owner has verified that the ancestor shards are
        fully consumed. This consumer then becomes active again.
        """
        if self.core.active is None:
            self._successor = name

    def changed(self) -> None:
        """Reacts to added or removed consumers or shards, or to the shard no longer waiting for its ancestors."""
        self._settling.changed(self._loop.time())
        if self.core.is_released:
            self._set_timer(self._release_ends_s)
        else:
            self._set_timer(self._settling.settled_at if len(self._ports) > 1 else None)

    def _stalled(self) -> None:
        self._set_timer(self._loop.time())

    def _set_timer(self, at_s: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if at_s is None or self._topics is None else self._loop.call_at(at_s, self._check_assignment)

    def _check_assignment(self) -> None:
        """Runs when the consumers have settled or the time allowed for a release has expired."""
        if self.core.is_released:
            self.core.replace()
            self._wake()
            return
        layout = self._known_layout()
        if layout is not None:
            self._move(layout)
        elif self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read_layout(), name=f"assignment shard {self._log.shard_id}")

    async def _read_layout(self) -> None:
        assert self._topics is not None
        try:
            await self._topics.layout_with(self._log.record.topic, self._log.shard_id)
        except Exception as error:
            if rpc_error_of(error) is None:
                log.exception("reading the shards of a topic failed", shard=self._log.shard_id)
        self._set_timer(self._loop.time() + RETRY_S)

    def _known_layout(self) -> TopicRecord | None:
        return None if self._topics is None else self._topics.known_layout(self._log.record.topic)

    def _move(self, layout: TopicRecord) -> None:
        """Asks the active consumer to release the shard if it is assigned to a different consumer."""
        active = self.core.active
        if active is None or self.core.consumers[active].credits.is_stopped:
            return
        ready = self._ready(list(self._ports))
        if self.core.is_stalled:
            if able := self.core.unrestricted(ready):
                self._release(active, self._assigned(layout, able) or self._ports[able[0]].name)
            return
        if not self._is_balanced_shard or len(open_shards(layout)) == 1:
            # With only one shard, a move would not improve the balance, even if another consumer reports an earlier
            # start time.
            return
        if (successor := self._assigned(layout, ready)) not in ("", self._ports[active].name):
            self._release(active, successor)

    def _release(self, active: int, successor: str) -> None:
        port = self._ports[active]
        if not port.can_release:
            return
        now_s = self._loop.time()
        self._settling.moved(now_s)
        finish_ms = port.release_timeout_ms or FINISH_MS
        self._successor, self._release_ends_s = successor, now_s + RELEASE_S + (finish_ms - FINISH_MS) / 1000
        self.core.release()
        self.core.refund(active, *port.drop_deliveries())
        port.release(finish_ms)
        self._set_timer(self._release_ends_s)
        self._on_move()

    @property
    def _is_balanced_shard(self) -> bool:
        return not self.core.is_blocked and self._log.record.state is not ShardState.SEALED

    def _ready(self, consumers: Sequence[int]) -> Sequence[int]:
        ready = [one for one in consumers if not self.core.consumers[one].credits.is_stopped]
        return (self.core.avoids_restricted and self.core.unrestricted(ready)) or ready

    def _assigned(self, layout: TopicRecord, consumers: Sequence[int]) -> str:
        """Returns the name of the consumer that should have the shard, or "" if that is not known."""
        shards = open_shards(layout)
        started_us = {self._ports[consumer].name: self._ports[consumer].started_us for consumer in consumers}
        return assigned(shards, longest_running(started_us, len(shards))).get(self._log.shard_id, "")

    def _choose(self, able: Sequence[int]) -> int:
        """Chooses the successor of an active consumer that has left or has released the shard."""
        able = self._ready(able) or able
        successor, self._successor = self._successor, ""
        named = {self._ports[consumer].name: consumer for consumer in able}
        layout = self._known_layout()
        if successor not in named and layout is not None and self._is_balanced_shard:
            successor = self._assigned(layout, able)
        return named.get(successor, able[0])
