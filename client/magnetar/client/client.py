"""`connect` and the client, which creates producers, consumers and readers."""

import asyncio
import re
import signal
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, nullcontext
from datetime import timedelta, tzinfo
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

from magnetar.client import consumer as consumers
from magnetar.client._admin.periodic import Periodic
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.worker_group import WorkerGroup
from magnetar.client._consumer.worker_task import Around
from magnetar.client._core import hooks
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client._core.lifetime import Lifetime, OnlyAsync, checked_timeout
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.assignment_task import OnShards, is_awaited
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._fetcher.table_fetcher import TableFetcher
from magnetar.client._key_reader import key_reader
from magnetar.client._producer.batching import Batching
from magnetar.client._producer.validation import Key
from magnetar.client._requests.caller import Caller
from magnetar.client._requests.replier import TopicReplier
from magnetar.client._transactions.coordinator import Coordinator
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.connection import ConsumeStream, ProduceStream, Streams
from magnetar.client._transport.contexts import SERVER_VARIABLE, ClientContext, PathLike, client_context
from magnetar.client._transport.credentials import TokenLike, credentials
from magnetar.client._transport.lookup import Layouts
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client._transport.routed_rpc import RoutedRpc
from magnetar.client._transport.rpc import BrokerRpc
from magnetar.client.consumer import QueueConsumer, Reader, StreamConsumer
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError
from magnetar.client.message import Message
from magnetar.client.positions import EARLIEST, UNFINISHED, Edge, Start
from magnetar.client.producer import PENDING_BYTES_DEFAULT, Access, Compression, KeyHash, Producer
from magnetar.client.schema import ReplyT, SchemaOf, SentT, ValueT
from magnetar.client.table import TABLE_BYTES_DEFAULT, TableView
from magnetar.client.transaction import TIMEOUT_S_MAX, Transaction
from magnetar.rpc.address import BROKER_PORT, split_address
from magnetar.wire.filters import Where

if TYPE_CHECKING:  # The admin API and schemas are imported on first use, so that short programs start quickly.
    from magnetar.client._admin.results import SubscriptionDescription
    from magnetar.client._schema.registry import Schemas
    from magnetar.client._schema.serializer import SchemaWriter
    from magnetar.client.admin import Admin

SERVERS_MAX = 64

DEFAULT_SERVER = f"localhost:{BROKER_PORT}"
FROM_ENVIRONMENT = f"${SERVER_VARIABLE}"
"""The default for the `servers` argument of `connect`."""


