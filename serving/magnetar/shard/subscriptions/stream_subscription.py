"""A stream subscription on one shard: one active consumer receives every message in order, and the others stand by."""

import asyncio
from collections.abc import Callable, Iterator, Sequence

from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import (
    SubscriptionType,
    TopicRecord,
)
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.shard.dispatch.dispatcher import Activated, Deliver, EndReached, Notice
from magnetar.shard.dispatch.offset_set import OffsetSet
from magnetar.shard.dispatch.redelivery import NackedMessages
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.subscriptions.assignment_task import AssignmentTask
from magnetar.shard.subscriptions.holds import stream_conflict
from magnetar.shard.subscriptions.subscription import (
    CONSUMERS_PER_SUBSCRIPTION_MAX,
    Attached,
    ConsumerPort,
    Range,
    Subscription,
)

UNITED_AFTER_S = 30.0
"""How long the active consumer of a sealed shard may leave the shard's last messages unacknowledged.

After this time, the shard may pass to another consumer that has to read all parents of a merge. If the active
consumer's release timeout is longer, that timeout applies instead.
"""


class StreamSubscription(Subscription):
    """A subscription whose `AssignmentTask` decides which consumer has the shard."""

    type = SubscriptionType.STREAM
    _core: StreamDispatch

    def __init__(self, shard_log: ManagedLog, name: str, subscription_id: int, grace_ends_at: float = 0.0) -> None:
        super().__init__(shard_log, name, subscription_id, grace_ends_at)
        self._ended: tuple[int, float] | None = None
        """If the shard is sealed and its active consumer has received every message: that consumer and the event loop
        time.
        """

    def _first_dispatcher(self) -> StreamDispatch:
        self._assignment = AssignmentTask(self._log, self._cursor, self._ports, self.wake)
        return self._assignment.core

    # --- consumers ---

    async def wait_to_attach(self, consumer: str, *, stands_by: bool = False) -> None:
        if not self._ports:
            await self._grace.wait_to_attach(consumer, lambda: not self._ports, stands_by=stands_by)

    def attach(
        self,
        port: ConsumerPort,
        *,
        key_ordered: bool | None = False,
        held: Sequence[Range] = (),
        followed: int | None = None,
        nacked: Sequence[NackedMessages] = (),
        was_active: bool = False,
    ) -> Attached:
        assert not key_ordered
        held = self._begin_attach(port, held, nacked)
        self._check_capacity(CONSUMERS_PER_SUBSCRIPTION_MAX)
        consumer = next(self._next_id)
        self._register(port, consumer)
        self._core.attach(consumer, held, followed)
        self._core.pause(consumer, port.full)
        self._grace.arrived(port.name)
        self._start_delivering()
        if was_active:
            self._assignment.came_back(port.name)
            self._reserve_until_ancestors_are_read(consumer)
        self._assignment.changed()
        return self._finish_attach(active=self._core.active == consumer)

    def _reserve_until_ancestors_are_read(self, consumer: int) -> None:
        """A standby that has followed the ancestors would otherwise get the messages that this consumer holds."""

        def end() -> None:
            self._core.reserve(None)
            self._task.wake()

        if self._core.active is None and self._lineage is not None and not self._lineage.has_read:
            self._lineage.on_read = end
            self._core.reserve(consumer)

    def _detached(self, port: ConsumerPort, consumer: int, taken: Sequence[Range] | None) -> None:
        self._core.detach(consumer)
        self._assignment.changed()

    @property
    def consumers(self) -> list[str]:
        active = self._active_port
        others = [port.name for port in self._ports.values() if port is not active]
        return others if active is None else [active.name, *others]

    @property
    def active_consumer(self) -> str:
        return "" if self._active_port is None else self._active_port.name

    @property
    def _active_port(self) -> ConsumerPort | None:
        return None if self._core.active is None else self._ports.get(self._core.active)

    def appoint(self, port: ConsumerPort) -> None:
        """Makes this consumer the active one, without waiting for the active consumer to finish its messages."""
        self._core.appoint(self._ids[port])
        self._task.wake()

    def nack(self, port: ConsumerPort, given: NackedMessages, positions: int | None = None) -> asyncio.Future[None]:
        raise invalid_argument(
            "stream subscriptions do not support negative acknowledgements: use a queue subscription "
            f"(subscription=`{self.name}`)"
        )

    def _held_between(self, first: int, end: int) -> Iterator[tuple[int, int, int]]:
        yield from super()._held_between(first, end)
        if self._core.active is not None:
            for start, bits in OffsetSet([(first, min(end, self._core.position))]).pieces():
                if (unacked := self._cursor.unacked_selection(start, bits.bit_length())) is not None:
                    yield self._core.active, start, bits & int.from_bytes(unacked, "little") if unacked else bits

    def _send(self, port: ConsumerPort, effect: Deliver | Notice) -> None:
        if isinstance(effect, Activated):
            self._ended = None
        elif isinstance(effect, EndReached):
            self._ended = (effect.consumer, asyncio.get_running_loop().time())
        super()._send(port, effect)

    def close(self, refused: RpcError) -> None:
        self._assignment.stop()
        super().close(refused)

    # --- transactions ---

    def _why_conflicting(self, tag: bytes, ranges: Sequence[Range]) -> str:
        return stream_conflict(self._cursor, ranges, self._consumed_to)

    def hold_ended(self, ranges: Sequence[Range], *, committed: bool) -> None:
        if committed:
            self._consumed_to = max(self._consumed_to, ranges[-1][1])
        super().hold_ended(ranges, committed=committed)

    # --- position ---

    def redeliver_to(self, port: ConsumerPort) -> None:
        if port is self._active_port:
            self.restart()

    def restart(self) -> Attached:
        self._ended = None
        self._consumed_to = self._cursor.floor
        return super().restart()

    # --- splits, merges and shard assignment ---

    def share(self, topics: TopicCatalog, on_move: Callable[[], None]) -> None:
        """Enables balancing of the topic's shards across the consumers. `on_move` is called when this shard moves."""
        self._assignment.start(topics, on_move)

    def layout_changed(self, layout: TopicRecord) -> None:
        super().layout_changed(layout)
        self._assignment.changed()

    def unite(self, consumer: str) -> None:
        """Moves the sealed shard to this consumer if the active consumer has had the last message for UNITED_AFTER_S.

        This lets one consumer read all parents of a merge, so that it can continue in the merged shard.
        """
        port = self._named.get(consumer)
        if port is None or self._ended is None or self._core.is_consumed:
            return
        active, since = self._ended
        if active != self._core.active:
            return
        wait_s = max(UNITED_AFTER_S, self._ports[active].release_timeout_ms / 1000)
        if asyncio.get_running_loop().time() - since >= wait_s:
            self.appoint(port)

    def _bar(self, slots: int) -> None:
        super()._bar(slots)
        self._assignment.changed()

    @property
    def _keeps_order(self) -> bool:
        return True

    def _holds_back(self) -> bool:
        """Returns whether consumers must wait for the ancestor shards.

        A consumer that has itself read the ancestors to their ends does not wait, and becomes active immediately.
        """
        return self._core.is_blocked and self._core.active is None
