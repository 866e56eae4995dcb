"""One of Pulsar's consumers or readers, as its subscription or its shard sees it.

Exclusive and Failover subscriptions are streams, Shared ones are queues, and Key_Shared ones are key-ordered queues.

The broker cannot tell a client why it closes a consumer. The client drops its buffered messages and subscribes again,
and learns of a lasting cause from the response.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial

import structlog

from magnetar.broker_api.consuming import NAME_CHARACTERS_MAX, ShardConsumer
from magnetar.managed_log.cursors.cursor import joined
from magnetar.node.authorization import Resource
from magnetar.node.rpc import RpcError
from magnetar.pulsar import ids
from magnetar.pulsar.consumers.outbox import Outbox, Translations
from magnetar.pulsar.protocol.client import PulsarClient
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.protocol.labels import labels_of
from magnetar.pulsar.protocol.names import Name
from magnetar.pulsar.unloading import closers_at
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.flow import CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.shard.subscriptions.stream_subscription import StreamSubscription
from magnetar.shard.subscriptions.subscription import DeliveryMode, Range, Subscription
from magnetar.v1 import common_pb2
from magnetar.wire import selection
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import is_send

log = structlog.get_logger("magnetar.pulsar")


class PortState(Enum):
    OPENING = 1
    OPEN = 2
    SOUGHT = 3
    """The position has moved, and the consumer is about to be closed."""
    CLOSED = 4


class PulsarPort:
    """Implements `ConsumerPort` and `Recipient`.

    Args:
        on_ended: Called with this port when the broker must close the consumer.

    Attributes:
        source: The consumer's place at its shard, once it is open.
        permits: How many more messages the client has asked for. A whole batch may make the number negative.
    """

    can_release = takes_leases = False
    release_timeout_ms = started_us = 0
    source: ShardConsumer

    def __init__(
        self,
        connection: PulsarClient,
        request: pb.Subscribe,
        opening: int,
        translations: Translations,
        on_ended: Callable[[PulsarPort], None],
    ) -> None:
        self.connection, self._on_ended = connection, on_ended
        self.id, self.type, self.priority, self.opening = request.consumer_id, request.type, request.priority, opening
        self.name = request.consumer_name[: NAME_CHARACTERS_MAX // 2] or "pulsar"
        self.client = f"{connection.software} {connection.peer}".strip()
        self.labels = labels_of(request.labels)
        self.state = PortState.OPENING
        self.outbox = Outbox(connection, translations, self)
        self.outbox.template.consumer_id = self.id
        if request.HasField("epoch"):
            self.outbox.template.epoch = request.epoch
        self.ledger = self.partition = self.permits = self._spent_bytes = 0
        self._told_active: bool | None = None
        self._is_stalled = self._acks_when_sent = False
        self._finished: list[Range] = []

    # --- called by the session ---

    def admit(self, subscription: Subscription) -> None:
        """Refuses a consumer that conflicts with the attached ones, and otherwise makes its name unique among them."""
        first = next((port for port in subscription.ports if isinstance(port, PulsarPort)), self)
        if first.type != self.type or (self.type == pb.Subscribe.EXCLUSIVE and subscription.ports):
            raise Refusal(
                "the subscription has an exclusive consumer, or consumers of another type: close them, or use another "
                f"subscription (subscription=`{subscription.name}`)",
                ErrorCode.CONSUMER_BUSY,
            )
        if self.name in subscription.consumers:  # A subscription takes a known name for a consumer that reconnects.
            self.name = f"{self.name}#{self.opening}"

    def opened(self, source: ShardConsumer, partition: int) -> None:
        self.state, self.source, self.partition = PortState.OPEN, source, partition
        self.ledger = self.outbox.template.id.ledger = ids.ledger_id(source.shard.log.record)
        self.outbox.template.id.partition = partition
        self._acks_when_sent = not Name(source.shard.topic).is_persistent  # Clients acknowledge nothing there.
        closers_at(source.shard)[self] = partial(self._on_ended, self)
        if source.subscription is not None:
            source.subscription.prioritize(self, max(0, self.priority))
            source.subscription.pin(self)  # Applications of Key_Shared subscriptions keep state by key.
        source.keep_whole(lambda batch: is_send(batch.data))
        source.credit(self.permits, CREDIT_BYTES_MAX // 2)  # Only the socket limits the bytes.
        self._elect()
        self._tell_activity()

    @property
    def reads(self) -> Resource:
        source = self.source
        return Resource(source.shard.topic, "" if source.subscription is None else source.subscription.name)

    def permit(self, count: int) -> None:
        used = min(count, self.outbox.extra_permits)
        self.outbox.extra_permits -= used
        self._grant(count - used)

    def _grant(self, count: int) -> None:
        count = min(count, CREDIT_MESSAGES_MAX // 2 - self.permits)
        if count > 0 and not self._is_stalled:
            self.permits += count
            if self.state is PortState.OPEN:
                size_bytes = max(0, self._spent_bytes)
                self._spent_bytes -= size_bytes
                self.source.credit(count, size_bytes)

    def resume(self) -> None:
        """Continues after the connection has become writable."""
        if self.state is PortState.OPEN:
            self.outbox.flush()
            self.source.has_capacity(not self.full)

    def close(self, *, is_lost: bool = False) -> None:
        """Releases the consumer's messages. This is no failed attempt, because they may only have been buffered."""
        was, self.state = self.state, PortState.CLOSED
        if was in (PortState.OPEN, PortState.SOUGHT):
            self.outbox.drop()
            self._ack_finished()
            del closers_at(self.shard)[self]
            self.source.close(None if is_lost else ())
            self._elect()

    # --- called by the subscription or the reader ---

    @property
    def is_opening(self) -> bool:
        return self.state is PortState.OPENING

    @property
    def full(self) -> bool:
        return not self.connection.is_writable or self.outbox.is_busy

    def deliver(self, delivery: Deliver) -> None:
        if self.state is PortState.OPEN and not self._is_stalled:
            size_bytes = delivery.batch.size_bytes
            self.permits -= delivery.messages
            self._spent_bytes += size_bytes
            self.source.shard.count_delivered(delivery.messages, size_bytes)
            self.outbox.add(delivery)
            if self.full:
                self.source.has_capacity(False)

    def drop_deliveries(self) -> tuple[int, int]:
        messages, size_bytes = self.outbox.drop()
        self.permits += messages
        self._spent_bytes -= size_bytes
        return messages, size_bytes

    def activated(self, next_offset: int) -> None:
        self._tell_activity()

    def deactivated(self) -> None:
        self._tell_activity()

    def sought(self, cursor_epoch: int, seeks: int, positions: int) -> None:
        self.state, self._finished = PortState.SOUGHT, []
        asyncio.get_running_loop().call_soon(self._on_ended, self)  # The caller is iterating over the consumers.

    def end(self, refused: RpcError) -> None:
        if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
            log.info("closing a consumer", topic=self.source.shard.topic, consumer=self.name, why=refused.message)
        self._on_ended(self)

    def acked_elsewhere(self, ranges: Sequence[Range]) -> None:
        """The protocol has no such notice."""

    def mode_changed(self, mode: DeliveryMode) -> None:
        """The protocol has no such notice, so the client finishes its buffer."""

    def caught_up(self, offset: int) -> None:
        """Clients ask for the last id instead."""

    def end_of_shard(self, offset: int, seeks: int) -> None:
        """An administrator has split or merged the shard of a reader. Its next request finds the topic's new shards."""
        asyncio.get_running_loop().call_soon(self._on_ended, self)

    def release(self, within_ms: int) -> None:
        """This is never called, because `can_release` is false."""

    # --- called by the outbox ---

    @property
    def shard(self) -> ServedShard:
        return self.source.shard

    def sent(self, delivery: Deliver) -> None:
        if self._acks_when_sent:
            self._finish(delivery)

    def passed_over(self, delivery: Deliver) -> None:
        self._finish(delivery)
        self._grant(delivery.messages)

    def unreadable(self, delivery: Deliver, problem: str) -> None:
        """Leaves the messages unacknowledged. A queue continues, but a stream must not pass them."""
        topic, offset = self.source.shard.topic, delivery.batch.first_offset
        log.error("a batch cannot be sent to a Pulsar consumer", topic=topic, offset=offset, problem=problem)
        if isinstance(self.source.subscription, QueueSubscription):
            self.permit(delivery.messages)
        else:
            self._is_stalled = True
            self.outbox.drop()
            self.source.stop()

    # --- parts ---

    def _finish(self, delivery: Deliver) -> None:
        """Acknowledges messages for the client, after the dispatcher's pass."""
        if not self._finished:
            asyncio.get_running_loop().call_soon(self._ack_finished)
        first = delivery.batch.first_offset
        chosen = selection.indices(delivery.selection, delivery.batch.count)
        self._finished += joined((first + at, first + at + 1) for at in chosen)

    def _ack_finished(self) -> None:
        ranges, self._finished = self._finished, []
        if ranges and self.source.subscription is not None:
            with suppress(RpcError):  # The next owner delivers the messages again.
                self.source.subscription.ack(self, 0, joined(ranges), deferrable=True)

    def _elect(self) -> None:
        """Chooses the active consumer of a Failover subscription. All brokers spread the partitions in the same way."""
        stream = self.source.subscription
        if self.type != pb.Subscribe.FAILOVER or not isinstance(stream, StreamSubscription):
            return
        ports = [port for port in stream.ports if isinstance(port, PulsarPort) and stream.is_attached(port)]
        if ports and len(ports) == len(stream.ports):  # Native consumers have their own rules.
            first = min(port.priority for port in ports)
            ports = [port for port in ports if port.priority == first]
            by_name = sorted(ports, key=lambda port: port.name)
            stream.appoint(ports[0] if self.partition < 0 else by_name[self.partition % len(ports)])

    def _tell_activity(self) -> None:
        stream = self.source.subscription
        if self.type == pb.Subscribe.FAILOVER and stream is not None:
            is_active = stream.active_consumer == self.name
            if is_active != self._told_active:
                self._told_active = is_active
                self.connection.send("activity", pb.Activity(consumer_id=self.id, is_active=is_active))
