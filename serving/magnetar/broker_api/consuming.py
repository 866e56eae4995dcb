"""Attaches consumers to subscriptions, and opens readers.

Opening can take long, because the broker may have to take over the shard. If the client closes the consumer or loses
its permission meanwhile, the protocol makes `is_opening` false, and the attempt ends without a result.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from magnetar.broker_api.lookup import Client, Lookup
from magnetar.catalog.errors import checked_name, subscription_not_found, topic_name
from magnetar.catalog.subscription_records import requested_filter, requested_start
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.codec import start_position_from_message
from magnetar.metadata.model.records import Anchor, StartPosition, SubscriptionType
from magnetar.metadata.txns.subscriptions import is_from_before_restore
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import invalid_argument, unavailable
from magnetar.runtime.sized_cache import SizedCache
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.redelivery import NackedMessages
from magnetar.shard.key_reader import CACHE_BYTES_MAX, IndexCache, KeyPort, KeyReader, KeyReaders
from magnetar.shard.limits.accounts import Accounts
from magnetar.shard.limits.pacer import ConsumerPacer
from magnetar.shard.reader import ShardReader, first_offset_at
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort, Range, Subscription
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.filters import READ_KEY_BYTES_MAX, Filter

NAME_CHARACTERS_MAX = 250
RELEASE_TIMEOUT_MS_MAX = 86_400_000


class OpeningPort(ConsumerPort, Protocol):
    @property
    def is_opening(self) -> bool: ...


class OpeningKeyPort(OpeningPort, KeyPort, Protocol):
    """The port of a reader of one key."""


class ShardConsumer:
    """A consumer or reader at its shard. It counts towards the client's limits until it is closed.

    Creating it raises RpcError if a connection limit is reached.

    Attributes:
        attached: The position at which it was opened.
        other_filter: The subscription's filter, if the consumer has named none or a former one.
    """

    __slots__ = ("_accounts", "_port", "attached", "other_filter", "pacer", "reader", "shard", "subscription")
    attached: Attached

    def __init__(
        self, shard: ServedShard, port: ConsumerPort, client: Client, accounts: Accounts, *, is_native: bool
    ) -> None:
        self.shard, self._port, self._accounts = shard, port, accounts
        self.subscription: Subscription | None = None
        self.reader: ShardReader | KeyReader | None = None
        self.other_filter: Filter | None = None
        throttle = accounts.connect(client.caller, shard.topic, may_retry=is_native)
        self.pacer = ConsumerPacer(throttle, lambda: self.has_capacity(not port.full), splits_batches=is_native)

    def credit(self, messages: int, size_bytes: int) -> None:
        if self.subscription is not None:
            self.subscription.credit(self._port, messages, size_bytes)
        elif self.reader is not None:
            self.reader.credit(messages, size_bytes)

    def refund(self, size_bytes: int) -> None:
        """Restores byte credit while a delivery is carried out, because less than its whole batch is sent."""
        if self.subscription is not None:
            self.subscription.refund(self._port, size_bytes)
        elif self.reader is not None:
            self.reader.refund(size_bytes)

    def keep_whole(self, is_unit: Callable[[LoadedBatch], bool]) -> None:
        """See `Dispatch.keep_whole`."""
        if self.subscription is not None:
            self.subscription.keep_whole(self._port, is_unit)
        elif isinstance(self.reader, ShardReader):
            self.reader.keep_whole(is_unit)

    def rewind(self, offset: int) -> None:
        """Makes the reader of a whole shard deliver the messages from this offset onward again."""
        if isinstance(self.reader, ShardReader):
            self.reader.rewind(offset)

    def has_capacity(self, capacity: bool) -> None:
        if self.subscription is not None:
            self.subscription.has_capacity(self._port, capacity)
        elif self.reader is not None:
            self.reader.has_capacity(capacity)

    def stop(self) -> None:
        """Stops delivering messages. The consumer can still acknowledge those that it has."""
        if self.subscription is not None:
            self.subscription.stop_delivering(self._port)
        elif self.reader is not None:
            self.reader.stop()

    def close(self, taken: Sequence[Range] | None = None) -> None:
        """Releases the unacknowledged messages to other consumers. See `Subscription.detach` for `taken`."""
        if self.subscription is not None:
            self.subscription.detach(self._port, taken)
        elif self.reader is not None:
            self.reader.close()
        self.shard.note_activity()
        self.pacer.close()
        self._accounts.disconnect(self.pacer.throttle)


class Consuming:
    """Opens consumers and readers. Only native clients wait at a connection limit, and take batches in parts."""

    def __init__(self, lookup: Lookup, topics: TopicCatalog, accounts: Accounts) -> None:
        self._lookup, self._topics, self._accounts = lookup, topics, accounts
        self._key_indexes: IndexCache = SizedCache(CACHE_BYTES_MAX)

    async def create_initial(self, client: Client, topic: str, shard_id: int, name: str) -> None:
        """Creates a subscription without a consumer, so that the topic retains a producer's messages. Raises RpcError.

        The subscription starts at the earliest message. An existing one stays as it is.
        """
        client.check(Rule.CONSUME, Resource(topic, name))
        shard = await self._lookup.shard(topic, shard_id)
        if name not in shard.log.cursors:
            await self._topics.subscriptions.open(topic, name, SubscriptionType.UNDECIDED, Anchor.EARLIEST)
            await shard.subscription_changed(name)

    async def subscribe(
        self,
        client: Client,
        request: broker_pb2.OpenSubscription,
        port: OpeningPort,
        *,
        is_native: bool = True,
        alone: bool = False,
        admit: Callable[[Subscription], None] = lambda subscription: None,
    ) -> ShardConsumer | None:
        """Attaches a consumer, and creates its subscription if the request allows that. Raises RpcError.

        Args:
            alone: Whether the consumer treats the shard as a topic of its own. See `SubscribedShard.prepare_alone`.
            admit: Called immediately before the consumer attaches. It raises an error to refuse the consumer.
        """
        topic, name = topic_name(request.topic), checked_name("subscription", request.subscription)
        client.check(Rule.CONSUME, Resource(topic, name))
        kind = _checked_type(request)
        shard = await self._lookup.shard(topic, request.shard_id, may_wait=not request.held)
        if shard.replication.consumer_refusal(name) is not None:
            await shard.gate.confirm_standby()
        if not port.is_opening:
            # The client has closed the consumer, and may also have deleted the subscription. Continuing could recreate
            # a subscription that nobody uses.
            return None
        # Check the limits first, because a rejected consumer must not create a subscription.
        consumer = ShardConsumer(shard, port, client, self._accounts, is_native=is_native)
        try:
            start = start_position_from_message(request.start)
            if is_native:
                start = requested_start(request.start, self._topics.known_retention(topic) or shard.log.keeping)
            if alone:
                await shard.prepare_alone(name, kind, start)
            await self._attach(consumer, kind, start, request, port, admit)
        finally:
            if consumer.subscription is None:
                consumer.close()
        return None if consumer.subscription is None else consumer

    async def _attach(
        self,
        consumer: ShardConsumer,
        kind: SubscriptionType,
        start: StartPosition,
        request: broker_pb2.OpenSubscription,
        port: OpeningPort,
        admit: Callable[[Subscription], None],
    ) -> None:
        shard, name = consumer.shard, request.subscription
        if (wrong_role := shard.replication.consumer_refusal(name)) is not None:
            raise wrong_role
        # After a restore from a backup the record may be missing even though nobody deleted the subscription.
        former = 0 if is_from_before_restore(request.positions, shard.log.record) else request.subscription_id
        where = requested_filter(request.where)
        subscription = await shard.subscription(
            name, kind, start, not request.must_exist, former, is_local=request.local, where=where
        )
        key_ordered = await self._key_order(shard, subscription, request)
        if request.positions > subscription.positions:
            # The consumer has seen a seek that this broker has not. Another broker may have taken over the shard, and
            # this broker would then deliver from the old position. The ownership has to be checked, because the
            # rightful owner can also lack a seek: after a restore from a backup, or if the previous owner did not store
            # the last seek.
            await shard.confirm_owner()
        await subscription.wait_to_attach(request.consumer, stands_by=request.stands_by)
        # During the wait, the shard may have moved or the subscription may have been deleted. Those events close only
        # consumers that are already attached, so they did not close this one.
        _check_open(shard, subscription)
        if isinstance(subscription, QueueSubscription) and request.dead_letter_topic:
            shard.replication.note_output(name, topic_name(request.dead_letter_topic))
        if port.is_opening:
            admit(subscription)
            consumer.attached = subscription.attach(
                port,
                key_ordered=key_ordered,
                held=ranges_of(request.held),
                followed=request.followed if request.HasField("followed") else None,
                nacked=[nacked_of(given) for given in request.nacked],
                was_active=request.subscription_id != 0 and not request.stands_by,
            )
            consumer.subscription = subscription
            subscription.name_filter(port, where)
            consumer.other_filter = None if where == subscription.where else subscription.where
            subscription.pace(port, consumer.pacer)

    async def _key_order(
        self, shard: ServedShard, subscription: Subscription, request: broker_pb2.OpenSubscription
    ) -> bool | None:
        """Stores and returns the order that a consumer asks for. Returns None if the consumer inherits the order."""
        if isinstance(subscription, QueueSubscription):
            if request.inherits_key_order:
                return None
            await shard.store_key_order(subscription, request.key_ordered)
        return request.key_ordered

    async def open_reader(
        self, client: Client, request: broker_pb2.OpenReader, port: OpeningPort, *, is_native: bool = True
    ) -> ShardConsumer | None:
        """Starts delivering a shard's messages without a subscription. Raises RpcError."""
        topic = topic_name(request.topic)
        client.check(Rule.CONSUME, Resource(topic))
        shard = await self._lookup.shard(topic, request.shard_id, may_wait=True)
        start = start_position_from_message(request.start)
        reader = await ShardReader.open(shard, port, start)
        if not port.is_opening:
            return None
        if request.needs_tombstones:
            reader.require_tombstones(request.compacted_to if request.HasField("compacted_to") else None, start)
        consumer = ShardConsumer(shard, port, client, self._accounts, is_native=is_native)
        reader.pace(consumer.pacer)
        consumer.reader, consumer.attached = reader, reader.start()
        return consumer

    async def open_key_reader(
        self, client: Client, request: broker_pb2.OpenReader, port: OpeningKeyPort
    ) -> ShardConsumer | None:
        """Like `open_reader`, for only the messages with the request's key. It needs the same permission."""
        topic, key = topic_name(request.topic), request.key
        client.check(Rule.CONSUME, Resource(topic))
        if len(key) > READ_KEY_BYTES_MAX:
            raise invalid_argument(f"a reader's key can have at most {READ_KEY_BYTES_MAX} bytes (bytes=`{len(key)}`)")
        if request.needs_tombstones:
            raise invalid_argument("a reader of one key cannot build a table: omit the key or needs_tombstones")
        shard = await self._lookup.shard(topic, request.shard_id, may_wait=True)
        offset = await first_offset_at(shard, start_position_from_message(request.start))
        if not port.is_opening:
            return None
        shard.check_served()  # A release during the wait has ended only the readers that were open.
        consumer = ShardConsumer(shard, port, client, self._accounts, is_native=True)
        reader = KeyReader(KeyReaders.of(shard, self._key_indexes), port, consumer.pacer, key, offset)
        consumer.reader, consumer.attached = reader, reader.start()
        return consumer