class Client(OnlyAsync):
    """A connection to a cluster. Create it with `connect`, and use it with `async with`.

    Leaving the block closes the client's producers and consumers. A client works only in the event loop in which it was
    entered. In any other loop, or in a forked process, its methods raise ClientClosed.
    """

    def __init__(self, servers: str, *, timeout: float, rpc: Callable[[], BrokerRpc] = RoutedRpc) -> None:
        self._timeout_s = checked_timeout(timeout)
        self._servers = parse_servers(servers)
        self._rpc = rpc
        self._lifetime = Lifetime("client")
        self._parts: _Parts | None = None

    @cached_property
    def admin(self) -> Admin:
        """The admin API."""
        from magnetar.client.admin import Admin

        return Admin(lambda: self._entered().brokers, self._lifetime, self)

    async def __aenter__(self) -> Self:
        """Opens the client. No connection is made until the first request.

        Raises:
            ClientClosed: This process was forked while a client was open.
        """
        rpc = self._rpc()
        self._lifetime.begin()
        self._parts = _Parts(self, rpc)
        self._lifetime.opened()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except MagnetarError:
            if kind is None:
                raise  # If the block raised an exception, that exception takes precedence.

    async def close(self) -> None:
        """Closes all producers, consumers and connections.

        Waits up to the client's `timeout` for outstanding sends to be confirmed. A second call waits for the first to
        finish.
        """
        if not self._lifetime.close():
            if not is_awaited():
                await self._lifetime.closed()
            return
        children = [child for child in self._lifetime.children if child.closer is not None]
        results: list[BaseException | None] = []
        try:
            # Close consumers with application callbacks first, because the callbacks may use other producers and
            # consumers.
            for calls_user in (True, False):
                closing = (_close(child) for child in children if child.calls_user is calls_user)
                results += await asyncio.gather(*closing, return_exceptions=True)
        finally:
            try:
                if self._parts is not None:
                    await self._parts.close()
            finally:
                self._lifetime.end()
        for result in results:
            if isinstance(result, BaseException):
                raise result

    def producer(
        self,
        topic: str,
        *,
        name: str | None = None,
        batching: Batching = Batching(),
        compression: Compression = "none",
        max_pending_bytes: int = PENDING_BYTES_DEFAULT,
        access: Access = "shared",
        create: bool = True,
        schema: SchemaOf[SentT] | None = None,
        timeout: float | None = None,
        key_hash: KeyHash | None = None,
        sequence_gaps: bool = False,
    ) -> Producer[SentT]:
        """Creates a producer for a topic. Use it with `async with`.

        Args:
            topic: The topic name. A topic that does not exist is created with one shard.
            name: The producer name. With a name and `sequence=`, each message is stored once, even across restarts. The
                newest producer with a name fences older producers with that name.
            batching: The limits at which a batch is full.
            compression: "none", "lz4" or "zstd".
            max_pending_bytes: The limit on unconfirmed message bytes. At the limit, `send` waits and `send_nowait`
                raises QueueFull.
            access: With "exclusive", entering the producer takes the topic over, and all other producers get
                ProducerFenced. The topic stays exclusive until `admin.topics.share` is called.
            create: If false, entering the producer raises TopicNotFound if the topic does not exist.
            schema: A Pydantic model, `Schema.avro(text)` or `Schema.json(text)`. `send` then takes model instances or
                dicts. Entering the producer registers the schema, or raises SchemaMismatch.
            timeout: Seconds without progress after which calls fail. None uses the client's timeout.
            key_hash: Chooses the partitions of keys as Pulsar's clients do: "pulsar-java" for the default of Java,
                "pulsar-boost" for that of Python and C++, or "pulsar-murmur3".
            sequence_gaps: Declares that a number which `sequence=` skips belongs to no message, as with the offsets of
                a shard. Otherwise a skipped number raises InvalidArgument, because its message could not follow later.

        Returns:
            A producer that is not open yet.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        parts = self._entered()
        lifetime = Lifetime("producer", parent=self._lifetime)
        producer: Producer[SentT] = (hooks.producer_class or Producer)(
            parts.producing.within(timeout),
            lifetime,
            topic,
            name=name,
            batching=batching,
            compression=compression,
            max_pending_bytes=max_pending_bytes,
            access=access,
            create=create,
            schema=None if schema is None else self._schema_writer(schema),
            key_hash=key_hash,
            sequence_gaps=sequence_gaps,
        )
        lifetime.closer = producer.close
        return producer

    def periodic(
        self,
        topic: str,
        payload: Any = b"",
        *,
        name: str,
        cron: str,
        timezone: str | tzinfo = "UTC",
        properties: Mapping[str, str] | None = None,
        schema: SchemaOf[Any] | None = None,
    ) -> Periodic:
        """Creates a periodic message, which is published while its `async with` block runs. Needs the `cron` extra.

        The message is stored once for each matching time, however many processes open a periodic message with this
        topic and name. Its key is the name, and its `event_time` is the matching time.

        Args:
            topic: The topic name. A topic that does not exist is created with one shard.
            payload: The payload, as for `Producer.send`.
            name: Distinguishes this message from the topic's other periodic messages.
            cron: Minute, hour, day of month, month and day of week, such as "30 6 * * MON-FRI". With six fields, the
                first field specifies the seconds.
            timezone: The time zone of the expression, such as "Europe/Berlin".
            properties: String key-value pairs to attach to the message.
            schema: See `producer`.

        Returns:
            A periodic message that is not open yet.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        self._entered()
        lifetime = Lifetime("periodic message", parent=self._lifetime)
        periodic = Periodic(
            lambda producer_name: self.producer(topic, name=producer_name, schema=schema, sequence_gaps=True),
            lifetime,
            topic,
            payload,
            name=name,
            cron=cron,
            timezone=timezone,
            properties=properties,
        )
        lifetime.closer = periodic.close
        return periodic

    def stream_consumer(
        self,
        topic: str | Sequence[str],
        *,
        subscription: str,
        where: Where | None = None,
        by_priority: bool = False,
        start: Start = UNFINISHED,
        create: bool = True,
        on_shards: OnShards | None = None,
        release_timeout: float | timedelta | None = None,
        schema: SchemaOf[ValueT] | None = None,
        timeout: float | None = None,
    ) -> StreamConsumer[ValueT]:
        """Creates a consumer for a stream subscription. Use it with `async with`.

        Messages arrive in order within each shard, and acknowledgements are cumulative. The consumers of a subscription
        divide the shards among themselves, so that each shard has one consumer at a time.

        Args:
            topic: A topic name, a list of names, or a pattern such as "metrics-*". A pattern picks up new topics
                automatically.
            subscription: The subscription name.
            where: A filter such as `{"type": ["paid", "shipped"]}`. The broker delivers only the messages that have
                each of these properties with one of its values, and acknowledges the others. None uses the
                subscription's filter. Only `admin.subscriptions.set_filter` replaces that filter, so a filter that the
                subscription neither has nor had raises ConsumerBusy.
            by_priority: If true, messages from earlier topics in the list are delivered first. Otherwise the topics
                take turns.
            start: Where a new subscription starts. The default is the oldest message that is not finished. Others are
                EARLIEST, which includes the finished messages, LATEST, a timezone-aware time, a message id,
                `After(id)`, or the first offset of each shard, such as `{3: 1200, 4: 0}`.
            create: If true, a missing topic is created with one shard. If false, entering the consumer raises
                TopicNotFound instead.
            on_shards: A callback `async def on_shards(gained, released)` that takes two lists of shard ids. It is
                awaited while the application asks for messages: before the first message of a gained shard, and before
                another consumer gets a released shard. A shard that is in both lists was assigned to another consumer
                and then back to this one. Closing the consumer releases all shards.
            release_timeout: How long the application has to acknowledge the messages that it holds when a shard moves
                to another consumer, in seconds or as a timedelta. At most 24 hours. None means 10 seconds.
            schema: A Pydantic model, `Schema.avro(text)` or `Schema.json(text)`, used to decode `Message.value`.
            timeout: Seconds without a response after which calls fail. None uses the client's timeout.

        Returns:
            A consumer that is not open yet.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        parts = self._entered()
        lifetime = Lifetime("stream consumer", parent=self._lifetime)
        consumer = consumers.stream_consumer(
            parts.consuming.within(timeout),
            lifetime,
            topic,
            subscription=subscription,
            where=where,
            by_priority=by_priority,
            start=start,
            create=create,
            release_timeout=release_timeout,
            on_shards=on_shards,
        )
        lifetime.calls_user = on_shards is not None
        if schema is not None:
            consumer._decode_with(schema, self._schemas())
        lifetime.closer = consumer.close
        return consumer

    def queue_consumer(
        self,
        topic: str | Sequence[str],
        *,
        subscription: str,
        where: Where | None = None,
        by_priority: bool = False,
        key_ordered: bool | None = None,
        redelivery: Backoff = Backoff(),
        dead_letter: DeadLetter | None = None,
        ack_timeout: Duration | None = None,
        prefetch: int | None = None,
        start: Start = UNFINISHED,
        create: bool = True,
        schema: SchemaOf[ValueT] | None = None,
        timeout: float | None = None,
    ) -> QueueConsumer[ValueT]:
        """Creates a consumer for a queue subscription. Use it with `async with`.

        Each message goes to one consumer, which acknowledges or nacks it individually.

        Args:
            topic: See `stream_consumer`.
            subscription: The subscription name.
            where: See `stream_consumer`.
            by_priority: See `stream_consumer`.
            key_ordered: If true, messages with the same key are delivered in order, to one consumer at a time. The
                subscription stores this setting, and None uses the stored one, which is false at first.
            redelivery: The delay before a failed message is redelivered. By default it starts at 5 s and doubles each
                time, up to 10 minutes.
            dead_letter: After how many deliveries a message that keeps failing moves to a dead letter topic. None
                disables dead lettering.
            ack_timeout: Seconds that the application has to acknowledge a message before the message is redelivered. If
                None, an unacknowledged message is redelivered only if its consumer is lost.
            prefetch: The approximate number of messages to buffer in the client, at least one per shard. If None, the
                client buffers as many as the application takes in one second, up to 1,000, or in 0.1 s, up to 10,000.
            start: See `stream_consumer`.
            create: See `stream_consumer`.
            schema: See `stream_consumer`.
            timeout: See `stream_consumer`.

        Returns:
            A consumer that is not open yet.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        parts = self._entered()
        lifetime = Lifetime("queue consumer", parent=self._lifetime)
        consumer = consumers.queue_consumer(
            parts.consuming.within(timeout),
            lifetime,
            topic,
            subscription=subscription,
            where=where,
            by_priority=by_priority,
            key_ordered=key_ordered,
            redelivery=redelivery,
            dead_letter=dead_letter,
            ack_timeout=ack_timeout,
            producing=parts.producing.within(timeout),
            prefetch=prefetch,
            start=start,
            create=create,
        )
        if schema is not None:
            consumer._decode_with(schema, self._schemas())
        lifetime.closer = consumer.close
        return consumer

    def reader(
        self,
        topic: str,
        *,
        key: Key | None = None,
        start: Start = EARLIEST,
        stop: Edge | None = None,
        by_time: bool = False,
        shards: Iterable[int] | None = None,
        create: bool | None = None,
        prefetch: int | None = None,
        schema: SchemaOf[ValueT] | None = None,
        timeout: float | None = None,
    ) -> Reader[ValueT]:
        """Creates a reader. A reader has no subscription, so the broker stores no state for it. Use it with `async
        with`.

        Args:
            topic: The topic name.
            key: If set, the brokers deliver only the messages with exactly this key, in order.
            start: See `stream_consumer`. A message id is allowed if the message has the reader's `key`, or if its shard
                is, or was, the topic's only open shard.
            stop: If LATEST, iteration stops at the position where the topic ended when the reader was opened.
            by_time: If true, messages from all shards are merged in order of publish time. The merge waits for each
                shard that has more messages, but only for one second for a shard that became unreachable after its last
                message. At the end of the topic, messages that are published at nearly the same time may be swapped.
            shards: The only shards to read; their child shards are not read. None reads all shards. This is useful for
                sampling a few messages from a large topic.
            create: Whether to create the topic if it does not exist. By default, only a reader without `stop` does.
            prefetch: The approximate number of messages to buffer in the client. None buffers up to 32 MiB.
            schema: See `stream_consumer`.
            timeout: See `stream_consumer`.

        Returns:
            A reader that is not open yet. Entering it raises TopicNotFound if the topic is missing and is not created,
            and OperationRefused if a broker is too old for `key`.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        parts = self._entered()
        lifetime = Lifetime("reader", parent=self._lifetime)
        build = partial(consumers.reader, by_time=by_time) if key is None else partial(key_reader, key=key)
        reader = build(
            parts.consuming.within(timeout),
            lifetime,
            topic,
            start=start,
            stop=stop,
            create=create,
            shards=None if shards is None else frozenset(shards),
            prefetch=prefetch,
        )
        if schema is not None:
            reader._decode_with(schema, self._schemas())
        lifetime.closer = reader.close
        return reader

    @overload
    def table(
        self, topic: str, *, schema: None = None, max_bytes: int = ..., create: bool = ..., timeout: float | None = ...
    ) -> TableView[bytes]: ...
    @overload
    def table(
        self,
        topic: str,
        *,
        schema: SchemaOf[ValueT],
        max_bytes: int = ...,
        create: bool = ...,
        timeout: float | None = ...,
    ) -> TableView[ValueT]: ...
    def table(
        self,
        topic: str,
        *,
        schema: SchemaOf[Any] | None = None,
        max_bytes: int = TABLE_BYTES_DEFAULT,
        create: bool = False,
        timeout: float | None = None,
    ) -> TableView[Any]:
        """Creates a table view: a mapping from each key of a topic to its last value. Use it with `async with`.

        Args:
            topic: The topic name. The topic does not have to be compacted, but a compacted topic loads faster.
            schema: See `stream_consumer`. With a schema the values are decoded, and otherwise they are bytes.
            max_bytes: The limit on the table's size: its keys and payloads, and 150 bytes for each key.
            create: Whether to create the topic if it does not exist.
            timeout: See `stream_consumer`.

        Returns:
            A table view that is not loaded yet.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        parts = self._entered()
        cluster, lifetime = parts.consuming.within(timeout), Lifetime("table", parent=self._lifetime)

        def new_reader() -> Reader:
            reader = consumers.reader(
                cluster,
                Lifetime("table", parent=self._lifetime),
                topic,
                start=EARLIEST,
                stop=None,
                by_time=False,
                create=create,
                shards=None,
                prefetch=None,
                kind=TableFetcher,
            )
            if schema is not None:
                reader._decode_with(schema, self._schemas())
            return reader

        async def find_transaction() -> str:
            causes = await self.admin.subscriptions.explain(topic, open_only=True)
            return next((f"{one.text}; {one.remedy}" for one in causes if one.code == "open-transaction"), "")

        view: TableView[Any] = TableView(
            lifetime,
            cluster.layouts,
            topic,
            new_reader,
            find_transaction,
            max_bytes=max_bytes,
            decodes=schema is not None,
        )
        lifetime.closer = view.close
        return view

    async def request(
        self,
        topic: str,
        payload: Any,
        *,
        timeout: float | None = None,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        schema: SchemaOf[Any] | None = None,
        reply_schema: SchemaOf[ReplyT] | None = None,
    ) -> ReplyT:
        """Sends a job to a topic, and waits until a handler replies with `Message.reply`.

        The request survives the loss of a broker or a worker. Like any job, it may then run twice. The client needs
        only the permission to produce to the topic, and no other principal can read the reply.

        Args:
            topic: The topic name. A topic that does not exist is created with one shard.
            payload: The payload, as for `Producer.send`.
            timeout: The seconds that the whole call may take. None uses the client's timeout.
            key: See `Producer.send`.
            properties: See `Producer.send`.
            schema: The schema of the payload. See `producer`.
            reply_schema: A Pydantic model, a dataclass, `dict` or a Protobuf class, used to decode the reply.

        Returns:
            The first reply: its bytes, or its value if there is a `reply_schema`.

        Raises:
            TimeoutError: No reply arrived in time. The job may still run, as it may if the call is cancelled.
            RequestFailed: The job has become a dead letter.
            SchemaMismatch: The payload or the reply does not match its schema.
            MagnetarError: Any error that `Producer.send` raises.
        """
        caller = self._entered().caller
        self._lifetime.check_loop()
        timeout_s = self._timeout_s if timeout is None else timeout
        reply: ReplyT = await caller.request(
            topic,
            payload,
            timeout_s=timeout_s,
            key=key,
            properties=properties,
            schema=schema,
            reply_schema=reply_schema,
        )
        return reply

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """Creates a transaction, which publishes and acknowledges messages atomically. Use it with `async with`.

        The transactions of a client may run concurrently.

        Args:
            timeout: The seconds that the commit may take, at most 300. If the client dies during the commit, consumers
                of the transaction's shards wait this long. None uses the client's timeout.

        Returns:
            A transaction that has not begun yet.

        Raises:
            InvalidArgument: The timeout is invalid.
        """
        parts = self._entered()
        timeout_s = min(self._timeout_s, TIMEOUT_S_MAX) if timeout is None else timeout
        return Transaction(parts.coordinator, parts.brokers, self._lifetime, timeout_s)

    async def run(
        self,
        handlers: Mapping[QueueConsumer[Any], Callable[[Message[Any]], object]],
        *,
        concurrency: int | Mapping[QueueConsumer[Any], int] = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
        around: Around | None = None,
        health_port: int | None = None,
        health_host: str = "127.0.0.1",
    ) -> None:
        """Runs a worker for each open queue consumer. See `magnetar.client.app.SharedClient.run`."""
        group = WorkerGroup(QueueConsumer, handlers, concurrency, grace, around)
        for consumer in handlers:
            consumer._core.check_usable(outages=False)
        loop = asyncio.get_running_loop()
        with calling_on(stop_on, lambda: group.on_signal(loop.call_soon_threadsafe)):
            await group.run(lambda consumer: nullcontext(consumer._core), health_host, health_port)

    def _schemas(self) -> Schemas:
        from magnetar.client._schema.registry import Schemas

        return Schemas(lambda: self._entered().brokers, self._lifetime)

    def _schema_writer(self, schema: SchemaOf[Any]) -> SchemaWriter:
        from magnetar.client._schema.serializer import SchemaWriter

        return SchemaWriter(schema, self._schemas())

    async def _describe_subscription(self, topic: str, subscription: str) -> SubscriptionDescription:
        return await self.admin.subscriptions.describe(topic, subscription)

    def _redriver(self, topic: str, name: str, subscription: str | None) -> Producer:
        """Creates a producer that republishes dead letters to one subscription, or to all if `subscription` is None."""
        return Producer(
            self._entered().producing.within(None),
            Lifetime("producer", parent=self._lifetime),
            topic,
            name=name,
            batching=Batching(),
            compression="none",
            max_pending_bytes=sys.maxsize,  # The caller already holds the messages, and sends them without waiting.
            access="shared",
            create=False,
            only_subscription=subscription,
            sequence_gaps=True,
        )

    def _reply_producer(self, topic: str) -> Producer:
        """Creates a producer that outlasts the consumers, which report their last dead letters while they close."""
        assert self._parts is not None
        return Producer(
            self._parts.producing.within(None),
            Lifetime("producer", parent=self._lifetime).beside(),
            topic,
            name=None,
            batching=Batching(),
            compression="none",
            max_pending_bytes=PENDING_BYTES_DEFAULT,
            access="shared",
            create=False,
        )

    def _entered(self) -> _Parts:
        self._lifetime.check_open()
        if self._parts is None:
            raise ClientClosed("this client is not open: use `async with connect(...) as client`")
        return self._parts


