"""The blocking client library. It has the same names and arguments as `magnetar.client`, and uses `with` and `for`.

    with connect("localhost:7650") as client:
        with client.producer("clicks") as producer:
            message_id = producer.send(b"payload", key="user-1")

        with client.stream_consumer("clicks", subscription="audit", start=EARLIEST) as consumer:
            for message in consumer:
                consumer.ack(message)

The coroutines of `magnetar.client` are blocking calls here, and receipts and acknowledgements are
`concurrent.futures.Future` objects. Each client has one background thread. Objects can be used from several threads.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections import deque
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    ValuesView,
)
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta, tzinfo
from functools import partial, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, NoReturn, ParamSpec, Self, TypeVar

from magnetar.client import admin as aio_admin
from magnetar.client import client as aio
from magnetar.client import consumer as aio_consumer
from magnetar.client import producer as aio_producer
from magnetar.client import table as aio_table
from magnetar.client import transaction as aio_transaction
from magnetar.client._admin import access as aio_access
from magnetar.client._admin import geo as aio_geo
from magnetar.client._admin import limits as aio_limits
from magnetar.client._admin import periodic as aio_periodic
from magnetar.client._admin import rebalance
from magnetar.client._admin import tier as aio_tier
from magnetar.client._admin import transactions as aio_transactions
from magnetar.client._admin.definitions import api as aio_definitions
from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.worker_group import WorkerGroup
from magnetar.client._consumer.worker_task import Around, WorkerTask
from magnetar.client._core import forks
from magnetar.client._core.dead_letters import DeadLetter
from magnetar.client._core.portal import Portal, Watched
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.assignment_task import OnShards, in_waiting_thread
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._producer.batching import Batching
from magnetar.client._producer.receipts import Acknowledgement, Receipt
from magnetar.client._producer.validation import IdempotencyKey, Key
from magnetar.client._schema import registry
from magnetar.client._transport.contexts import PathLike
from magnetar.client._transport.credentials import TokenLike
from magnetar.client.errors import (
    AlreadyExists,
    ArchiveDamaged,
    ClientClosed,
    ClusterUnavailable,
    ConsumerBusy,
    ConsumerStopped,
    EndOfTopic,
    IdempotencyKeyReused,
    InvalidArgument,
    LedgerNotFound,
    MagnetarError,
    MessageTooLarge,
    NotAuthenticated,
    NotAuthorized,
    NotPrimary,
    OperationRefused,
    OrderRefused,
    PartlyStored,
    ProducerFenced,
    QueueFull,
    QuotaExceeded,
    RetriableError,
    SchemaMismatch,
    SubscriptionNotFound,
    TopicNotFound,
    TransactionAborted,
    TransactionConflict,
    TransactionUnknown,
)
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.positions import (
    EARLIEST,
    LATEST,
    After,
    Edge,
    Position,
    ShardPosition,
    Start,
)
from magnetar.client.producer import PENDING_BYTES_DEFAULT, Access, Compression, KeyHash
from magnetar.client.schema import Schema, SchemaOf, SentT, ValueT, ValueT_co, ValueT_contra
from magnetar.wire.filters import Where

__all__ = [
    "EARLIEST",
    "LATEST",
    "AccessControl",
    "AccessTokens",
    "Admin",
    "After",
    "AlreadyExists",
    "ArchiveDamaged",
    "Backoff",
    "Batching",
    "BookieServers",
    "BrokerServers",
    "Client",
    "ClientClosed",
    "Cluster",
    "ClusterUnavailable",
    "ConsumerBusy",
    "ConsumerStopped",
    "DeadLetter",
    "Definitions",
    "EndOfTopic",
    "Geo",
    "IdempotencyKeyReused",
    "InvalidArgument",
    "LedgerNotFound",
    "Ledgers",
    "Limits",
    "MagnetarError",
    "Message",
    "MessageBatch",
    "MessageId",
    "MessageTooLarge",
    "Namespaces",
    "NotAuthenticated",
    "NotAuthorized",
    "NotPrimary",
    "OperationRefused",
    "OrderRefused",
    "PartlyStored",
    "Periodic",
    "Producer",
    "ProducerFenced",
    "QueueConsumer",
    "QueueFull",
    "QuotaExceeded",
    "Reader",
    "Rebalance",
    "RetriableError",
    "Schema",
    "SchemaMismatch",
    "Schemas",
    "StreamConsumer",
    "SubscriptionNotFound",
    "Subscriptions",
    "TableView",
    "Tier",
    "TopicNotFound",
    "Topics",
    "Transaction",
    "TransactionAborted",
    "TransactionConflict",
    "TransactionUnknown",
    "Transactions",
    "connect",
]

InnerT = TypeVar("InnerT")
P = ParamSpec("P")
R = TypeVar("R")


class _OnlyBlocking:
    """Raises a helpful error if a blocking object is used with `async with` or `async for`."""

    async def __aenter__(self) -> NoReturn:
        raise InvalidArgument("write `with` instead of `async with`, or connect with magnetar.client for asyncio")

    async def __aexit__(self, *_: object) -> None:
        """Exists only because Python does not call `__aenter__` unless this method is defined."""

    def __aiter__(self) -> NoReturn:
        raise InvalidArgument("write `for` instead of `async for`, or connect with magnetar.client for asyncio")


class _Facade(Generic[InnerT]):
    """A blocking wrapper around an object that lives in the client's background event loop."""

    def __init__(self, portal: Callable[[], Portal], inner: InnerT) -> None:
        self._portal = portal
        self._inner = inner

    def _raise_unseen(self) -> None:
        """Raises the unreported failure of an earlier call, if any."""


