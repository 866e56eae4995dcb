"""The consumers and readers of one connection, and the handlers of their commands.

A seek moves the position in one partition, closes the consumers there, and then responds. The client subscribes again
under the same consumer id. A reader's client does not know where a seek to a time has led, so the connection remembers
that until the reader returns. `bookmarks.py` covers a reader that returns on another connection.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from magnetar.broker_api.api import BrokerApi
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.records import AtOffset, AtTime
from magnetar.node.authorization import Rule
from magnetar.node.rpc import RpcError
from magnetar.pulsar import ids
from magnetar.pulsar.consumers import opening
from magnetar.pulsar.consumers.consumer import OpenConsumer
from magnetar.pulsar.consumers.non_durable import SWEEP_S, NonDurableSubscriptions
from magnetar.pulsar.consumers.outbox import Translations
from magnetar.pulsar.consumers.port import PortState, PulsarPort
from magnetar.pulsar.consumers.positions import batch_sizes, offset_at_id, offset_in_batch
from magnetar.pulsar.protocol.client import NO_REQUEST, Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal, refusal_of
from magnetar.pulsar.schemas.service import Schemas
from magnetar.pulsar.topics import Topics
from magnetar.runtime.shielding import shield
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.v1 import admin_pb2
from magnetar.wire.names import NON_DURABLE
from magnetar.wire.pulsar import commands_pb2 as pb

CONSUMERS_MAX = 10_000
"""The maximum number of consumers and readers of one connection."""

READ_TIMEOUT_S = 5.0
"""How long a connection's commands wait while the broker reads the batches that an acknowledgement names."""

Later = Coroutine[Any, Any, None]
Sizes = Mapping[int, int]


class Returning(NamedTuple):
    """What the connection knows of a consumer that the broker has closed. Only a reader has a `start`."""

    follows_seek: bool
    start: pb.MessageId | None = None
    sought_to: int = 0


class Consumers:
    """The consuming part of a broker's listener."""

    def __init__(self, broker: BrokerApi, topics: Topics, schemas: Schemas) -> None:
        self._broker, self._topics, self._schemas = broker, topics, schemas
        self._non_durable = NonDurableSubscriptions(broker)
        broker.tasks.every(SWEEP_S, self._non_durable.sweep, "delete unused non-durable subscriptions")

    def handlers(self, client: PulsarClient) -> Handlers:
        session = ConsumerSession(self._broker, self._topics, self._schemas, self._non_durable, client)
        return {
            "subscribe": session.subscribe,
            "permits": session.permits,
            "ack": session.ack,
            "redeliver": session.redeliver,
            "seek": session.seek,
            "get_last_id": session.last_id,
            "get_consumer_stats": session.stats,
            "unsubscribe": session.unsubscribe,
            "close_consumer": session.close,
        }