async def _close(child: Lifetime) -> None:
    """Closes a producer, consumer or reader.

    If another call has already started to close it, waits until that call has finished, because the client's
    connections must stay open until then.
    """
    if child.closer is not None:
        await child.closer()
        await child.closed()


class _Parts:
    """The parts of an open client."""

    def __init__(self, client: Client, rpc: BrokerRpc) -> None:
        self.rpc, timeout_s = rpc, client._timeout_s
        self.brokers = Brokers(self.rpc, client._servers, timeout_s)
        self.coordinator = Coordinator(rpc, self.brokers)
        self._layouts = layouts = Layouts(self.brokers)
        self._produce_streams = Streams(ProduceStream, self.rpc)
        self._consume_streams = Streams(ConsumeStream, self.rpc)
        self.caller = Caller(self.brokers, client.producer, client.reader)
        self._replier = TopicReplier(client._lifetime, client._reply_producer)
        self.producing = LinkContext(self.brokers, layouts, self._produce_streams, timeout_s, self._replier)
        self.consuming = LinkContext(self.brokers, layouts, self._consume_streams, timeout_s, self._replier)

    async def close(self) -> None:
        """Closes all parts, even if the caller is cancelled in the meantime."""
        async with AsyncExitStack() as last_first:
            last_first.push_async_callback(self.rpc.close)
            last_first.push_async_callback(self._consume_streams.stop)
            last_first.push_async_callback(self._produce_streams.stop)
            last_first.push_async_callback(self._layouts.stop)
            last_first.push_async_callback(self.coordinator.stop)
            last_first.push_async_callback(self._replier.close)
            last_first.push_async_callback(self.caller.close)


