"""A producer that opens on its first use, and again whenever it has become unusable."""

import asyncio
import logging
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from datetime import datetime
from functools import partial
from typing import Any, TypedDict, Unpack

from magnetar.client import sync
from magnetar.client._core.names import full_topic
from magnetar.client._core.text_forms import Duration
from magnetar.client._producer.validation import IdempotencyKey, Key
from magnetar.client.app._connection import Connection, install_exit_hooks
from magnetar.client.errors import MagnetarError, TopicNotFound
from magnetar.client.message_id import MessageId
from magnetar.client.producer import Producer
from magnetar.client.schema import ValueT_contra
from magnetar.client.sync._producer import Sender

log = logging.getLogger("magnetar.client")


class _SendOptions(TypedDict, total=False):
    key: Key | None
    properties: Mapping[str, str] | None
    event_time: datetime | None
    idempotency_key: IdempotencyKey | None
    deliver_at: datetime | str | None
    deliver_after: Duration | None


class SharedProducer(Sender[ValueT_contra]):
    """Sends messages to one topic, from any thread. Declare it with `SharedClient.producer`.

    The methods take the same arguments as those of `magnetar.client.Producer`. During an outage, a call waits for the
    cluster up to the client's timeout and then raises ClusterUnavailable. A later call tries again.

    Attributes:
        topic: The full topic name, `tenant/namespace/topic`.
    """

    def __init__(self, connection: Connection, topic: str, options: Mapping[str, Any]) -> None:
        self.topic = full_topic(topic)
        self._connection = connection
        self._options = options
        self._failure: MagnetarError | None = None
        """The latest failure of a `send_nowait` message since the last `flush`."""
        self._stale: weakref.ref[object] | None = None
        """The attempt whose producer has found that the topic is deleted."""
        self._latest: weakref.ref[sync.Producer[Any]] | None = None
        """The producer that was opened last, unless it is stale. It spares `send_nowait` the checks of `_opened`."""
        install_exit_hooks()

    def send(self, payload: ValueT_contra | Mapping[str, Any], **options: Unpack[_SendOptions]) -> MessageId:
        """Sends one message and waits until it is durable. See `magnetar.client.Producer.send`."""
        with self._opened() as producer:
            return producer.send(payload, **options)

    async def asend(self, payload: ValueT_contra | Mapping[str, Any], **options: Unpack[_SendOptions]) -> MessageId:
        """Like `send`, for an `async def` in any event loop. Cancelling the call does not withdraw the message."""
        send = partial(self.send, payload, **options)
        return await asyncio.get_running_loop().run_in_executor(self._connection.send_threads, copy_context().run, send)

    def send_many(
        self,
        payloads: Iterable[ValueT_contra | Mapping[str, Any]],
        keys: Iterable[Key | None] | None = None,
        **options: Any,
    ) -> Sequence[MessageId]:
        """Sends many messages and waits until all are durable. See `magnetar.client.Producer.send_many`."""
        with self._opened() as producer:
            return producer.send_many(payloads, keys, **options)

    def send_nowait(
        self, payload: ValueT_contra | Mapping[str, Any], **options: Unpack[_SendOptions]
    ) -> Future[MessageId]:
        """Sends one message without waiting for its confirmation. See `magnetar.client.Producer.send_nowait`.

        The first call waits until the producer is open. A failure is logged, and the future and `flush` raise it.
        Other calls do not raise it, because they may belong to unrelated requests.
        """
        producers = self._connection.begin_call().producers
        try:
            latest = self._latest() if self._latest is not None and self in producers else None
            if latest is not None and _is_usable(latest) and not self._connection.is_exiting:
                return latest.send_nowait(payload, **options)
        finally:
            self._connection.end_call()
        with self._opened() as producer:
            sent = producer.send_nowait(payload, **options)
        if self._connection.is_exiting:  # A later `atexit` function is sending, such as that of `logging`.
            self._connection.flush_and_log()
        return sent

    def delete(self, key: Key, **options: Any) -> MessageId:
        """Sends a tombstone and waits until it is durable. See `magnetar.client.Producer.delete`."""
        with self._opened() as producer:
            return producer.delete(key, **options)

    def cancel(self, id: MessageId | str) -> bool:
        """Cancels a scheduled message. See `magnetar.client.Producer.cancel`."""
        with self._opened() as producer:
            return producer.cancel(id)

    def flush(self) -> None:
        """Waits until all messages sent before this call are confirmed.

        Raises:
            MagnetarError: A message from `send_nowait` has failed since the last `flush`.
        """
        if self._connection.is_open:
            with self._connection.using() as (_, producers):
                if (producer := _producer_of(producers.get(self))) is not None and _is_usable(producer):
                    producer.flush()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure.again()

    def _async_producer(self) -> Producer[ValueT_contra]:
        with self._opened() as producer:
            return producer._inner

    def _note_failure(self, error: MagnetarError) -> None:
        if self._failure is None or self._failure.args != error.args:  # An outage fails many batches.
            log.error("messages from send_nowait() have failed: %s", error)
        self._failure = error.again()

    @contextmanager
    def _opened(self) -> Iterator[sync.Producer[Any]]:
        """Yields the open producer. Simultaneous calls share one attempt to open it, so each waits for one timeout."""
        with self._connection.using() as (client, producers):
            portal = client._portal()
            with self._connection.lock:
                attempt = producers.get(self)
                former = _producer_of(attempt)
                if attempt is None or (
                    attempt.done() and (former is None or not _is_usable(former) or self._is_stale(attempt))
                ):
                    self._latest = None
                    attempt = producers[self] = portal._start(self._open(client, former))
            if not attempt.done():
                portal._check_thread()
            try:
                producer = portal._result(attempt)
            except MagnetarError as error:
                raise error.again() from None
            try:
                yield producer
            except TopicNotFound:
                # A new producer creates the topic again if it may, and registers its schema.
                self._stale, self._latest = weakref.ref(attempt), None
                raise

    def _is_stale(self, attempt: object) -> bool:
        return self._stale is not None and self._stale() is attempt

    async def _open(self, client: sync.Client, former: sync.Producer[Any] | None) -> sync.Producer[Any]:
        if former is not None:
            with suppress(MagnetarError):  # Its failures have reached their senders.
                await former._inner.close()
        producer: sync.Producer[Any] = client.producer(self.topic, **self._options)
        producer._outcomes.on_failure = self._note_failure
        await producer._inner.__aenter__()
        self._latest = weakref.ref(producer)
        return producer


def _producer_of(attempt: Future[sync.Producer[Any]] | None) -> sync.Producer[Any] | None:
    """Returns the producer if the attempt to open it has succeeded."""
    if attempt is None or not attempt.done() or attempt.cancelled() or attempt.exception() is not None:
        return None
    return attempt.result()


def _is_usable(producer: sync.Producer[Any]) -> bool:
    return producer._inner._lifetime.over is None