class ConsumerSession:
    """Handles the commands of one connection, as `Handler` describes."""

    def __init__(
        self,
        broker: BrokerApi,
        topics: Topics,
        schemas: Schemas,
        non_durable: NonDurableSubscriptions,
        client: PulsarClient,
    ) -> None:
        self._broker, self._topics, self._schemas, self._client = broker, topics, schemas, client
        self._non_durable, self._translations = non_durable, Translations(client)
        self._ports: dict[int, PulsarPort] = {}
        """All consumers, including those that are being opened."""
        self._open: dict[int, OpenConsumer] = {}
        self._returning: dict[int, Returning] = {}
        client.on_writable.append(self._resume)
        client.on_permissions_changed.append(self._check_permissions)
        client.on_end.append(self._disconnected)

    # --- opening ---

    def subscribe(self, request: pb.Subscribe) -> Later:
        opening.check_supported(request)
        if (older := self._ports.get(request.consumer_id)) is not None:
            self._remove(older)  # The client has given up waiting for it.
        if len(self._ports) >= CONSUMERS_MAX:
            raise Refusal(f"the connection has too many consumers: close some (max=`{CONSUMERS_MAX}`)")
        port = PulsarPort(self._client, request, self._broker.publishing.next_opening(), self._translations, self._end)
        self._ports[port.id] = port
        return self._subscribe(port, request)

    async def _subscribe(self, port: PulsarPort, request: pb.Subscribe) -> None:
        broker, client, returning = self._broker, self._client, self._returning.get(port.id, Returning(False))
        try:
            name, bookmark = opening.subscription_of(request), None
            partition = await self._topics.partition(
                client, request.topic, Rule.CONSUME, name, may_create=request.may_create_topic
            )
            await self._schemas.for_consumer(
                client, partition.record, request.schema if request.HasField("schema") else None
            )
            if name:
                is_durable = not name.endswith(NON_DURABLE)
                async with nullcontext() if is_durable else self._non_durable.lock(partition.shard_id, name):
                    source = await opening.attach(broker, client, partition, request, port)
            else:
                source, bookmark = await opening.open_reader(broker, client, partition, request, port, returning.start)
            if source is None:
                raise Refusal("the consumer was closed while it was being opened", ErrorCode.NOT_READY)
        except BaseException:
            self._remove(port)
            raise
        self._returning.pop(port.id, None)
        client.send("done", pb.Done(request_id=request.request_id))
        port.outbox.sought_to = returning.sought_to
        port.opened(source, partition.name.partition)
        self._open[port.id] = OpenConsumer(port, follows_seek=returning.follows_seek, bookmark=bookmark)
        if bookmark is not None:
            bookmark.advance(source.attached.next_offset)
        if not client.allows(Rule.CONSUME, port.reads):  # The grant was revoked meanwhile.
            self._end(port)

    def _is_open(self, consumer_id: int) -> bool:
        return consumer_id in self._open and self._ports[consumer_id].state is PortState.OPEN

    def _consumer(self, consumer_id: int) -> OpenConsumer:
        if not self._is_open(consumer_id):
            raise Refusal("the consumer is not open: try again when it has reconnected", ErrorCode.CONSUMER_NOT_FOUND)
        return self._open[consumer_id]

    # --- messages ---

    def permits(self, request: pb.Permits) -> None:
        if (port := self._ports.get(request.consumer_id)) is not None:
            port.permit(request.count)

    def ack(self, request: pb.Ack) -> Later | None:
        if not request.HasField("request_id") and not self._is_open(request.consumer_id):
            return None  # The messages are delivered again when the consumer has reconnected.
        if request.transaction_low or request.transaction_high:
            raise Refusal("transactions are not supported for Pulsar's clients: acknowledge without one")
        consumer = self._consumer(request.consumer_id)
        named = consumer.own(request.ids)
        return self._with_sizes(consumer, named, partial(self._ack, consumer, request, named))

    def _ack(
        self, consumer: OpenConsumer, request: pb.Ack, named: Sequence[pb.MessageId], sizes: Sizes
    ) -> Later | None:
        try:
            self._check_open(consumer)
            consumer.ack(request, named, sizes)
            if len(named) < len(request.ids) and len(named) < sum(one.entry >= 0 for one in request.ids):
                raise Refusal("the message id is from another partition, or from before a seek or a restore")
        except (Refusal, RpcError) as error:
            if request.HasField("request_id") or (refusal := refusal_of(error)) is None:
                raise
            self._client.report("ack", refusal, consumer.shard.topic)
        return self._confirm_ack(consumer, request) if request.HasField("request_id") else None

    async def _confirm_ack(self, consumer: OpenConsumer, request: pb.Ack) -> None:
        if consumer.subscription is not None:
            await shield(consumer.subscription.flushed())
        self._client.send("ack_result", pb.AckResult(request_id=request.request_id, consumer_id=request.consumer_id))

    def redeliver(self, request: pb.Redeliver) -> None:
        if (port := self._ports.get(request.consumer_id)) is not None and request.HasField("epoch"):
            # The client discards the frames of older epochs. The new epoch must begin exactly with the rewind, or a
            # cumulative acknowledgement would cover messages that the application never saw.
            port.outbox.template.epoch = max(port.outbox.template.epoch, request.epoch)
        if not self._is_open(request.consumer_id):
            return
        consumer = self._open[request.consumer_id]
        try:
            if request.ids and isinstance(consumer.subscription, QueueSubscription):
                named = consumer.own(request.ids)
                self._with_sizes(consumer, named, partial(consumer.nack, named))
            else:
                consumer.redeliver_all()
        except RpcError as refused:  # The shard is moving. Closing the consumer redelivers its messages too.
            consumer.port.end(refused)

    def _with_sizes(
        self, consumer: OpenConsumer, named: Sequence[pb.MessageId], act: Callable[[Sizes], Later | None]
    ) -> Later | None:
        """Calls `act` with the sizes of the named batches. Those from before a reconnection are read from the log."""
        sizes = consumer.port.outbox.sizes
        firsts = [ids.offset_of(one.entry) for one in named if ids.floor_after(one.entry) is None]
        if consumer.subscription is None or all(map(sizes.__contains__, firsts)):
            return act(sizes)

        async def read() -> None:
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    if (rest := act(await batch_sizes(consumer.shard, firsts))) is not None:
                        await rest
            except TimeoutError:
                raise Refusal("the topic's storage does not respond: try again", ErrorCode.NOT_READY) from None

        self._client.hold(read())  # A command that closes the consumer must not overtake this one.
        return None

    # --- positions ---

    async def seek(self, request: pb.Seek) -> None:
        consumer = self._consumer(request.consumer_id)
        shard, port = consumer.shard, consumer.port
        if request.HasField("id"):
            offset = await offset_at_id(shard, await self._broker.topics.get(shard.topic), request.id)
        elif request.HasField("time_ms"):
            await shard.check_end()
            offset = await shard.position(AtTime(1000 * request.time_ms))
        else:
            raise Refusal("a seek needs a message id or a time")
        exact = offset if consumer.subscription is None else await offset_in_batch(shard, offset, request.id)
        self._check_open(consumer)
        if consumer.subscription is not None:
            await shard.seeking.seek_by(port, consumer.subscription, AtOffset(exact), b"")
        elif consumer.bookmark is not None:
            await consumer.bookmark.store_seek(offset)
        self._end(port, Returning(True, _id_before(port, offset), exact if exact > offset else 0))
        self._client.send("done", pb.Done(request_id=request.request_id))

    def _check_open(self, consumer: OpenConsumer) -> None:
        if consumer.port.state is not PortState.OPEN:
            raise Refusal("the consumer was closed meanwhile: try again", ErrorCode.NOT_READY)

    async def last_id(self, request: pb.ConsumerRequest) -> None:
        consumer = self._consumer(request.consumer_id)
        self._client.send("last_id", await consumer.last_id(request.request_id, self._client))

    def stats(self, request: pb.GetConsumerStats) -> None:
        consumer = self._consumer(request.consumer_id)
        port = consumer.port
        described = () if consumer.subscription is None else consumer.subscription.facts().consumers
        stats = pb.ConsumerStats(
            request_id=request.request_id,
            consumer_name=port.name,
            address=self._client.peer,
            type=pb.Subscribe.Type.Name(port.type).title(),
            permits=max(0, port.permits),
            unacked=sum(one.unacked_messages for one in described if one.consumer == port.name),
            backlog=consumer.backlog,
        )
        self._client.send("consumer_stats", stats)

    # --- closing ---

    def close(self, request: pb.ConsumerRequest) -> Later:
        self._returning.pop(request.consumer_id, None)
        consumer = self._open.get(request.consumer_id)
        if (port := self._ports.get(request.consumer_id)) is not None:
            self._remove(port)
        return self._confirm_close(consumer, request.request_id)

    async def _confirm_close(self, consumer: OpenConsumer | None, request_id: int) -> None:
        """Waits for the consumer's acknowledgements. If the shard has moved, the consumer is closed all the same."""
        if consumer is not None and consumer.subscription is not None:
            with suppress(RpcError, LogReleased):
                await shield(consumer.subscription.flushed())
            if consumer.subscription.name.endswith(NON_DURABLE):
                await self._non_durable.delete_if_unused(consumer.shard, consumer.subscription.name)
        elif consumer is not None and consumer.bookmark is not None:
            with suppress(LogReleased):
                await consumer.bookmark.remove()
        self._client.send("done", pb.Done(request_id=request_id))

    async def unsubscribe(self, request: pb.Unsubscribe) -> None:
        consumer = self._consumer(request.consumer_id)
        subscription, port = consumer.subscription, consumer.port
        if subscription is not None and len(subscription.ports) > 1 and not request.force:
            raise Refusal(
                f"the subscription has other consumers: close them first (subscription=`{subscription.name}`)",
                ErrorCode.CONSUMER_BUSY,
            )
        context = self._client.context("Unsubscribe")
        context.check(Rule.CONSUME, port.reads)  # This tells the audit log which group of the user allows the deletion.
        self._remove(port)  # If the deletion closed the consumer, its client would subscribe again.
        if subscription is not None:
            try:
                audited = admin_pb2.DeleteSubscriptionRequest(
                    topic=consumer.shard.topic, subscription=subscription.name
                )
                with context.auditing(audited):
                    await consumer.shard.unsubscribe_alone(subscription)
            except Exception:
                self._tell_closed(port)
                raise
        elif consumer.bookmark is not None:
            await consumer.bookmark.remove()
        self._client.send("done", pb.Done(request_id=request.request_id))

    def _end(self, port: PulsarPort, returning: Returning | None = None) -> None:
        """Closes a consumer, and makes its client subscribe again."""
        consumer = self._open.get(port.id)
        if consumer is None or consumer.port is not port:
            return
        if returning is None:
            # The client of a reader that has received nothing would ask for "latest" again, and so skip messages.
            start = None if port.outbox.sent_to else _id_before(port, consumer.floor)
            returning = Returning(port.state is PortState.SOUGHT, start)
        self._returning[port.id] = returning
        if len(self._returning) > CONSUMERS_MAX:
            del self._returning[next(iter(self._returning))]
        self._remove(port)
        self._tell_closed(port)

    def _tell_closed(self, port: PulsarPort) -> None:
        self._client.send("close_consumer", pb.ConsumerRequest(request_id=NO_REQUEST, consumer_id=port.id))

    def _remove(self, port: PulsarPort, *, is_lost: bool = False) -> None:
        if self._ports.get(port.id) is port:
            del self._ports[port.id]
            if (consumer := self._open.pop(port.id, None)) is not None and consumer.bookmark is not None:
                consumer.bookmark.release()
        port.close(is_lost=is_lost)

    # --- events of the connection ---

    def _resume(self) -> None:
        for consumer in list(self._open.values()):
            if not self._client.is_writable:
                return
            consumer.port.resume()
            self._open[consumer.port.id] = self._open.pop(consumer.port.id)  # The others go first next time.

    def _check_permissions(self) -> None:
        for consumer in list(self._open.values()):
            if not self._client.allows(Rule.CONSUME, consumer.port.reads):
                self._end(consumer.port)

    def _disconnected(self) -> None:
        for port in list(self._ports.values()):
            self._remove(port, is_lost=True)


def _id_before(port: PulsarPort, offset: int) -> pb.MessageId:
    return pb.MessageId(ledger=port.ledger, entry=ids.entry_before(offset))
