"""`connect` and the client, which creates producers, consumers and readers."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from types import TracebackType
from typing import Self

from magnetar.client import consumer as consumers
from magnetar.client._admin.results import SubscriptionDescription
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client._core.lifetime import Lifetime, OnlyAsync, checked_timeout
from magnetar.client._fetcher.assignment_task import OnShards, is_awaited
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._producer.batching import Batching
from magnetar.client._schema.serializer import SchemaWriter
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.connection import ConsumeStream, ProduceStream, Streams
from magnetar.client._transport.contexts import SERVER_VARIABLE, ClientContext, PathLike, client_context
from magnetar.client._transport.credentials import TokenLike, credentials
from magnetar.client._transport.lookup import Layouts
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client._transport.rpc import BrokerRpc, GrpcRpc
from magnetar.client.admin import Admin
from magnetar.client.consumer import QueueConsumer, Reader, StreamConsumer
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError
from magnetar.client.positions import EARLIEST, LATEST, Edge, Start
from magnetar.client.producer import PENDING_BYTES_DEFAULT, Access, Compression, Producer
from magnetar.client.schema import SchemaLike
from magnetar.rpc.address import BROKER_PORT, split_address

SERVERS_MAX = 64

DEFAULT_SERVER = f"localhost:{BROKER_PORT}"
FROM_ENVIRONMENT = f"${SERVER_VARIABLE}"
"""What `connect` uses without an argument."""


class Client(OnlyAsync):
    """A connection to a cluster. Create it with `connect`, and use it with `async with`.

    Leaving the block closes its producers and consumers. A client works only in the event loop where it was entered,
    and not in a forked process. Elsewhere its calls raise ClientClosed.
    """

    def __init__(self, servers: str, *, timeout: float, rpc: Callable[[], BrokerRpc] = GrpcRpc) -> None:
        self._timeout_s = checked_timeout(timeout)
        self._servers = parse_servers(servers)
        self._rpc = rpc
        self._lifetime = Lifetime("client")
        self._parts: _Parts | None = None
        self.admin = Admin(lambda: self._entered().brokers, self._lifetime, self)

    async def __aenter__(self) -> Self:
        """Does not connect: the first call does. Raises ClientClosed in a process that was forked while a client was
        open."""
        rpc = self._rpc()
        self._lifetime.begin()
        self._parts = _Parts(rpc, self._servers, self._timeout_s)
        self._lifetime.opened()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except MagnetarError:
            if kind is None:
                raise  # Else the error of the block is raised.

    async def close(self) -> None:
        """Close producers, consumers and connections. Waits at most `timeout` until what was sent is confirmed.

        A second call waits for the first.
        """
        if not self._lifetime.close():
            if not is_awaited():
                await self._lifetime.closed()
            return
        children = [child for child in self._lifetime.children if child.closer is not None]
        results: list[BaseException | None] = []
        try:
            for calls_user in (True, False):  # What the user's functions need is still open.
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
        schema: SchemaLike | None = None,
        timeout: float | None = None,
    ) -> Producer:
        """A producer for a topic. Use it with `async with`. A topic that does not exist is created with one shard.

        name               with `sequence=`, messages are stored once, also across restarts. The newest producer of a
                           name ends older ones
        batching           when a batch is full
        compression        none, lz4 or zstd
        max_pending_bytes  of unconfirmed messages; at this limit `send` waits, and `send_nowait` raises QueueFull
        create             False: entering it raises TopicNotFound if the topic does not exist
        schema             a Pydantic model, Schema.avro(text) or Schema.json(text): `send` takes its objects, or dicts.
                           Entering the producer registers it, or raises SchemaMismatch
        timeout            seconds without progress until calls fail; None: the client's

        Raises InvalidArgument.
        """
        parts = self._entered()
        lifetime = Lifetime("producer", parent=self._lifetime)
        producer = Producer(
            parts.producing.within(timeout),
            lifetime,
            topic,
            name=name,
            batching=batching,
            compression=compression,
            max_pending_bytes=max_pending_bytes,
            access=access,
            create=create,
            schema=None if schema is None else SchemaWriter(schema, self.admin.schemas),
        )
        lifetime.closer = producer.close
        return producer

    def stream_consumer(
        self,
        topic: str | Sequence[str],
        *,
        subscription: str,
        by_priority: bool = False,
        start: Start = LATEST,
        create: bool = True,
        on_shards: OnShards | None = None,
        schema: SchemaLike | None = None,
        timeout: float | None = None,
    ) -> StreamConsumer:
        """A consumer of a stream subscription. Use it with `async with`.

        Messages come in the order of their shard, and an acknowledgement covers all before it. Several consumers share
        the shards: each shard has one of them at a time.

        topic        also several: a list, or a pattern such as "metrics-*", which brings in new topics by itself
        by_priority  what the first topic of a list has comes before the second; else topics take turns
        start        where a new subscription begins: EARLIEST, LATEST, a time with a timezone, a message, After(a
                     message), or the first offset in each shard as {3: 1200, 4: 0}
        create       False: entering it raises TopicNotFound if the topic does not exist. Else it is created, with one
                     shard
        on_shards    `async def on_shards(gained, released)`, with lists of shard ids. It is awaited while the consumer
                     is asked for messages: before the first message of a gained shard, and before another consumer gets
                     a released one. A shard in both lists was with another consumer meanwhile. Closing releases all
        schema       a Pydantic model, Schema.avro(text) or Schema.json(text): messages have a `value`
        timeout      seconds without an answer until calls fail; None: the client's

        Raises InvalidArgument.
        """
        parts = self._entered()
        lifetime = Lifetime("stream consumer", parent=self._lifetime)
        consumer = consumers.stream_consumer(
            parts.consuming.within(timeout),
            lifetime,
            topic,
            subscription=subscription,
            by_priority=by_priority,
            start=start,
            create=create,
            on_shards=on_shards,
        )
        lifetime.calls_user = on_shards is not None
        if schema is not None:
            consumer._decode_with(schema, self.admin.schemas)
        lifetime.closer = consumer.close
        return consumer

    def queue_consumer(
        self,
        topic: str | Sequence[str],
        *,
        subscription: str,
        by_priority: bool = False,
        key_ordered: bool = False,
        redelivery: Backoff = Backoff(),
        dead_letter: DeadLetter | None = None,
        ack_timeout: float | timedelta | None = None,
        prefetch: int | None = None,
        start: Start = LATEST,
        create: bool = True,
        schema: SchemaLike | None = None,
        timeout: float | None = None,
    ) -> QueueConsumer:
        """A consumer of a queue subscription. Use it with `async with`.

        Each message goes to one consumer, which acknowledges it individually or gives it back.

        topic        as for `stream_consumer`
        by_priority  as for `stream_consumer`
        key_ordered  messages with the same key are delivered in order, to one consumer at a time
        redelivery   when a message that failed comes again: after 0.1 s, then twice as long each time, up to 60 s
        dead_letter  after how many deliveries a message that keeps failing goes to a topic of its own; None: never
        ack_timeout  seconds that the user has to acknowledge a message before it comes again; None: it comes again only
                     if its consumer is lost
        prefetch     about how many messages are buffered here, at least one for each shard; None: as many as are taken
                     in a second, at most 1,000
        start        as for `stream_consumer`
        create       as for `stream_consumer`
        schema       as for `stream_consumer`
        timeout      as for `stream_consumer`

        Raises InvalidArgument.
        """
        parts = self._entered()
        lifetime = Lifetime("queue consumer", parent=self._lifetime)
        consumer = consumers.queue_consumer(
            parts.consuming.within(timeout),
            lifetime,
            topic,
            subscription=subscription,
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
            consumer._decode_with(schema, self.admin.schemas)
        lifetime.closer = consumer.close
        return consumer

    def reader(
        self,
        topic: str,
        *,
        start: Start = EARLIEST,
        stop: Edge | None = None,
        by_time: bool = False,
        shards: Iterable[int] | None = None,
        prefetch: int | None = None,
        schema: SchemaLike | None = None,
        timeout: float | None = None,
    ) -> Reader:
        """A reader without a subscription: the broker keeps nothing about it. Use it with `async with`.

        start    as for `stream_consumer`; a message only if its shard has all keys
        stop     LATEST: iteration ends where the topic ended when the reader was opened
        by_time  messages of all shards come in the order of their publish times. A shard that may have more messages,
                 and sends none for a second, is not waited for
        shards   only these, and none that continue them; None: all. For a look at a few messages of a large topic
        prefetch  about how many messages are buffered here; None: up to 32 MiB
        schema   as for `stream_consumer`
        timeout  as for `stream_consumer`

        Entering it raises TopicNotFound if the topic does not exist.
        Raises InvalidArgument.
        """
        parts = self._entered()
        lifetime = Lifetime("reader", parent=self._lifetime)
        reader = consumers.reader(
            parts.consuming.within(timeout),
            lifetime,
            topic,
            start=start,
            stop=stop,
            by_time=by_time,
            shards=None if shards is None else frozenset(shards),
            prefetch=prefetch,
        )
        if schema is not None:
            reader._decode_with(schema, self.admin.schemas)
        lifetime.closer = reader.close
        return reader

    async def _describe_subscription(self, topic: str, subscription: str) -> SubscriptionDescription:
        return await self.admin.subscriptions.describe(topic, subscription)

    def _redriver(self, topic: str, name: str, subscription: str | None) -> Producer:
        """A producer of dead letters that are published again, for this subscription only; None: for all."""
        return Producer(
            self._entered().producing,
            Lifetime("producer", parent=self._lifetime),
            topic,
            name=name,
            batching=Batching(),
            compression="none",
            max_pending_bytes=PENDING_BYTES_DEFAULT,
            access="shared",
            create=False,
            only_subscription=subscription,
        )

    def _entered(self) -> _Parts:
        self._lifetime.check_open()
        if self._parts is None:
            raise ClientClosed("this client is not open: use `async with connect(...) as client`")
        return self._parts


async def _close(child: Lifetime) -> None:
    """Returns when it is closed, also if another call has begun that: it needs the connections."""
    if child.closer is not None:
        await child.closer()
        await child.closed()


class _Parts:
    """The parts of an open client."""

    def __init__(self, rpc: BrokerRpc, servers: tuple[str, ...], timeout_s: float) -> None:
        self.rpc = rpc
        self.brokers = Brokers(self.rpc, servers, timeout_s)
        self._layouts = layouts = Layouts(self.brokers)
        self._produce_streams = Streams(ProduceStream, self.rpc)
        self._consume_streams = Streams(ConsumeStream, self.rpc)
        self.producing = LinkContext(self.brokers, layouts, self._produce_streams, timeout_s)
        self.consuming = LinkContext(self.brokers, layouts, self._consume_streams, timeout_s)

    async def close(self) -> None:
        """Closes all of them, also if the caller is cancelled meanwhile."""
        async with AsyncExitStack() as last_first:
            last_first.push_async_callback(self.rpc.close)
            last_first.push_async_callback(self._consume_streams.stop)
            last_first.push_async_callback(self._produce_streams.stop)
            last_first.push_async_callback(self._layouts.stop)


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
    """A client for a cluster. Use it with `async with`.

    servers      "host:port" of one or more brokers, separated by commas; the client finds the others. Without a port it
                 is 7650. Without this argument it is that of the context, or localhost:7650
    timeout      seconds without progress until a call fails with ClusterUnavailable or RetriableError
    tls          True: TLS, for all connections. Any of the next three arguments switches it on, too. False: no TLS
    ca           file with the certificate of the cluster's CA; without it, the client trusts whom its system trusts
    token        who the client is: the token, the Path of its file, which is read again when a call begins, or a
                 function (`def` or `async def`), which is called again when its last token is refused
    certificate  folder with `tls.crt` and `tls.key`, for operators at the port for servers
    context      TOML file with `server`, `ca`, `token_file` and `certificate`, for what no argument names

    Without `context`, the variable MAGNETAR_CONTEXT names it. Without both, MAGNETAR_SERVER, MAGNETAR_CA,
    MAGNETAR_TOKEN_FILE and MAGNETAR_CERTIFICATE count.

    Raises InvalidArgument. The first call does so, too, if other servers than brokers answer at these addresses.
    """
    needs_context = context is not None or tls is not False or servers == FROM_ENVIRONMENT
    found = client_context(context) if needs_context else ClientContext()
    own = credentials(tls, ca, token, certificate, found)
    if servers == FROM_ENVIRONMENT:
        servers = found.server or DEFAULT_SERVER
    return Client(servers, timeout=timeout, rpc=lambda: GrpcRpc(own))


def parse_servers(servers: str) -> tuple[str, ...]:
    """The addresses in "host[:port][,host[:port]]". Raises InvalidArgument."""
    if not isinstance(servers, str):
        raise InvalidArgument(f"servers must be a str such as 'localhost:7650': type=`{type(servers).__name__}`")
    addresses = tuple(dict.fromkeys(_with_port(part.strip()) for part in servers.split(",")))
    for address in addresses:
        try:
            split_address(address, port_min=1)
        except ValueError as error:
            raise InvalidArgument(f"a server {error}: server=`{address}`") from None
    if len(addresses) > SERVERS_MAX:
        raise InvalidArgument(f"at most {SERVERS_MAX} servers can be given: servers=`{len(addresses)}`")
    return addresses


def _with_port(address: str) -> str:
    """A host without a port gets the usual one. A number alone is not a host."""
    is_host = re.fullmatch(r"(?!\d+$)[\w.-]+|\[[^\[\]]+\]", address)
    return f"{address}:{BROKER_PORT}" if is_host else address
