"""The current state of a subscription in one shard: its consumers, and why nothing is being delivered."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.log import ManagedLog
from magnetar.shard.dispatch.dispatcher import Waiting, WaitReason
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch
from magnetar.shard.dispatch.offset_set import CHUNK, ones
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.subscriptions.explain import Blocker, blocking, is_stuck, limited, sentence
from magnetar.shard.subscriptions.lineage_task import LineageTask
from magnetar.shard.subscriptions.unacknowledged import Holders
from magnetar.v1 import admin_pb2


class NamedConsumer(Protocol):
    """A consumer, and the program that it belongs to."""

    @property
    def name(self) -> str: ...
    @property
    def client(self) -> str: ...


@dataclass(frozen=True, slots=True)
class SubscriptionFacts:
    """A view of a subscription's state. Use it immediately, because it refers to live objects that keep changing.

    Attributes:
        problem: Why the log cannot be read, or "" if it can.
    """

    log: ManagedLog
    cursor: Cursor
    core: StreamDispatch | QueueDispatch
    attached: Mapping[int, NamedConsumer]
    lineage: LineageTask | None
    is_sought: bool
    in_grace_period: bool
    problem: str

    @property
    def unacked_messages(self) -> int:
        """The number of unacknowledged messages that the consumers of a queue hold."""
        return self.core.unacked if isinstance(self.core, QueueDispatch) else 0

    @property
    def consumers(self) -> list[admin_pb2.ConsumerDescription]:
        core = self.core
        return [
            admin_pb2.ConsumerDescription(
                consumer=attached.name,
                shard_id=self.log.shard_id,
                active=not isinstance(core, StreamDispatch) or core.active == consumer,
                unacked_messages=len(core.consumers[consumer].pending),
                credit_messages=max(0, core.consumers[consumer].credits.messages),
                credit_bytes=max(0, core.consumers[consumer].credits.size_bytes),
                client=attached.client,
                labels=getattr(attached, "labels", None),
            )
            for consumer, attached in self.attached.items()
        ]

    @property
    def blockers(self) -> list[Blocker]:
        """Returns the conditions that are currently holding back messages."""
        return limited(self._blockers())

    @property
    def waiting_for(self) -> list[str]:
        """Returns the conditions that are holding back messages, described in words."""
        return [f"shard {blocker.shard_id}: {sentence(blocker)}" for blocker in self.blockers]

    @property
    def standstill(self) -> tuple[int, ...] | None:
        """Returns a value that changes whenever delivery makes progress, for detecting a stuck subscription.

        Returns None if the subscription has nothing to deliver or a known condition blocks it. Otherwise, the value of
        a healthy subscription changes almost immediately.
        """
        core, cursor, end = self.core, self.cursor, self.log.stable_offset
        is_held = self.is_sought or self.in_grace_period or self.problem or core.awaits_holds()
        if not self.attached or is_held or not core.has_more(end) or not is_stuck(self._blocking()):
            return None
        return core.cursor_epoch, core.position, self.unacked_messages, cursor.floor, cursor.acked_above

    @property
    def holders(self) -> Holders:
        """Returns a function that tells which consumers hold which messages."""
        core = self.core
        if isinstance(core, StreamDispatch):
            name, position = self._name(core.active), core.position
            return lambda start: [] if core.active is None else [(name, ones(min(max(0, position - start), CHUNK)))]
        held: dict[int, list[tuple[str, int]]] = {}
        for consumer, state in core.consumers.items():
            for start, bits in state.pending.pieces():
                held.setdefault(start, []).append((self._name(consumer), bits))
        return lambda start: held.get(start, ())

    def _name(self, consumer: int | None) -> str:
        attached = None if consumer is None else self.attached.get(consumer)
        return "" if attached is None else attached.name

    def _blocking(self) -> list[Waiting]:
        keeps_order = isinstance(self.core, StreamDispatch | KeyOrderedDispatch)
        return blocking(self.core.explain(self.log.stable_offset), self.core.consumers, keeps_order=keeps_order)

    def _blockers(self) -> Iterator[Blocker]:
        """Yields the conditions that hold back messages. Yields nothing if everything has been acknowledged."""
        shard_id = self.log.shard_id
        if self.cursor.backlog(self.log.end_offset) == 0:
            return
        if self.is_sought:
            yield Blocker(WaitReason.SEEK.value, shard_id)
        if self.in_grace_period:
            yield Blocker(WaitReason.NEW_OWNER.value, shard_id)
        if self.problem:
            yield Blocker(WaitReason.READ_FAILED.value, shard_id, detail=self.problem)
        for cause in self._blocking():
            if cause.reason is WaitReason.ANCESTORS and self.lineage is not None:
                for detail in self.lineage.describe(some_keys=cause.number > 0):
                    yield Blocker(cause.reason.value, shard_id, detail=detail)
            elif cause.reason is WaitReason.NOTHING_TO_READ:
                yield from self._unacknowledged()
            elif cause.reason is not WaitReason.STANDBY:
                yield self._blocker(cause)

    def _blocker(self, cause: Waiting) -> Blocker:
        slots = cause.reason is WaitReason.DRAINING
        messages = self._delivered_to(cause.consumer) if slots or not cause.number else cause.number
        is_delayed = cause.reason is WaitReason.DELAYED
        until_us = (self.cursor.returned.next_due_us or self.log.time_us()) if is_delayed else 0
        return Blocker(cause.reason.value, self.log.shard_id, self._name(cause.consumer), messages, until_us)

    def _unacknowledged(self) -> Iterator[Blocker]:
        """Yields the consumers that hold unacknowledged messages, once everything has been delivered."""
        for consumer, attached in self.attached.items():
            if messages := self._delivered_to(consumer):
                yield Blocker(WaitReason.NOTHING_TO_READ.value, self.log.shard_id, attached.name, messages)

    def _delivered_to(self, consumer: int | None) -> int:
        """Returns how many unacknowledged messages the consumer holds, or the whole backlog if `consumer` is None."""
        core = self.core
        if consumer is None:
            return self.cursor.backlog(self.log.end_offset)
        if isinstance(core, StreamDispatch):
            return self.cursor.backlog(core.position) if core.active == consumer else 0
        return len(core.consumers[consumer].pending)