def _blocking(
    method: Callable[Concatenate[InnerT, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[_Facade[InnerT], P], R]:
    """Wraps an async method in a blocking method with the same name and arguments."""

    @wraps(method)
    def call(self: _Facade[InnerT], /, *args: P.args, **kwargs: P.kwargs) -> R:
        self._raise_unseen()
        # The method is looked up on the object, because the object's class may override it.
        own: Callable[P, Coroutine[Any, Any, R]] = getattr(self._inner, method.__name__)
        return self._portal().run(own(*args, **kwargs))

    return call


class Topics(_Facade[aio_admin.Topics]):
    __doc__ = aio_admin.Topics.__doc__

    create = _blocking(aio_admin.Topics.create)
    add_partitions = _blocking(aio_admin.Topics.add_partitions)
    share = _blocking(aio_admin.Topics.share)
    list = _blocking(aio_admin.Topics.list)
    describe = _blocking(aio_admin.Topics.describe)
    delete = _blocking(aio_admin.Topics.delete)
    split = _blocking(aio_admin.Topics.split)
    merge = _blocking(aio_admin.Topics.merge)
    policy = _blocking(aio_admin.Topics.policy)
    redrive = _blocking(aio_admin.Topics.redrive)
    compact = _blocking(aio_admin.Topics.compact)
    restore = _blocking(aio_admin.Topics.restore)
    undo_time = _blocking(aio_admin.Topics.undo_time)
    erase = _blocking(aio_admin.Topics.erase)
    erasure = _blocking(aio_admin.Topics.erasure)


class Namespaces(_Facade[aio_admin.Namespaces]):
    __doc__ = aio_admin.Namespaces.__doc__

    policy = _blocking(aio_admin.Namespaces.policy)


class Tier(_Facade[aio_tier.Tier]):
    __doc__ = aio_tier.Tier.__doc__

    set = _blocking(aio_tier.Tier.set)
    status = _blocking(aio_tier.Tier.status)
    pause = _blocking(aio_tier.Tier.pause)
    resume = _blocking(aio_tier.Tier.resume)
    offload = _blocking(aio_tier.Tier.offload)
    verify = _blocking(aio_tier.Tier.verify)
    restore = _blocking(aio_tier.Tier.restore)


class Geo(_Facade[aio_geo.Geo]):
    __doc__ = aio_geo.Geo.__doc__

    add_peer = _blocking(aio_geo.Geo.add_peer)
    remove_peer = _blocking(aio_geo.Geo.remove_peer)
    peers = _blocking(aio_geo.Geo.peers)
    list = _blocking(aio_geo.Geo.list)
    enable = _blocking(aio_geo.Geo.enable)
    disable = _blocking(aio_geo.Geo.disable)
    status = _blocking(aio_geo.Geo.status)
    wait = _blocking(aio_geo.Geo.wait)
    verify = _blocking(aio_geo.Geo.verify)
    pause = _blocking(aio_geo.Geo.pause)
    resume = _blocking(aio_geo.Geo.resume)
    throttle = _blocking(aio_geo.Geo.throttle)
    switch = _blocking(aio_geo.Geo.switch)
    failover = _blocking(aio_geo.Geo.failover)
    reseed = _blocking(aio_geo.Geo.reseed)


class Limits(_Facade[aio_limits.Limits]):
    __doc__ = aio_limits.Limits.__doc__

    namespace = _blocking(aio_limits.Limits.namespace)
    principal = _blocking(aio_limits.Limits.principal)
    list = _blocking(aio_limits.Limits.list)


class Transactions(_Facade[aio_transactions.Transactions]):
    __doc__ = aio_transactions.Transactions.__doc__

    list = _blocking(aio_transactions.Transactions.list)
    describe = _blocking(aio_transactions.Transactions.describe)
    abort = _blocking(aio_transactions.Transactions.abort)


class Subscriptions(_Facade[aio_admin.Subscriptions]):
    __doc__ = aio_admin.Subscriptions.__doc__

    create = _blocking(aio_admin.Subscriptions.create)
    list = _blocking(aio_admin.Subscriptions.list)
    search = _blocking(aio_admin.Subscriptions.search)
    describe = _blocking(aio_admin.Subscriptions.describe)
    explain = _blocking(aio_admin.Subscriptions.explain)
    peek = _blocking(aio_admin.Subscriptions.peek)
    locate = _blocking(aio_admin.Subscriptions.locate)
    skip = _blocking(aio_admin.Subscriptions.skip)
    seek = _blocking(aio_admin.Subscriptions.seek)
    reset_offsets = _blocking(aio_admin.Subscriptions.reset_offsets)
    set_filter = _blocking(aio_admin.Subscriptions.set_filter)
    delete = _blocking(aio_admin.Subscriptions.delete)


class AccessTokens(_Facade[aio_access.AccessTokens]):
    __doc__ = aio_access.AccessTokens.__doc__

    create = _blocking(aio_access.AccessTokens.create)
    list = _blocking(aio_access.AccessTokens.list)
    revoke = _blocking(aio_access.AccessTokens.revoke)


class AccessControl(_Facade[aio_access.AccessControl]):
    __doc__ = aio_access.AccessControl.__doc__

    grant = _blocking(aio_access.AccessControl.grant)
    revoke = _blocking(aio_access.AccessControl.revoke)
    list = _blocking(aio_access.AccessControl.list)
    check = _blocking(aio_access.AccessControl.check)
    whoami = _blocking(aio_access.AccessControl.whoami)
    mode = _blocking(aio_access.AccessControl.mode)

    def __init__(self, portal: Callable[[], Portal], inner: aio_access.AccessControl) -> None:
        super().__init__(portal, inner)
        self.tokens = AccessTokens(portal, inner.tokens)


class Schemas(_Facade[registry.Schemas]):
    __doc__ = registry.Schemas.__doc__

    register = _blocking(registry.Schemas.register)
    check = _blocking(registry.Schemas.check)
    list = _blocking(registry.Schemas.list)
    describe = _blocking(registry.Schemas.describe)
    delete = _blocking(registry.Schemas.delete)
    compatibility = _blocking(registry.Schemas.compatibility)


class Ledgers(_Facade[aio_admin.Ledgers]):
    __doc__ = aio_admin.Ledgers.__doc__

    list = _blocking(aio_admin.Ledgers.list)
    describe = _blocking(aio_admin.Ledgers.describe)
    verify = _blocking(aio_admin.Ledgers.verify)
    recover = _blocking(aio_admin.Ledgers.recover)


class BrokerServers(_Facade[aio_admin.BrokerServers]):
    __doc__ = aio_admin.BrokerServers.__doc__

    list = _blocking(aio_admin.BrokerServers.list)
    describe = _blocking(aio_admin.BrokerServers.describe)
    drain = _blocking(aio_admin.BrokerServers.drain)
    undrain = _blocking(aio_admin.BrokerServers.undrain)
    crashed = _blocking(aio_admin.BrokerServers.crashed)
    forget = _blocking(aio_admin.BrokerServers.forget)


class BookieServers(_Facade[aio_admin.BookieServers]):
    __doc__ = aio_admin.BookieServers.__doc__

    list = _blocking(aio_admin.BookieServers.list)
    drain = _blocking(aio_admin.BookieServers.drain)
    undrain = _blocking(aio_admin.BookieServers.undrain)
    decommission = _blocking(aio_admin.BookieServers.decommission)
    maintenance = _blocking(aio_admin.BookieServers.maintenance)
    last_copies = _blocking(aio_admin.BookieServers.last_copies)
    forget_disk = _blocking(aio_admin.BookieServers.forget_disk)


class Cluster(_Facade[aio_admin.Cluster]):
    __doc__ = aio_admin.Cluster.__doc__

    health = _blocking(aio_admin.Cluster.health)
    traffic = _blocking(aio_admin.Cluster.traffic)
    usage = _blocking(aio_admin.Cluster.usage)
    repair = _blocking(aio_admin.Cluster.repair)
    check_ports = _blocking(aio_admin.Cluster.check_ports)
    undo_window = _blocking(aio_admin.Cluster.undo_window)
    check_rollout = _blocking(aio_admin.Cluster.check_rollout)
    level = _blocking(aio_admin.Cluster.level)
    raise_level = _blocking(aio_admin.Cluster.raise_level)
    policy = _blocking(aio_admin.Cluster.policy)


class Rebalance(_Facade[rebalance.Rebalance]):
    __doc__ = rebalance.Rebalance.__doc__

    plan = _blocking(rebalance.Rebalance.plan)
    auto = _blocking(rebalance.Rebalance.auto)
    apply = _blocking(rebalance.Rebalance.apply)
    list = _blocking(rebalance.Rebalance.list)
    status = _blocking(rebalance.Rebalance.status)
    moves = _blocking(rebalance.Rebalance.moves)
    throttle = _blocking(rebalance.Rebalance.throttle)
    pause = _blocking(rebalance.Rebalance.pause)
    resume = _blocking(rebalance.Rebalance.resume)
    cancel = _blocking(rebalance.Rebalance.cancel)
    rollback = _blocking(rebalance.Rebalance.rollback)
    verify = _blocking(rebalance.Rebalance.verify)


class Definitions(_Facade[aio_definitions.Definitions]):
    __doc__ = aio_definitions.Definitions.__doc__

    plan = _blocking(aio_definitions.Definitions.plan)
    apply = _blocking(aio_definitions.Definitions.apply)
    export = _blocking(aio_definitions.Definitions.export)


class Admin:
    __doc__ = aio_admin.Admin.__doc__

    def __init__(self, portal: Callable[[], Portal], inner: aio_admin.Admin) -> None:
        self.topics = Topics(portal, inner.topics)
        self.namespaces = Namespaces(portal, inner.namespaces)
        self.limits = Limits(portal, inner.limits)
        self.transactions = Transactions(portal, inner.transactions)
        self.tier = Tier(portal, inner.tier)
        self.geo = Geo(portal, inner.geo)
        self.subscriptions = Subscriptions(portal, inner.subscriptions)
        self.access = AccessControl(portal, inner.access)
        self.schemas = Schemas(portal, inner.schemas)
        self.ledgers = Ledgers(portal, inner.ledgers)
        self.brokers = BrokerServers(portal, inner.brokers)
        self.bookies = BookieServers(portal, inner.bookies)
        self.cluster = Cluster(portal, inner.cluster)
        self.rebalance = Rebalance(portal, inner.rebalance)
        self.definitions = Definitions(portal, inner.definitions)


ScopedT = TypeVar(
    "ScopedT", bound=aio_producer.Producer | aio_periodic.Periodic | aio_consumer.Receiver | aio_table.TableView[Any]
)


class _Scoped(_Facade[ScopedT], _OnlyBlocking):
    """A facade that is a context manager, and that raises the failures of futures that the application ignored."""

    def __init__(self, portal: Callable[[], Portal], inner: ScopedT) -> None:
        super().__init__(portal, inner)
        self._failed = deque[Watched[Any]]()
        """Futures that the application had not checked when they failed."""

    def __enter__(self) -> Self:
        self._run(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._portal()
        if not portal.inherited:
            if not portal.stopped:  # A client that has stopped has already closed this object.
                self._closing()
                self._run(self._inner.__aexit__(kind, error, traceback))
            if kind is None:
                self._raise_unseen()

    def close(self) -> None:
        """Closes this object, in the same way as leaving the `with` block."""
        if not self._portal().stopped:
            self._closing()
            self._run(self._inner.close())
        self._raise_unseen()

    def _run(self, work: Coroutine[Any, Any, R]) -> R:
        return self._portal().run(work)

    def _closing(self) -> None:
        """A hook that runs just before the object is closed."""

    @property
    def topic(self) -> str:
        """The full topic name, `tenant/namespace/topic`."""
        return self._inner.topic

    def _raise_unseen(self) -> None:
        """Raises the failure of a future that the application ignored. The failure is raised only once."""
        if not self._failed:
            return
        unseen: Watched[Any] | None = None
        with suppress(IndexError):  # Pop until the queue is empty, because other threads may pop too.
            while True:
                future = self._failed.popleft()
                unseen = unseen or (None if future.seen else future)
        if unseen is not None:
            unseen.result()

    def _post(self, start: Callable[[], Receipt | Acknowledgement], *, waits: bool = False) -> Watched[Any]:
        """Starts a request in the event loop, and returns a future for its result.

        Args:
            waits: If true, waits until the request has started and raises immediately if it cannot start. If false, the
                next call raises that error.
        """
        future: Watched[Any] = Watched()

        def finish(done: Receipt | Acknowledgement) -> None:
            try:
                result = done.result()
            except MagnetarError as error:
                self._fail(future, error)
            else:
                if future.set_running_or_notify_cancel():
                    future.set_result(result)

        def begin() -> None:
            try:
                started = start()
            except MagnetarError as error:
                self._fail(future, error)
            else:
                if isinstance(started, Acknowledgement):
                    future.when_awaited(started._observe(finish))
                else:
                    started.add_done_callback(finish)

        async def begin_now() -> None:
            start().add_done_callback(finish)

        self._raise_unseen()
        portal = self._portal()
        portal.check()
        if waits and portal.is_calling:
            start().add_done_callback(finish)
        elif waits:
            portal.run(begin_now())
        elif not portal.post(begin):
            portal.check()  # Raises because the client was closed in the meantime.
        return future

    def _fail(self, future: Watched[Any], error: MagnetarError) -> None:
        if future.set_running_or_notify_cancel():
            future.set_exception(error)
            if not future.seen:
                self._failed.append(future)


class _Sender(Generic[ValueT_contra]):
    """Base class of the producers that a blocking transaction accepts."""

    def _async_producer(self) -> aio_producer.Producer[ValueT_contra]:
        raise NotImplementedError


class Producer(_Scoped[aio_producer.Producer], _Sender[ValueT_contra]):
    """Sends messages to one topic. Create it with `Client.producer`, and use it with `with`.

    Leaving the block waits up to the client's timeout for all messages to be confirmed. See `magnetar.client.Producer`.
    """

    if TYPE_CHECKING:  # `_blocking` would lose the type of the values.

        def send(
            self,
            payload: ValueT_contra | Mapping[str, Any],
            *,
            key: Key | None = None,
            properties: Mapping[str, str] | None = None,
            event_time: datetime | None = None,
            sequence: int | None = None,
            deliver_at: datetime | str | None = None,
            deliver_after: Duration | None = None,
            idempotency_key: IdempotencyKey | None = None,
        ) -> MessageId: ...

        def send_many(
            self,
            payloads: Iterable[ValueT_contra | Mapping[str, Any]],
            keys: Iterable[Key | None] | None = None,
            *,
            properties: Mapping[str, str] | Iterable[Mapping[str, str] | None] | None = None,
            sequence: int | None = None,
        ) -> Sequence[MessageId]: ...

    else:
        send = _blocking(aio_producer.Producer.send)
        send_many = _blocking(aio_producer.Producer.send_many)

    cancel = _blocking(aio_producer.Producer.cancel)
    delete = _blocking(aio_producer.Producer.delete)

    def __init__(self, portal: Callable[[], Portal], inner: aio_producer.Producer) -> None:
        super().__init__(portal, inner)
        self._handoff = aio_producer.ThreadHandoff(inner)
        self._posted_bytes = 0
        self._posting = threading.Lock()

    def _async_producer(self) -> aio_producer.Producer[ValueT_contra]:
        return self._inner

    def flush(self) -> None:
        """Waits until all messages sent before this call are confirmed.

        Raises:
            MagnetarError: A message whose future was ignored has failed.
        """
        self._portal().run(self._inner.flush())
        self._raise_unseen()

    @property
    def name(self) -> str:
        """The producer name, or an empty string if it has none."""
        return self._inner.name

    @property
    def pending_bytes(self) -> int:
        """Unconfirmed bytes, as they count against `max_pending_bytes`."""
        return self._inner.pending_bytes + self._posted_bytes

    @property
    def max_pending_bytes(self) -> int:
        """The limit of unconfirmed bytes."""
        return self._inner.max_pending_bytes

    def send_nowait(
        self,
        payload: ValueT_contra | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Future[MessageId]:
        """Sends one message without waiting. See `magnetar.client.Producer.send_nowait` for arguments and errors.

        Returns:
            A future that resolves to the message id once the message is durable.
        """
        message, cost = self._handoff.checked(payload, key, properties, event_time, sequence, idempotency_key)
        pending = self.pending_bytes
        if not self._handoff.fits(pending, cost):
            self._portal().check()
            self._portal().post(self._handoff.end_linger)
            raise QueueFull(
                "too many bytes are unconfirmed: wait for futures, or use send(), which waits for capacity "
                f"(pending_bytes=`{pending}` max_pending_bytes=`{self.max_pending_bytes}`)"
            )

        def start() -> Receipt:
            with self._posting:
                self._posted_bytes -= cost
            return self._handoff.enqueue(message, cost, idempotency_key)

        future = self._post(start)
        with self._posting:
            self._posted_bytes += cost
        return future


class Periodic(_Scoped[aio_periodic.Periodic]):
    """Publishes a message periodically, in the client's thread, while it is open. See `magnetar.client.Periodic`."""

    @property
    def name(self) -> str:
        """The name that all instances of this periodic message share."""
        return self._inner.name

    @property
    def next_time(self) -> datetime | None:
        """The next time that matches the cron expression, in UTC. None if the expression never matches again."""
        return self._inner.next_time


ReceiverT = TypeVar("ReceiverT", bound=aio_consumer.Receiver)
ConsumerT = TypeVar("ConsumerT", bound=aio_consumer.Consumer)
ReceivedT = TypeVar("ReceivedT", bound=Message | Iterable[Message] | int | None)


class _Receiver(_Scoped[ReceiverT], Generic[ReceiverT, ValueT_co]):
    """Base class of blocking consumers and readers. Fetches several messages at once, as thread switches are slow."""

    def __init__(self, portal: Callable[[], Portal], inner: ReceiverT) -> None:
        super().__init__(portal, inner)
        self._core = aio_consumer.core_of(inner)
        self._core.run_in_loop = portal().post
        self._queue = self._core.receive_queue
        self._receiving = 0
        """The number of threads that are waiting for messages from the client's event loop."""

    def receive(self, timeout: float | None = None) -> Message[ValueT_co]:
        """Returns the next message.

        Args:
            timeout: The maximum wait in seconds. None waits indefinitely.

        Raises:
            TimeoutError: No message arrived within `timeout`.
        """
        self._raise_unseen()
        message = self._queue.next_fetched()
        return self._receive(lambda: self._inner.receive(timeout)) if message is None else message

    def _run(self, work: Coroutine[Any, Any, R]) -> R:
        """Runs a coroutine in the client's event loop. Any `on_shards` callback runs in the calling thread."""
        portal = self._portal()
        return portal.run(work) if self._core.assignment is None else portal.run_with_calls(work)

    def receive_batch(self, max_messages: int = 1000, timeout: float | None = None) -> list[Message[ValueT_co]]:
        """Returns the buffered messages, waiting until there is at least one.

        Args:
            max_messages: The maximum number of messages to return.
            timeout: The maximum wait in seconds, after which an empty list is returned. None waits indefinitely.
        """
        self._raise_unseen()
        count = min(max_messages, len(self._queue.fetched))
        if fetched := [message for _ in range(count) if (message := self._queue.next_fetched()) is not None]:
            return fetched
        return self._receive(lambda: self._inner.receive_batch(max_messages, timeout))

    def __iter__(self) -> Iterator[Message[ValueT_co]]:
        return self

    def __next__(self) -> Message[ValueT_co]:
        self._raise_unseen()
        message = self._queue.next_fetched()
        while message is None:
            # With key ordering, fetch one message at a time, because a prefetched message could overtake an earlier
            # message that fails.
            size = 1 if self._core.key_ordered else self._queue.chunk_messages
            if not self._receive(partial(self._core.through_outages, partial(self._fetch, size))):
                raise StopIteration
            if self._core.stopped.is_set():
                self._portal().post(partial(self._core.release, self._queue.take_fetched()))
                raise StopIteration
            message = self._queue.next_fetched()
        return message

    async def _fetch(self, size: int) -> int:
        """Fetches messages into the receive queue's `fetched` list, and returns their number.

        This runs in the client's event loop, which removes the messages again if their shard moves to another consumer.
        """
        fetched = await self._inner.receive_batch(size)
        if self._receiving > 1 and len(fetched) > 1:
            # Other threads are waiting, so keep only one message. If this thread kept all the messages, the others
            # would sit idle while it processes them.
            self._queue.take_back(fetched[1:])
            self._core.changed.set()
            del fetched[1:]
        self._queue.fetched.extend(fetched)
        return len(fetched)

    def batches(self) -> Iterator[MessageBatch[ValueT_co]]:
        """Iterates over columnar batches, each from one shard. This is faster than receiving single messages."""
        batches = self._inner.batches()
        while True:
            self._raise_unseen()
            batch = self._queue.fetched_batch()
            if batch is None:
                batch = self._receive(lambda: _next(batches))
            if batch is None:
                return
            yield batch

    def _receive(self, receive: Callable[[], Coroutine[Any, Any, ReceivedT]]) -> ReceivedT:
        """Returns the result of `receive`. If Ctrl-C interrupts just as messages arrive, the next call returns them."""
        arrived: list[Message | Iterable[Message] | int | None] = []
        waiting: list[asyncio.Task[Any] | None] = []

        async def take() -> ReceivedT:
            waiting.append(asyncio.current_task())
            self._receiving += 1
            try:
                received = await receive()
            finally:
                self._receiving -= 1
            arrived.append(received)
            return received

        async def keep() -> None:
            for task in filter(None, waiting):
                task.cancel()  # Ctrl-C may have arrived before `run` could cancel the task.
            for received in arrived:
                if isinstance(received, Message):
                    self._queue.fetched.append(received)
                elif isinstance(received, Iterable):  # `_fetch` returns a count, and stores its messages itself.
                    self._queue.fetched.extend(received)
            if self._core.key_ordered:
                # The receive queue releases these messages if an earlier message with the same key fails.
                self._queue.requeue()

        try:
            return self._run(take())
        except BaseException:
            with suppress(MagnetarError):
                self._portal().run(keep())
            raise


class _Consumer(_Receiver[ConsumerT, ValueT_co]):
    """Base class of the blocking stream and queue consumers."""

    @property
    def subscription(self) -> str:
        """The name of the subscription."""
        return self._inner.subscription

    def ack(self, messages: Message | MessageBatch | MessageId | str) -> Future[None]:
        """Acknowledges messages, so that they are not redelivered. See `magnetar.client.StreamConsumer.ack`.

        Returns:
            A future that completes when the acknowledgement is durable.
        """
        if isinstance(messages, MessageId | str):
            # The application may receive the fetched messages before the loop handles this call.
            return self._post(partial(self._inner._ack_id, messages, self._queue.fetched.copy()))
        return self._post(lambda: self._inner.ack(messages))

    def stop(self) -> None:
        """Stops delivery. Safe to call from a signal handler. See `magnetar.client.StreamConsumer.stop`."""
        fetched = self._queue.take_fetched()

        def stop() -> None:
            with suppress(ClientClosed):
                self._inner.stop()
                self._core.release(fetched)

        self._portal().post(stop)

    def _closing(self) -> None:
        # The application has not received these messages, so they do not count as delivered.
        fetched = self._queue.take_fetched()
        self._portal().post(lambda: self._core.release(fetched))

    def seek(self, position: Position) -> None:
        """Moves the subscription to a position. See `magnetar.client.StreamConsumer.seek`."""
        self._raise_unseen()
        self._portal().run(self._inner.seek(position))


class StreamConsumer(_Consumer[aio_consumer.StreamConsumer, ValueT_co]):
    """A consumer of a stream subscription. See `magnetar.client.StreamConsumer`."""

    def ack_up_to(self, message: Message | MessageBatch | MessageId | str) -> Future[None]:
        """Acknowledges this message and all earlier messages in its shard. This is a more explicit name for `ack`."""
        return self.ack(message)


class QueueConsumer(_Consumer[aio_consumer.QueueConsumer, ValueT_co]):
    """A consumer of a queue subscription. See `magnetar.client.QueueConsumer`.

    def handle(message):
        ...

    queue.run(handle)
    """

    _admin: aio_admin.Admin
    """The client's admin API, with which `testing.drain` finds the backlog."""

    def run(
        self,
        handle: Callable[[Message[ValueT_co]], object],
        *,
        concurrency: int = 8,
        grace: float = 30.0,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
        await_returned: bool = True,
        await_threads: bool = True,
    ) -> None:
        """Calls `handle(message)` in threads, until `stop` is called or the process receives a `stop_on` signal.

        See `magnetar.client.QueueConsumer.run`.
        """
        portal = self._portal()
        worker = WorkerTask(
            self._core, handle, concurrency, grace, awaits_returned=await_returned, awaits_threads=await_threads
        )
        self._before_worker()
        with calling_on(stop_on, lambda: portal.post(worker.signalled)):
            portal.run(worker.run())

    def _before_worker(self) -> None:
        self._raise_unseen()
        if fetched := self._queue.take_fetched():
            self._portal().post(lambda: self._core.release(fetched))

    def nack(self, messages: Message | MessageBatch, delay: Duration | None = None) -> Future[None]:
        """Nacks messages, so that they are redelivered after the delay. See `magnetar.client.QueueConsumer.nack`.

        Returns:
            A future that completes when the nack is stored.
        """
        # Raise at once if the nack cannot start. Otherwise the handler would return and acknowledge the message.
        return self._post(lambda: self._inner.nack(messages, delay), waits=True)

    def postpone(self, messages: Message | MessageBatch, delay: Duration) -> Future[None]:
        """Delays messages without counting a failed attempt. See `magnetar.client.QueueConsumer.postpone`.

        Returns:
            A future that completes when the delay is stored.
        """
        return self._post(lambda: self._inner.postpone(messages, delay), waits=True)

    def dead_letter(self, message: Message, reason: str | BaseException = "") -> Future[None]:
        """Moves a message to the dead letter topic. See `magnetar.client.QueueConsumer.dead_letter`.

        Returns:
            A future that completes when the dead letter is stored.
        """
        return self._post(lambda: self._inner.dead_letter(message, reason), waits=True)


class Reader(_Receiver[aio_consumer.Reader, ValueT_co]):
    """Reads a topic without a subscription. See `magnetar.client.Reader`."""

    def shards(self) -> dict[int, ShardPosition]:
        """Returns the application's position in each shard. See `magnetar.client.Reader.shards`."""

        async def in_loop() -> dict[int, ShardPosition]:
            return self._inner.shards()

        self._raise_unseen()
        return self._run(in_loop())


class TableView(_Scoped[aio_table.TableView[Any]], Mapping[aio_table.Key, Any]):
    """A mapping from each key of a topic to its last value. See `magnetar.client.TableView`.

    The table changes in the background at any time, so `items` and `values` work on a copy.
    """

    def __getitem__(self, key: aio_table.Key) -> Any:
        return self._inner[key]

    def __contains__(self, key: object) -> bool:
        return key in self._inner

    def __iter__(self) -> Iterator[aio_table.Key]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    def snapshot(self) -> dict[aio_table.Key, Any]:
        """Returns a copy of the table."""
        return self._inner.snapshot()

    def items(self) -> ItemsView[aio_table.Key, Any]:
        return self.snapshot().items()

    def values(self) -> ValuesView[Any]:
        return self.snapshot().values()

    def changes(self) -> Iterator[tuple[aio_table.Key, Any]]:
        """Iterates over the keys that change after this call. See `magnetar.client.TableView.changes`."""

        async def begin() -> AsyncIterator[tuple[aio_table.Key, Any]]:
            return self._inner.changes()

        async def following() -> Any:
            return await anext(changes, None)

        changes = self._run(begin())
        return iter(lambda: self._run(following()), None)


class Transaction(_Facade[aio_transaction.Transaction], _OnlyBlocking):
    """Sends and acknowledges messages atomically. Create it with `Client.transaction`, and use it with `with`.

    Use a transaction in one thread at a time. See `magnetar.client.Transaction`.
    """

    def __enter__(self) -> Self:
        self._portal().check()
        self._inner._begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._portal()
        if kind is None or not (portal.stopped or portal.inherited):
            portal.run(self._inner.__aexit__(kind, error, traceback))

    def send(
        self,
        producer: _Sender[SentT],
        payload: SentT | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
        idempotency_key: None = None,
    ) -> None:
        """Adds a message that is published if the transaction commits. See `magnetar.client.Transaction.send`."""
        self._inner.send(
            _inner_of(producer),
            payload,
            key=key,
            properties=properties,
            event_time=event_time,
            deliver_at=deliver_at,
            deliver_after=deliver_after,
            idempotency_key=idempotency_key,
        )

    def send_many(
        self,
        producer: _Sender[SentT],
        payloads: Iterable[SentT | Mapping[str, Any]],
        keys: Iterable[Key | None] | None = None,
    ) -> None:
        """Adds many messages. See `magnetar.client.Transaction.send_many`."""
        self._inner.send_many(_inner_of(producer), payloads, keys)

    def delete(
        self,
        producer: _Sender[Any],
        key: Key,
        *,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
    ) -> None:
        """Adds a tombstone. See `magnetar.client.Transaction.delete`."""
        self._inner.delete(_inner_of(producer), key, properties=properties, event_time=event_time)

    def ack(self, messages: Message[Any] | MessageBatch[Any]) -> None:
        """Adds messages that are acknowledged if the transaction commits. See `magnetar.client.Transaction.ack`."""
        self._portal().post(partial(self._inner._acks.add, *self._inner._checked_ack(messages)))

    @property
    def ids(self) -> Sequence[MessageId]:
        """The ids of the published messages, after the commit. See `magnetar.client.Transaction.ids`."""
        return self._inner.ids


def _inner_of(producer: _Sender[Any]) -> aio_producer.Producer[Any]:
    if not isinstance(producer, _Sender):
        raise InvalidArgument("the first argument must be a producer of the transaction's own client")
    return producer._async_producer()


class Client(_OnlyBlocking):
    """A connection to a cluster. Create it with `connect`, and use it with `with`. See `magnetar.client.Client`."""

    def __init__(self, inner: aio.Client) -> None:
        self._inner = inner
        self._open_portal: Portal | None = None
        self.admin = Admin(self._portal, inner.admin)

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
        )
        return Producer(self._portal, inner)

    def periodic(
        self,
        topic: str,
        payload: Any = b"",
        *,
        name: str,
        cron: str,
        timezone: str | tzinfo = "UTC",
        properties: Mapping[str, str] | None = None,
        catch_up: Duration = 60.0,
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
            catch_up=catch_up,
            schema=schema,
        )
        return Periodic(self._portal, inner)

    def stream_consumer(
        self,
        topic: str | Sequence[str],
        *,
        subscription: str,
        where: Where | None = None,
        by_priority: bool = False,
        start: Start = LATEST,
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
        return StreamConsumer(self._portal, inner)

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
        start: Start = LATEST,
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
        queue: QueueConsumer[ValueT] = QueueConsumer(self._portal, inner)
        queue._admin = self._inner.admin
        return queue

    def reader(
        self,
        topic: str,
        *,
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
            start=start,
            stop=stop,
            by_time=by_time,
            create=create,
            shards=shards,
            prefetch=prefetch,
            schema=schema,
            timeout=timeout,
        )
        return Reader(self._portal, inner)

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
        return TableView(self._portal, inner)

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """Creates a transaction to use in a `with` block. See `magnetar.client.Client.transaction`."""
        return Transaction(self._portal, self._inner.transaction(timeout=timeout))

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
        await_threads: bool = True,
    ) -> None:
        """Runs a worker for each open queue consumer. See `magnetar.client.app.SharedClient.run`."""
        group = WorkerGroup(QueueConsumer, handlers, concurrency, grace, around, awaits_threads=await_threads)
        portal = self._portal()
        for consumer in handlers:
            if consumer._portal() is not portal:
                raise InvalidArgument("a consumer belongs to another client: call run() on its own client")
            consumer._core.lifetime.check_open()
            consumer._before_worker()
        with calling_on(stop_on, lambda: portal.post(group.signalled)):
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
    return Client(
        aio.connect(servers, timeout=timeout, tls=tls, ca=ca, token=token, certificate=certificate, context=context)
    )


async def _next(batches: AsyncIterator[MessageBatch]) -> MessageBatch | None:
    return await anext(batches, None)