def connect(
    servers: str = FROM_ENVIRONMENT,
    *,
    timeout: float = 30.0,
    tls: bool | None = None,
    ca: PathLike | None = None,
    token: TokenLike | None = None,
    certificate: PathLike | None = None,
    context: PathLike | None = None,
) -> Client:
    """Creates a client for a cluster. Use it with `async with`.

    If `context` is not given, the environment variable MAGNETAR_CONTEXT names the context file. If neither is set, the
    client uses MAGNETAR_SERVER, MAGNETAR_CA, MAGNETAR_TOKEN_FILE and MAGNETAR_CERTIFICATE.

    Args:
        servers: The comma-separated "host:port" addresses of one or more brokers; the client discovers the rest. The
            default port is 7650. If omitted, the address comes from the context file or the environment. If neither has
            one, localhost:7650 is used.
        timeout: Seconds without progress after which a call fails with ClusterUnavailable or RetriableError.
        tls: True enables TLS for all connections, and False disables it. Passing `ca`, `token` or `certificate` also
            enables TLS.
        ca: The file with the cluster's CA certificate. By default the client uses the system's trust store.
        token: The client's access token, in one of three forms: the token itself; the Path of a token file, which is
            reread when a call starts; or a function (`def` or `async def`), which is called again when its last token
            is rejected.
        certificate: A directory with `tls.crt` and `tls.key`, for a broker's `certificate_listen` or, for
            operators, its `internal_listen`.
        context: A TOML file with `server`, `ca`, `token_file` and `certificate`. It supplies the settings that are not
            passed as arguments.

    Returns:
        A client that is not open yet.

    Raises:
        InvalidArgument: An argument is invalid. The client's first request also raises this error if the servers at
            these addresses are not brokers.
    """
    needs_context = context is not None or tls is not False or servers == FROM_ENVIRONMENT
    found = client_context(context) if needs_context else ClientContext()
    own = credentials(tls, ca, token, certificate, found)
    if servers == FROM_ENVIRONMENT:
        servers = found.server or DEFAULT_SERVER
    return Client(servers, timeout=timeout, rpc=lambda: RoutedRpc(own))


def parse_servers(servers: str) -> tuple[str, ...]:
    """Parses "host[:port][,host[:port]]" into addresses. Raises InvalidArgument if the text is invalid."""
    if not isinstance(servers, str):
        raise InvalidArgument(f"servers must be a str such as 'localhost:7650' (type=`{type(servers).__name__}`)")
    addresses = tuple(dict.fromkeys(_with_port(part.strip()) for part in servers.split(",")))
    for address in addresses:
        try:
            split_address(address, port_min=1)
        except ValueError as error:
            raise InvalidArgument(f"a server {error} (server=`{address}`)") from None
    if len(addresses) > SERVERS_MAX:
        raise InvalidArgument(f"at most {SERVERS_MAX} servers can be given (servers=`{len(addresses)}`)")
    return addresses


def _with_port(address: str) -> str:
    """Appends the default port to a host that has no port. A bare number is not treated as a host."""
    is_host = re.fullmatch(r"(?!\d+$)[\w.-]+|\[[^\[\]]+\]", address)
    return f"{address}:{BROKER_PORT}" if is_host else address
