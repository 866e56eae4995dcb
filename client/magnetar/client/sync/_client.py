"""The blocking client, which creates all other blocking objects."""

import signal
from collections.abc import (
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import Future
from contextlib import nullcontext
from datetime import timedelta, tzinfo
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from magnetar.client import client as aio
from magnetar.client import table as aio_table
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.worker_group import WorkerGroup
from magnetar.client._consumer.worker_task import Around
from magnetar.client._core import forks
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client._core.portal import Portal
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.assignment_task import OnShards, in_waiting_thread
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._producer.batching import Batching
from magnetar.client._producer.validation import Key
from magnetar.client._transport.contexts import PathLike
from magnetar.client._transport.credentials import TokenLike
from magnetar.client.errors import (
    ClientClosed,
    InvalidArgument,
    MagnetarError,
)
from magnetar.client.message import Message
from magnetar.client.positions import (
    EARLIEST,
    UNFINISHED,
    Edge,
    Start,
)
from magnetar.client.producer import PENDING_BYTES_DEFAULT, Access, Compression, KeyHash
from magnetar.client.schema import ReplyT, SchemaOf, SentT, ValueT
from magnetar.client.sync._classes import exported
from magnetar.client.sync._consumer import QueueConsumer, Reader, StreamConsumer
from magnetar.client.sync._facade import OnlyBlocking, R
from magnetar.client.sync._periodic import Periodic
from magnetar.client.sync._producer import Producer
from magnetar.client.sync._table import TableView
from magnetar.client.sync._transaction import Transaction
from magnetar.wire.filters import Where

if TYPE_CHECKING:
    from magnetar.client.sync._admin import Admin


class Client(OnlyBlocking):
    """A connection to a cluster. Create it with `connect`, and use it with `with`. See `magnetar.client.Client`."""

    def __init__(self, inner: aio.Client) -> None:
        self._inner = inner
        self._open_portal: Portal | None = None

    @cached_property
    def admin(self) -> Admin:
        """The admin API."""
        from magnetar.client.sync._admin import Admin

        return exported(Admin)(self._portal, self._inner.admin)

    def __enter__(self) -> Self:
        """Opens the client. No connection is made until the first request."""
        if self._open_portal is not None:
            raise ClientClosed("a client can be entered only once: create another one")
        forks.check()
        portal = Portal()
        try:
            portal.run(self._inner.__aenter__())
        except BaseException:
            portal.stop()
            raise
        self._open_portal = portal
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._open_portal
        if portal is not None and not portal.inherited:
            try:
                self.close()
            except MagnetarError:
                if kind is None:
                    raise  # If the block raised an exception, that exception takes precedence.

    def close(self) -> None:
        """Closes all producers, consumers and connections. Waits up to `timeout` for sends to be confirmed."""
        portal = self._portal()
        if portal.stopped:
            return
        try:
            portal.run_with_calls(self._inner.close())
        finally:
            portal.stop()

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
        """Creates a producer to use in a `with` block. See `magnetar.client.Client.producer`."""
        inner = self._inner.producer(
            topic,
            name=name,
            batching=batching,
            compression=compression,
            max_pending_bytes=max_pending_bytes,
            access=access,
            create=create,
            schema=schema,
            timeout=timeout,
            key_hash=key_hash,
            sequence_gaps=sequence_gaps,
        )
        return exported(Producer)(self._portal, inner)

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
        """Creates a periodic message to use in a `with` block. See `magnetar.client.Client.periodic`."""
        inner = self._inner.periodic(
            topic,
            payload,
            name=name,
            cron=cron,
            timezone=timezone,
            properties=properties,
            schema=schema,
        )
        return exported(Periodic)(self._portal, inner)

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
        """Creates a stream consumer to use in a `with` block. See `magnetar.client.Client.stream_consumer`.

        `on_shards` is a plain `def` here, and is called in the thread that asks for messages.
        """
        inner = self._inner.stream_consumer(
            topic,
            subscription=subscription,
            where=where,
            by_priority=by_priority,
            start=start,
            create=create,
            release_timeout=release_timeout,
            on_shards=None if on_shards is None else in_waiting_thread(on_shards),
            schema=schema,
            timeout=timeout,
        )
        return exported(StreamConsumer)(self._portal, inner)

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
        """Creates a queue consumer to use in a `with` block. See `magnetar.client.Client.queue_consumer`."""
        inner = self._inner.queue_consumer(
            topic,
            subscription=subscription,
            where=where,
            by_priority=by_priority,
            key_ordered=key_ordered,
            redelivery=redelivery,
            dead_letter=dead_letter,
            ack_timeout=ack_timeout,
            prefetch=prefetch,
            start=start,
            create=create,
            schema=schema,
            timeout=timeout,
        )
        queue: QueueConsumer[ValueT] = exported(QueueConsumer)(self._portal, inner)
        queue._client = self._inner
        return queue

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
        """Creates a reader to use in a `with` block. See `magnetar.client.Client.reader`."""
        inner = self._inner.reader(
            topic,
            key=key,
            start=start,
            stop=stop,
            by_time=by_time,
            create=create,
            shards=shards,
            prefetch=prefetch,
            schema=schema,
            timeout=timeout,
        )
        return exported(Reader)(self._portal, inner)

    def table(
        self,
        topic: str,
        *,
        schema: SchemaOf[Any] | None = None,
        max_bytes: int = aio_table.TABLE_BYTES_DEFAULT,
        create: bool = False,
        timeout: float | None = None,
    ) -> TableView:
        """Creates a table view to use in a `with` block. See `magnetar.client.Client.table`."""
        inner = self._inner.table(topic, schema=schema, max_bytes=max_bytes, create=create, timeout=timeout)
        return exported(TableView)(self._portal, inner)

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
        return self._portal().run(
            self._inner.request(
                topic,
                payload,
                timeout=timeout,
                key=key,
                properties=properties,
                schema=schema,
                reply_schema=reply_schema,
            )
        )

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """Creates a transaction to use in a `with` block. See `magnetar.client.Client.transaction`."""
        return exported(Transaction)(self._portal, self._inner.transaction(timeout=timeout))

    def run(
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
        portal = self._portal()
        for consumer in handlers:
            if consumer._portal() is not portal:
                raise InvalidArgument("a consumer belongs to another client: call run() on its own client")
            consumer._core.lifetime.check_open()
            consumer._before_worker()
        with calling_on(stop_on, lambda: group.on_signal(portal.post)):
            portal.run(group.run(lambda consumer: nullcontext(consumer._core), health_host, health_port))

    def _portal(self) -> Portal:
        if self._open_portal is None:
            raise ClientClosed("this client is not open: use `with connect(...) as client`")
        return self._open_portal

    def _in_loop(self, work: Callable[[aio.Client], Coroutine[Any, Any, R]]) -> Future[R]:
        """Starts a coroutine that uses the asyncio client, without waiting for it. Raises ClientClosed."""
        return self._portal()._start(work(self._inner))


def connect(
    servers: str = aio.FROM_ENVIRONMENT,
    *,
    timeout: float = 30.0,
    tls: bool | None = None,
    ca: PathLike | None = None,
    token: TokenLike | None = None,
    certificate: PathLike | None = None,
    context: PathLike | None = None,
) -> Client:
    """Creates a client to use in a `with` block. See `magnetar.client.connect` for the arguments."""
    return exported(Client)(
        aio.connect(servers, timeout=timeout, tls=tls, ca=ca, token=token, certificate=certificate, context=context)
    )
