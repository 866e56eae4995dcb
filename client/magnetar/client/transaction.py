"""Transactions, which publish and acknowledge messages atomically.

Inside a transaction's `async with` block, the client only collects messages and acknowledgements in memory. A slow
application therefore delays no consumer, and an exception leaves nothing to undo. When the block ends, the client
commits the transaction in three steps:

1. The client takes a transaction id from its pool.
2. It sends the messages through their producers and the acknowledgements through their consumers, each marked with the
   transaction's *tag* (its id and number), and waits until they are durable. If anything fails, the client aborts.
3. It asks the coordinator to commit, and names every shard that it has sent something to.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from enum import Enum
from types import TracebackType
from typing import Any, Self, TypeVar

from magnetar.client._core import hooks
from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.text_forms import Duration
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._fetcher.stream_fetcher import StreamFetcher
from magnetar.client._fetcher.transaction_acks import TransactionAcks
from magnetar.client._producer.batching import TOMBSTONE
from magnetar.client._producer.receipts import EndOf
from magnetar.client._producer.scheduled import DueTime, due_time_us
from magnetar.client._producer.validation import Key, key_to_bytes
from magnetar.client._senders.traced import TracedProducer
from magnetar.client._senders.transaction_sends import TransactionSends
from magnetar.client._transactions.coordinator import Coordinator, NextTransaction
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client.errors import (
    ClientClosed,
    InvalidArgument,
    MessageTooLarge,
    RetriableError,
    TransactionAborted,
    TransactionConflict,
    TransactionUnknown,
)
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.producer import Producer

TIMEOUT_S_MAX = 300.0
TRANSACTION_BYTES_MAX = 64 << 20

SentT = TypeVar("SentT")


class _Phase(Enum):
    NEW = "new"
    COLLECTING = "collecting"
    SENDING = "sending"
    COMMITTING = "committing"
    COMMITTED = "committed"
    FAILED = "failed"


class Transaction(OnlyAsync):
    """Sends and acknowledges messages atomically. Create it with `Client.transaction`.

    The methods only collect messages and acknowledgements in memory. At the end of the `async with` block, the client
    sends them, commits the transaction, and waits until the commit is durable. If the block raises an exception,
    nothing is sent. After any failure, the messages that were passed to `ack` are delivered again, unless another
    consumer has acknowledged them.

    Leaving the block raises TransactionAborted if the transaction has no effect, and TransactionUnknown if the client
    did not learn the outcome in time. A permanent error, such as NotAuthorized, also means that the transaction has no
    effect.

    Example:
        async with client.transaction() as tx:
            tx.ack(order)
            tx.send(invoices, bill(order), key=order.key)
    """

    def __init__(self, coordinator: Coordinator, brokers: Brokers, lifetime: Lifetime, timeout_s: float) -> None:
        if not isinstance(timeout_s, int | float) or not 0 < timeout_s <= TIMEOUT_S_MAX:
            raise InvalidArgument(
                "a transaction's timeout must be a number of seconds, above 0 and at most 5 minutes "
                f"(timeout=`{timeout_s!r}`)"
            )
        self._coordinator = coordinator
        self._brokers = brokers
        self._lifetime = lifetime
        self._timeout_s = timeout_s
        self._phase = _Phase.NEW
        self._sends: dict[tuple[Producer[Any], bool], TransactionSends] = {}
        self._calls: list[tuple[TransactionSends, int]] = []
        self._size_bytes = 0
        self._acks = TransactionAcks()

    # --- collecting ---

    def send(
        self,
        producer: Producer[SentT],
        payload: SentT | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
        idempotency_key: None = None,
    ) -> None:
        """Adds a message that is published if the transaction commits.

        The other arguments are the same as for `Producer.send`. There is no `sequence`, because an aborted message
        would use up its sequence number, and the broker would discard a retry as a duplicate. For the same reason,
        an `idempotency_key` is refused.

        Args:
            producer: An open producer of this client.

        Raises:
            InvalidArgument: An argument is invalid, or the call is outside the transaction's block.
            MessageTooLarge: The message exceeds the size limit, or the transaction would exceed 64 MiB.
        """
        if idempotency_key is not None:
            raise InvalidArgument("a message in a transaction cannot have an idempotency key: send it without one")
        due_us = 0 if deliver_at is None and deliver_after is None else due_time_us(deliver_at, deliver_after)
        has_time = bool(due_us) and isinstance(producer, Producer)
        is_scheduled = has_time and producer._scheduled.takes(DueTime(due_us, None not in (key, deliver_at)))
        sends = self._sends_of(producer, is_scheduled=is_scheduled)
        message, cost = sends.checked(payload, key, properties, event_time, due_us)
        self._count(sends, cost)
        sends.add((message, cost))

    def send_many(
        self,
        producer: Producer[SentT],
        payloads: Iterable[SentT | Mapping[str, Any]],
        keys: Iterable[Key | None] | None = None,
    ) -> None:
        """Adds many messages. This is faster than adding them one by one. See `send` and `Producer.send_many`."""
        sends = self._sends_of(producer, is_scheduled=False)
        values, encoded, cost = sends.checked_many(payloads, keys)
        if values and hooks.producer_class is not None and isinstance(producer, TracedProducer):
            # With tracing, each message gets its trace context as a property, which `checked_many` does not support.
            messages = sends.each_of((values, encoded, cost))
            total = sum(own for _, own in messages)
            for message in messages:
                self._count(sends, total)  # The first call counts all messages, so that all or none are added.
                sends.add(message)
                total = 0
        elif values:
            self._count(sends, cost)
            sends.add((values, encoded, cost))

    def delete(
        self,
        producer: Producer[Any],
        key: Key,
        *,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
    ) -> None:
        """Adds a tombstone, which deletes the key from a compacted topic. See `send` and `Producer.delete`."""
        self.send(producer, TOMBSTONE, key=key_to_bytes(key), properties=properties, event_time=event_time)

    def ack(self, messages: Message[Any] | MessageBatch[Any]) -> None:
        """Adds messages that are acknowledged if the transaction commits.

        Call this before the code that may fail, so that the messages are delivered again if it does.

        In a stream subscription, the transaction also acknowledges all earlier messages that the consumer has not
        acknowledged. Only one transaction at a time can therefore acknowledge messages of a shard. Later calls of
        `consumer.ack` for the shard take effect after the commit. If several threads or tasks use the consumer, the
        commit fails with TransactionConflict unless the transaction names all those messages.

        Args:
            messages: A message or a batch that a consumer of this client has received.

        Raises:
            InvalidArgument: The messages come from a reader or another client, or the call is outside the block.
        """
        source, batch, indices, is_cumulative = self._checked_ack(messages)
        if batch.is_key_ordered:
            source.run_posted_calls()
        self._acks.add(source, batch, indices, is_cumulative)

    def _checked_ack(
        self, messages: Message[Any] | MessageBatch[Any]
    ) -> tuple[QueueFetcher | StreamFetcher, MessageBatch[Any], range, bool]:
        self._check_collecting()
        if isinstance(messages, Message):
            batch, indices = messages.batch, range(messages.index, messages.index + 1)
        elif isinstance(messages, MessageBatch):
            batch, indices = messages, range(len(messages))
        else:
            raise InvalidArgument(f"ack() takes a Message or a MessageBatch (type=`{type(messages).__name__}`)")
        source = batch.source
        if not isinstance(source, QueueFetcher | StreamFetcher) or not source.uses(self._brokers):
            raise InvalidArgument(
                "a transaction can acknowledge only messages that a consumer of its own client has received: a reader "
                "has no subscription"
            )
        return source, batch, indices, isinstance(source, StreamFetcher) and source.is_ack_cumulative()

    def _sends_of(self, producer: Producer[Any], *, is_scheduled: bool) -> TransactionSends:
        self._check_collecting()
        if not isinstance(producer, Producer) or producer._brokers is not self._brokers:
            raise InvalidArgument("the first argument must be a producer of the transaction's own client")
        sends = self._sends.get((producer, is_scheduled))
        if sends is None:
            producer._lifetime.check_open()
            sends = self._sends[producer, is_scheduled] = TransactionSends(producer, is_scheduled=is_scheduled)
        return sends

    def _count(self, sends: TransactionSends, cost: int) -> None:
        if self._size_bytes + cost > TRANSACTION_BYTES_MAX:
            raise MessageTooLarge(
                f"a transaction can have at most {TRANSACTION_BYTES_MAX >> 20} MiB: split it "
                f"(bytes=`{self._size_bytes + cost}`)"
            )
        self._size_bytes += cost
        self._calls.append((sends, len(sends)))

    def _check_collecting(self) -> None:
        if self._phase is not _Phase.COLLECTING:
            raise InvalidArgument("a transaction can be used only inside its `with` block: begin another one")

    @property
    def ids(self) -> Sequence[MessageId]:
        """The ids of the published messages, in the order in which they were added.

        Raises:
            InvalidArgument: The transaction has not been committed.
        """
        if self._phase is not _Phase.COMMITTED:
            raise InvalidArgument("messages have ids only after the commit: read `ids` after the block")
        return [one for sends, call in self._calls for one in sends.ids[call]]

    # --- committing ---

    async def __aenter__(self) -> Self:
        self._lifetime.check()
        self._begin()
        return self

    def _begin(self) -> None:
        if self._phase is not _Phase.NEW:
            raise InvalidArgument("a transaction can be entered only once: call client.transaction() again")
        self._phase = _Phase.COLLECTING

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is not None:
            self._failed(counts=issubclass(kind, Exception))
            return
        self._phase = _Phase.SENDING
        if not self._calls and not self._acks:
            self._phase = _Phase.COMMITTED
            return
        self._acks.note_committing()
        commit = self._coordinator.tasks.spawn(self._commit(), name="commit a transaction")
        commit.add_done_callback(self._commit_ended)
        try:
            await asyncio.wait({commit})
        except asyncio.CancelledError:
            # Once the coordinator has been asked to commit, the commit is not cancelled.
            if self._phase is _Phase.SENDING:
                commit.cancel()
            raise
        if commit.cancelled():
            raise ClientClosed("the client was closed during the commit, so the transaction may or may not take effect")
        commit.result()

    def _commit_ended(self, commit: asyncio.Task[None]) -> None:
        error = None if commit.cancelled() else commit.exception()
        if self._phase is not _Phase.COMMITTED:
            # The delivery counts as a failed attempt only if the commit is known to have failed, and not because of a
            # conflict.
            self._failed(counts=error is not None and not isinstance(error, TransactionConflict | TransactionUnknown))

    def _failed(self, *, counts: bool) -> None:
        self._phase = _Phase.FAILED
        self._acks.end(committed=False, counts=counts)

    async def _commit(self) -> None:
        self._acks.begin_commit()
        async with self._coordinator.commits:
            deadline = asyncio.get_running_loop().time() + self._timeout_s
            transaction = await self._send_all(deadline)
            self._phase = _Phase.COMMITTING
            await self._coordinator.commit(transaction, self._participants(), deadline)
        self._phase = _Phase.COMMITTED
        self._acks.end(committed=True)

    async def _send_all(self, deadline: float) -> NextTransaction:
        """Makes all messages and acknowledgements durable under a new tag. After a failure, aborts the transaction."""
        transaction = None
        try:
            async with asyncio.timeout_at(deadline):
                transaction = await self._coordinator.begin(self._timeout_s, deadline)
                await self._send(transaction.tag)
        except BaseException as error:
            if transaction is not None:
                self._coordinator.abort_later(transaction, self._participants())
            if isinstance(error, TransactionAborted) or not isinstance(error, TimeoutError | RetriableError):
                raise
            cause = str(error) or f"its messages and acknowledgements were not stored within {self._timeout_s:g} s"
            raise TransactionAborted(f"the transaction has no effect, and can be run again: {cause}") from None
        return transaction

    async def _send(self, tag: bytes) -> None:
        holds = self._acks.hold(tag)
        used = [sends for sends in self._sends.values() if sends]
        for sends in used:
            await sends.send(tag)
        for hold in holds:
            await EndOf(hold)
            if hold.error is not None:
                raise hold.error.again()
        for sends in used:
            await sends.confirmed()

    def _participants(self) -> set[tuple[str, int]]:
        return self._acks.participants().union(*(sends.participants() for sends in self._sends.values()))
