"""Hands out the messages of queues in a cluster whose feature level does not allow leases.

The gateway that delivered a message *holds* it: the message stays unacknowledged in that gateway's consumer. The
gateway nacks the message when the visibility timeout expires. If that gateway dies, the broker redelivers the message,
as it does for any consumer that disconnects.

Any gateway can acknowledge a message: if it does not hold the message, it asks the broker to skip the message. The
gateway that holds the message does not learn of this and nacks the message later, but the broker ignores that nack.
Only the gateway that holds a message can nack it or extend its timeout.
"""

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from magnetar.client import (
    Acknowledgement,
    Client,
    DeadLetter,
    InvalidArgument,
    MagnetarError,
    Message,
    MessageId,
    QueueConsumer,
    RetriableError,
    Start,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.client._tooling.connections import NoBroker
from magnetar.client._tooling.consumers import EXPIRED
from magnetar.gateway.core.callers import Callers
from magnetar.gateway.core.errors import Overloaded
from magnetar.gateway.core.metrics import GatewayMetrics
from magnetar.gateway.core.pool import Pool
from magnetar.gateway.core.receipts import Subscription, id_in, receipt_for
from magnetar.gateway.core.sizes import size_of
from magnetar.gateway.settings import FETCH_S, LINGER_S, LINGERS_MAX, REQUEST_BYTES_MAX, Limits
from magnetar.runtime.bounded import bounded_map
from magnetar.wire.filters import Filter

NONCE_BYTES = 8
HELD_OVERHEAD_BYTES = 1024
"""The memory that a held message needs in addition to its content."""
CHECK_AGAIN_S = 5.0

log = logging.getLogger("magnetar.gateway")


@dataclass(slots=True)
class Delivery:
    """A message that a caller has received, and has neither acknowledged nor nacked."""

    queue: OpenQueue
    message: Message
    receipt: str
    size_bytes: int
    timer: asyncio.TimerHandle | None = None


class OpenQueue:
    """A queue consumer and the deliveries that it holds.

    Attributes:
        released: Set whenever a delivery ends.
        turn: Makes concurrent pulls wait for messages one after another, so that the oldest pull is served first.
        waiting: The number of pulls that wait for their turn.
    """

    def __init__(
        self,
        queues: HeldQueues,
        client: Client,
        consumer: QueueConsumer,
        subscription: Subscription,
        deliveries_max: int,
    ) -> None:
        self.consumer = consumer
        self.subscription = subscription
        self.held: dict[str, Delivery] = {}
        self.released = asyncio.Event()
        self.turn = asyncio.Lock()
        self.waiting = 0
        self._queues = queues
        self._client = client
        self._deliveries_max = deliveries_max
        self._held_bytes = 0
        self._checks: set[asyncio.Task[None]] = set()

    @property
    def is_full(self) -> bool:
        return self._held_bytes >= self._queues.limits.held_bytes

    async def take(self, count: int, wait_s: float | None, visibility_s: float) -> list[Delivery]:
        """Receives up to `count` messages and starts their visibility timeouts."""
        deliveries = []
        for message in await self.consumer.receive_batch(count, wait_s):
            receipt = receipt_for(*self.subscription[1:], message.id, secrets.token_hex(NONCE_BYTES))
            # The message is copied, because the original would keep its whole batch in memory.
            delivery = Delivery(self, message.copy(), receipt, size_of(message) + HELD_OVERHEAD_BYTES)
            self.held[receipt] = self._queues.held[receipt] = delivery
            self._held_bytes += delivery.size_bytes
            self.extend(delivery, visibility_s)
            deliveries.append(delivery)
        return deliveries

    def extend(self, delivery: Delivery, visibility_s: float) -> None:
        if delivery.timer is not None:
            delivery.timer.cancel()
        delivery.timer = asyncio.get_running_loop().call_later(visibility_s, self._expire, delivery)

    def ack(self, delivery: Delivery) -> Acknowledgement:
        acknowledgement = self.consumer.ack(delivery.message)
        self._forget(delivery)
        return acknowledgement

    def nack(self, delivery: Delivery, delay_s: float | None) -> Acknowledgement:
        acknowledgement = self.consumer.nack(delivery.message, delay_s)
        self._forget(delivery)
        return acknowledgement

    def put_back(self, delivery: Delivery) -> None:
        """Returns a message that the caller never received to the queue, without counting an attempt."""
        # If the consumer has failed, the delivery ends when its visibility timeout expires.
        with suppress(MagnetarError):
            self.consumer.postpone(delivery.message, 0.0)
            self._forget(delivery)

    def close(self) -> None:
        """Forgets all deliveries. The broker redelivers their messages when the consumer closes."""
        for check in self._checks:
            check.cancel()
        for delivery in list(self.held.values()):
            self._forget(delivery)

    def _forget(self, delivery: Delivery) -> None:
        if self.held.pop(delivery.receipt, None) is not None:
            del self._queues.held[delivery.receipt]
            self._held_bytes -= delivery.size_bytes
            if delivery.timer is not None:
                delivery.timer.cancel()
            self.released.set()

    def _is_last_attempt(self, delivery: Delivery) -> bool:
        return 0 < self._deliveries_max <= delivery.message.redelivery_count + 1

    def _expire(self, delivery: Delivery) -> None:
        self._queues.metrics.expired.inc()
        if self._is_last_attempt(delivery):
            check = asyncio.create_task(self._expire_last(delivery))
            self._checks.add(check)
            check.add_done_callback(self._checks.discard)
        else:
            self.release(delivery, is_acknowledged=False)

    async def _expire_last(self, delivery: Delivery) -> None:
        """Ends a message's last attempt.

        The message must not become a dead letter if another gateway has acknowledged it.
        """
        try:
            is_waiting = await _skip(self._client, self.subscription, delivery.message.id, dry_run=True)
        except RetriableError:
            if delivery.receipt in self.held:
                self.extend(delivery, CHECK_AGAIN_S)
        except MagnetarError:
            self.release(delivery, is_acknowledged=False)
        else:
            if delivery.receipt in self.held:
                self.release(delivery, is_acknowledged=not is_waiting)

    def release(self, delivery: Delivery, *, is_acknowledged: bool) -> None:
        """Ends a delivery without waiting for the broker's confirmation."""
        try:
            if is_acknowledged:
                self.ack(delivery)
            elif self._is_last_attempt(delivery):
                self.consumer.dead_letter(delivery.message, EXPIRED)
                self._forget(delivery)
            else:
                self.nack(delivery, 0.0)
        except RetriableError:
            # The consumer reported the failure of an earlier request instead of accepting this one.
            self.extend(delivery, CHECK_AGAIN_S)
        except MagnetarError as error:
            log.info("a consumer has failed, so the broker redelivers its messages: %s", error)
            self._forget(delivery)


class HeldQueues:
    """Opens queues, and acknowledges, nacks and extends their messages by receipt.

    Attributes:
        held: The deliveries of all open queues, by receipt.
    """

    def __init__(self, callers: Callers, limits: Limits, metrics: GatewayMetrics) -> None:
        self.limits = limits
        self.metrics = metrics
        self.held: dict[str, Delivery] = {}
        self.pool: Pool[OpenQueue] = Pool("queues", limits.queues, limits.idle_s, is_busy=lambda one: bool(one.held))
        self._callers = callers

    @asynccontextmanager
    async def open(
        self,
        subscription: Subscription,
        start: Start,
        deliveries_max: int,
        *,
        key_ordered: bool | None = None,
        where: Filter = (),
    ) -> AsyncIterator[OpenQueue]:
        """Joins a queue for the duration of the block. If `deliveries_max` is 0, there are no dead letters."""
        async with (
            self._callers.client(subscription.token) as client,
            client.queue_consumer(
                subscription.topic,
                subscription=subscription.name,
                start=start,
                where=dict(where),
                key_ordered=key_ordered,
                dead_letter=DeadLetter(deliveries_max) if deliveries_max else None,
            ) as consumer,
        ):
            queue = OpenQueue(self, client, consumer, subscription, deliveries_max)
            try:
                yield queue
            finally:
                queue.close()

    async def pull(
        self,
        subscription: Subscription,
        start: Start,
        deliveries_max: int,
        count: int,
        wait_s: float,
        visibility_s: float,
    ) -> list[Delivery]:
        """Returns up to `count` messages from a consumer that all pulls with the same token and subscription share."""

        async def attempt() -> list[Delivery]:
            key = subscription, deliveries_max
            async with self.pool.use(key, lambda: self.open(subscription, start, deliveries_max)) as queue:
                return await _pull(queue, count, max(wait_s, FETCH_S), visibility_s)

        # The topic or the subscription of an open consumer may have been deleted since the last pull.
        with suppress(TopicNotFound, SubscriptionNotFound):
            return await attempt()
        return await attempt()

    async def ack(self, subscription: Subscription, receipts: Sequence[str], *, only_held: bool) -> list[str]:
        """Acknowledges messages durably. Returns the receipts of messages that the topic no longer has.

        With `only_held`, it also returns the receipts that are not held for this caller, which may predate a seek.
        """
        ids = _ids_in(receipts, subscription)
        own = [one for one in map(self.held.get, ids) if one is not None and one.queue.subscription == subscription]
        for acknowledgement in [delivery.queue.ack(delivery) for delivery in own]:
            await acknowledgement
        others = ids.keys() - {delivery.receipt for delivery in own}
        if only_held or not others:
            return sorted(others)
        async with self._callers.client(subscription.token) as client:

            async def skip(receipt: str) -> str:
                try:
                    await _skip(client, subscription, ids[receipt], dry_run=False)
                except NoBroker:
                    raise
                except InvalidArgument:
                    return receipt
                # The message was delivered to a caller with a different token.
                if (delivery := self.held.get(receipt)) is not None:
                    delivery.queue.release(delivery, is_acknowledged=True)
                return ""

            return list(filter(None, await bounded_map(skip, sorted(others))))

    async def nack(self, subscription: Subscription, receipts: Sequence[str], delay_s: float | None) -> list[str]:
        """Returns messages to the queue. Returns the receipts of the messages that this gateway does not hold."""
        own, others = await self._divided(subscription, receipts)
        for acknowledgement in [delivery.queue.nack(delivery, delay_s) for delivery in own]:
            await acknowledgement
        return others

    async def extend(self, subscription: Subscription, receipts: Sequence[str], visibility_s: float) -> list[str]:
        """Restarts visibility timeouts. Returns the receipts of the messages that this gateway does not hold."""
        own, others = await self._divided(subscription, receipts)
        for delivery in own:
            delivery.queue.extend(delivery, visibility_s)
        return others

    async def _divided(self, subscription: Subscription, receipts: Sequence[str]) -> tuple[list[Delivery], list[str]]:
        """Returns the deliveries that this gateway holds, and the other receipts."""
        ids = _ids_in(receipts, subscription)
        held = [one for one in map(self.held.get, ids) if one is not None]
        if any(delivery.queue.subscription != subscription for delivery in held):
            # The caller's token has changed since the delivery, so the broker must check its permission.
            async with self._callers.client(subscription.token) as client:
                await client.admin.subscriptions.describe(subscription.topic, subscription.name)
        return [self.held[one] for one in ids if one in self.held], [one for one in ids if one not in self.held]


def _ids_in(receipts: Sequence[str], subscription: Subscription) -> dict[str, MessageId]:
    return {receipt: id_in(receipt, subscription.topic, subscription.name) for receipt in receipts}


async def _skip(client: Client, subscription: Subscription, id: MessageId, *, dry_run: bool) -> bool:
    """Acknowledges a message by its id. Returns whether it was unacknowledged."""
    return bool(await client.admin.subscriptions.skip(subscription.topic, subscription.name, id=id, dry_run=dry_run))


async def _pull(queue: OpenQueue, count: int, wait_s: float, visibility_s: float) -> list[Delivery]:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + wait_s
    queue.waiting += 1
    try:
        async with asyncio.timeout_at(deadline_s):
            await queue.turn.acquire()
    except TimeoutError:
        return []
    finally:
        queue.waiting -= 1
    deliveries: list[Delivery] = []
    try:
        if queue.is_full:
            raise Overloaded(
                "too many messages of this subscription are in flight: acknowledge them, or wait until their "
                f"visibility timeout expires (messages=`{len(queue.held)}`)"
            )
        deliveries = await queue.take(count, deadline_s - loop.time(), visibility_s)
        for _ in range(LINGERS_MAX):
            is_large = sum(delivery.size_bytes for delivery in deliveries) >= REQUEST_BYTES_MAX
            if not 0 < len(deliveries) < count or is_large or queue.is_full or queue.waiting:
                break
            if not (more := await queue.take(count - len(deliveries), LINGER_S, visibility_s)):
                break
            deliveries += more
    except BaseException:
        # The caller never gets these messages, so they are returned to the queue immediately.
        for delivery in deliveries:
            queue.put_back(delivery)
        raise
    finally:
        queue.turn.release()
    return deliveries