def ranges_of(ranges: Sequence[common_pb2.Range]) -> list[Range]:
    return [(item.start, item.end) for item in ranges]


def nacked_of(given: broker_pb2.Nack | broker_pb2.ReturnedMessages) -> NackedMessages:
    return NackedMessages(ranges_of(given.ranges), 1000 * given.delay_ms, not given.uncounted, ranges_of(given.keyless))


def _check_open(shard: ServedShard, subscription: Subscription) -> None:
    """Raises RpcError if no consumer may attach to the subscription any more."""
    shard.check_served()
    if (wrong_role := shard.replication.consumer_refusal(subscription.name)) is not None:
        shard.replication.stop_refused_consumers()
        raise wrong_role
    if shard.subscriptions.get(subscription.name) is not subscription:
        cursor = shard.log.cursors.get(subscription.name)
        if cursor is not None and cursor.subscription_id == subscription.subscription_id:
            raise unavailable("a switch to another primary was undone: open the consumer again")
        raise subscription_not_found(shard.topic, subscription.name)


def _checked_type(request: broker_pb2.OpenSubscription) -> SubscriptionType:
    """Returns the type of the requested subscription. Raises RpcError(INVALID_ARGUMENT) for an invalid request."""
    if len(request.consumer) > NAME_CHARACTERS_MAX:
        raise invalid_argument(f"the consumer's name is too long: use at most {NAME_CHARACTERS_MAX} characters")
    if request.release_timeout_ms > RELEASE_TIMEOUT_MS_MAX:
        raise invalid_argument(
            f"the release timeout must be at most 24 hours (release_timeout_ms=`{request.release_timeout_ms}`)"
        )
    if request.type not in (SubscriptionType.STREAM.value, SubscriptionType.QUEUE.value):
        raise invalid_argument(f"unknown subscription type: use stream or queue (type=`{request.type}`)")
    if request.key_ordered and request.type != SubscriptionType.QUEUE.value:
        raise invalid_argument(
            "key_ordered applies only to queue subscriptions: omit it for a stream "
            f"(subscription=`{request.subscription}`)"
        )
    return SubscriptionType(request.type)
