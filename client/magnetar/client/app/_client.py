"""`shared` and the client that it returns."""

import asyncio
import inspect
import signal
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from magnetar.client import sync
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.worker_group import WorkerGroup
from magnetar.client._consumer.worker_task import Around
from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._producer.batching import Batching
from magnetar.client._producer.validation import Key
from magnetar.client._transport.contexts import PathLike
from magnetar.client._transport.credentials import TokenLike
from magnetar.client.app._connection import Connection
from magnetar.client.app._consumer import SharedQueueConsumer
from magnetar.client.app._producer import SharedProducer
from magnetar.client.app._reader import SharedReader
from magnetar.client.client import FROM_ENVIRONMENT
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import Message
from magnetar.client.positions import EARLIEST, UNFINISHED, Start
from magnetar.client.producer import PENDING_BYTES_DEFAULT, Compression, KeyHash
from magnetar.client.schema import ReplyT, SchemaLike, SchemaOf, SentT, ValueT


class SharedClient:
    """A blocking client that lives as long as its process. Get it with `shared`.

    It connects on first use, and again after a fork or `close`. When the process exits, it flushes its producers.

    It also flushes and disconnects before a fork. A child cannot connect if it was forked during `run`, inside
    `connection()`, while a reader was open, or during a call that did not end within 5 s.
    """

    def __init__(self, connect: Callable[[], sync.Client]) -> None:
        self._connection = Connection(connect)
        self._producers: dict[str, list[SharedProducer[Any]]] = {}
        _instances.add(self)

    def producer(
        self,
        topic: str,
        *,
        schema: SchemaOf[SentT] | None = None,
        batching: Batching = Batching(),
        compression: Compression = "none",
        max_pending_bytes: int = PENDING_BYTES_DEFAULT,
        create: bool = True,
        timeout: float | None = None,
        key_hash: KeyHash | None = None,
    ) -> SharedProducer[SentT]:
        """Declares a producer. Equal arguments return the same object. See `magnetar.client.Client.producer`.

        A shared producer has neither a name nor exclusive access, because the processes would fence each other.
        """
        options = {
            "schema": schema,
            "batching": batching,
            "compression": compression,
            "max_pending_bytes": max_pending_bytes,
            "create": create,
            "timeout": timeout,
            "key_hash": key_hash,
        }
        with self._connection.lock:
            known = self._producers.setdefault(full_topic(topic), [])
            producer = next((one for one in known if one._options == options), None)
            if producer is None:
                known.append(producer := SharedProducer(self._connection, topic, options))
        return producer

    def queue_consumer(
        self,
        topic: str | Sequence[str],
        *,
        subscription: str,
        schema: SchemaOf[ValueT] | None = None,
        start: Start = UNFINISHED,
        **options: Any,
    ) -> SharedQueueConsumer[ValueT]:
        """Declares a queue consumer for `run`. See `magnetar.client.Client.queue_consumer` for the options."""
        inspect.signature(sync.Client.queue_consumer).bind(self, topic, subscription=subscription, **options)
        options |= {"schema": schema, "start": start}
        return SharedQueueConsumer(self._connection, topic, checked_name("subscription", subscription), options)

    def reader(
        self,
        topic: str,
        *,
        key: Key | None = None,
        start: Start = EARLIEST,
        schema: SchemaOf[ValueT] | None = None,
        **options: Any,
    ) -> SharedReader[ValueT]:
        """Creates a reader for `async with` in any event loop. See `magnetar.client.Client.reader` for the options.

        async with shared().reader("progress", key=job_id) as reader:
            async for message in reader:
                yield f"id: {message.id}\\ndata: {message.payload.decode()}\\n\\n"
        """
        inspect.signature(sync.Client.reader).bind(self, topic, **options)
        options |= {"key": key, "start": start, "schema": schema}
        return SharedReader(self._connection, topic, lambda client: client.reader(topic, **options))

    def run(
        self,
        handlers: Mapping[SharedQueueConsumer[Any], Callable[[Message[Any]], object]],
        *,
        concurrency: int | Mapping[SharedQueueConsumer[Any], int] = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
        around: Around | None = None,
        health_port: int | None = None,
        health_host: str = "127.0.0.1",
    ) -> None:
        """Runs a worker for each consumer, until a stop signal arrives, a consumer is stopped or a worker fails.

        The call waits for a cluster that is unavailable. Each worker behaves as in `magnetar.client.QueueConsumer.run`.

        `/readyz` fails while a consumer reaches none of its shards, and during a shutdown. `/livez` fails only if all
        threads of a worker hang. For an `async def` handler, the context manager of `around` may be asynchronous.

        Args:
            handlers: The handler of each consumer.
            concurrency: The number of messages that each worker handles at the same time, or a dict with that number
                for some of the consumers.
            grace: Seconds that handlers have to finish after the stop.
            stop_on: The stop signals.
            around: A function that takes a message and returns a context manager. The handler runs inside it, in the
                same thread or task. A coroutine that a plain `def` returns runs inside a second one.
            health_port: If set, `/livez` and `/readyz` are served over HTTP on this port.
            health_host: The address on which the health port listens.

        Raises:
            InvalidArgument: An argument is invalid, or the health port cannot be opened.
            MagnetarError: A consumer has become unusable. The other workers have finished their messages.
        """
        group = WorkerGroup(SharedQueueConsumer, handlers, concurrency, grace, around)
        if any(consumer._connection is not self._connection for consumer in handlers):
            raise InvalidArgument("a consumer belongs to another client: pass the same arguments to shared()")
        with self.connection() as client, ExitStack() as stack:
            portal = client._portal()
            for consumer in handlers:
                stack.enter_context(consumer._reserved(partial(group.on_stop, portal.post)))
            stack.enter_context(calling_on(stop_on, partial(group.on_signal, portal.post)))
            portal.run(group.run(lambda consumer: consumer._opened(client), health_host, health_port))

    def request(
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
        """Sends a job, and blocks until a handler replies. See `magnetar.client.Client.request`."""
        with self._connection.using() as (client, _):
            return client.request(
                topic,
                payload,
                timeout=timeout,
                key=key,
                properties=properties,
                schema=schema,
                reply_schema=reply_schema,
            )

    async def arequest(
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
        """Like `request`, for an `async def` in any event loop. A waiting call occupies no thread."""
        # A fork in this loop must not wait for the call, which could not end meanwhile.
        with self._connection.using(holds=True) as (client, _):
            (portal := client._portal()).check()
            request = client._inner.request(
                topic,
                payload,
                timeout=timeout,
                key=key,
                properties=properties,
                schema=schema,
                reply_schema=reply_schema,
            )
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(request, portal.inbox.loop))

    @contextmanager
    def connection(self) -> Iterator[sync.Client]:
        """Yields the underlying client, for administration and blocking readers. Do not close it or keep it."""
        with self._connection.using(holds=True) as opened:
            yield opened.client

    @contextmanager
    def transaction(self, *, timeout: float | None = None) -> Iterator[sync.Transaction]:
        """Yields a transaction, which accepts this client's producers. See `magnetar.client.Client.transaction`."""
        with self.connection() as client, client.transaction(timeout=timeout) as transaction:
            yield transaction

    def close(self) -> None:
        """Flushes the producers and disconnects. The next call connects again, and reads the environment again."""
        self._connection.close()


_clients: dict[tuple[object, ...], SharedClient] = {}
_instances: weakref.WeakSet[SharedClient] = weakref.WeakSet()


def declared_schemas() -> list[tuple[str, SchemaLike]]:
    """Returns the topic and schema of each shared producer of this process that has a schema."""
    producers = [one for client in list(_instances) for known in list(client._producers.values()) for one in known]
    return [(one.topic, schema) for one in producers if (schema := one._options["schema"]) is not None]


def shared(
    servers: str = FROM_ENVIRONMENT,
    *,
    timeout: float = 30.0,
    tls: bool | None = None,
    ca: PathLike | None = None,
    token: TokenLike | None = None,
    certificate: PathLike | None = None,
    context: PathLike | None = None,
) -> SharedClient:
    """Returns this process's client for these settings, without connecting. See `magnetar.client.connect` for them.

    Equal arguments return the same client. The environment and the files are read when the client connects.
    """
    key = servers, checked_timeout(timeout), tls, ca, token, certificate, context
    if (client := _clients.get(key)) is not None:
        return client
    connect = partial(
        sync.connect, servers, timeout=timeout, tls=tls, ca=ca, token=token, certificate=certificate, context=context
    )
    return _clients.setdefault(key, SharedClient(connect))
