"""Executes the requests of Kafka producers at their transaction coordinator. `epochs.py` makes the decisions.

Before every response, the broker either writes a record or checks that this broker is still the coordinator. A replaced
coordinator would otherwise admit batches to a transaction that has ended, or fence a producer that the new coordinator
has initialized.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable
from contextlib import asynccontextmanager
from dataclasses import replace

from magnetar.kafka.network.pipelined_requests import is_librdkafka
from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.transactions import epochs
from magnetar.kafka.transactions.connections import ProvenConnections
from magnetar.kafka.transactions.epochs import Pair, Rejected, TransactionalProducer, pair_of
from magnetar.node.authorization import ANONYMOUS
from magnetar.transactions.id_shard import IdShard
from magnetar.transactions.records import RESTORE, TIMEOUT, Participant, State, TransactionRecord
from magnetar.transactions.service import Transactions
from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.kafka_records import NO_PRODUCER
from magnetar.wire.slots import slot_of

PRODUCER_ID_S = 10.0
"""The timeout for allocating a producer id."""


class TransactionCoordinator:
    """Changes the records of the transactional ids that this broker coordinates.

    The methods raise Rejected if the request has had no effect. After RpcError, its effect is unknown.

    Args:
        next_producer_id: Returns a producer id that has never been used.
    """

    def __init__(self, transactions: Transactions, next_producer_id: Callable[[], Awaitable[int]]) -> None:
        self._coordinator = transactions.coordinator
        self._next_producer_id = next_producer_id
        self._proven = ProvenConnections(transactions.metrics.unproven)

    async def ids(self, name: str) -> IdShard:
        """Returns the shard that holds this transactional.id. Raises RpcError if another broker coordinates it."""
        return await self._coordinator.ids(slot_of(name.encode()))

    async def unused_producer_id(self) -> int:
        try:
            async with asyncio.timeout(PRODUCER_ID_S):
                return await self._next_producer_id()
        except TimeoutError:
            raise Rejected(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS) from None

    async def initialize(self, connection: KafkaConnection, producer: TransactionalProducer, timeout_ms: int) -> Pair:
        """Fences the earlier producers of the transactional.id, and returns the caller's producer id and epoch."""
        ids, principal = await self.ids(producer.name), connection.caller.principal
        async with _locked(ids, producer.name) as (transaction_id, stored):
            if stored is None:
                record = TransactionRecord(transaction_id, principal, timeout_ms, name=producer.name, epoch=0)
                record = replace(record, producer_id=await self.unused_producer_id())
            else:
                record = epochs.fenced(epochs.checked_owner(stored, producer), producer.pair)
                if record != stored:
                    await ids.store(record)
                await _wait_settled(ids, record)
                record = epochs.initialized(record, producer.pair, timeout_ms, await self._id_for(record))
                if record.principal == ANONYMOUS:
                    record = replace(record, principal=principal)
            await ids.store(record)
            self._proven.prove(ids.shard, connection, record.id, pair_of(record))
        return pair_of(record)

    async def add(
        self, connection: KafkaConnection, producer: TransactionalProducer, participants: Collection[Participant]
    ) -> None:
        """Adds participants to the producer's transaction, and opens the transaction if necessary."""
        ids = await self.ids(producer.name)
        async with _locked(ids, producer.name) as (_, found):
            stored = epochs.checked_owner(found, producer)
            record = epochs.added(stored, producer.pair, participants, ids.now_us())
            if record != stored:
                self._check_proven(ids, connection, stored, participants)
            await _store(ids, stored, record)

    async def end(
        self, connection: KafkaConnection, producer: TransactionalProducer, outcome: State, *, raises_epoch: bool
    ) -> Pair:
        """Decides the transaction, and waits briefly until it is settled.

        Returns the producer id and epoch for the next transaction.
        """
        ids = await self.ids(producer.name)
        async with _locked(ids, producer.name) as (_, found):
            stored = epochs.checked_owner(found, producer)
            abort_cause = stored.abort_cause if producer.pair == epochs.previous_pair_of(stored) else ""
            if abort_cause == TIMEOUT and outcome is State.COMMITTED:
                self._coordinator.note_late_commit(stored)
            if abort_cause == RESTORE and is_librdkafka(connection.software):
                # If its abort succeeded, librdkafka would keep the old epoch, and its next transactions would fail too.
                raise Rejected(epochs.ABORTED_BY_RESTORE)
            unused_id = await self._id_for(stored) if raises_epoch else NO_PRODUCER
            record = epochs.ended(
                stored, producer.pair, outcome, ids.now_us(), raises_epoch=raises_epoch, unused_id=unused_id
            )
            if record != stored and not raises_epoch:
                self._check_proven(ids, connection, stored, [outcome])
            await _store(ids, stored, record)
        await ids.wait_settled(record.id)
        return pair_of(record)

    async def _id_for(self, record: TransactionRecord) -> int:
        return await self.unused_producer_id() if epochs.may_need_producer_id(record) else NO_PRODUCER

    def _check_proven(
        self, ids: IdShard, connection: KafkaConnection, record: TransactionRecord, marks: Collection[Hashable]
    ) -> None:
        """Raises Rejected unless the connection is proven. The id's lock keeps the proof valid until the write."""
        if not self._proven.check(ids.shard, connection, record.id, pair_of(record), marks):
            raise Rejected(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)


async def join(ids: IdShard, request: pb.JoinTransactionRequest) -> pb.JoinTransactionResponse:
    """Responds to a shard that asks for an admission (`admissions.py`). Raises RpcError."""
    producer = TransactionalProducer(request.name, Pair(request.producer_id, request.epoch), request.principal)
    participant = Participant(request.participant.topic, request.participant.shard_id)
    try:
        async with ids.locked_name(producer.name) as (_, found):
            stored = epochs.checked_owner(found, producer)
            record = epochs.joined(stored, producer.pair, participant, ids.now_us(), is_implicit=request.may_open)
            if record != stored:
                await _store(ids, stored, record)
    except Rejected as rejected:
        await ids.check_newest()
        return pb.JoinTransactionResponse(kafka_error=rejected.code)
    if record == stored:
        # This check runs outside the lock, so that the partitions of a transaction do not wait for one another.
        await ids.check_newest()
    return pb.JoinTransactionResponse(state=record.state.value, tag=record.tag, last_aborted=record.last_aborted)


@asynccontextmanager
async def _locked(ids: IdShard, name: str) -> AsyncIterator[tuple[bytes, TransactionRecord | None]]:
    """Like `IdShard.locked_name`, but re-raises Rejected only if this broker is still the coordinator."""
    try:
        async with ids.locked_name(name) as found:
            yield found
    except Rejected:
        await ids.check_newest()
        raise


async def _store(ids: IdShard, stored: TransactionRecord, record: TransactionRecord) -> None:
    """Stores the record if it has changed. The next transaction waits until the latest one is settled."""
    if record == stored:
        await ids.check_newest()
        return
    if record.number != stored.number:
        await _wait_settled(ids, stored)
    await ids.store(record)


async def _wait_settled(ids: IdShard, record: TransactionRecord) -> None:
    if not await ids.wait_settled(record.id):
        raise Rejected(ErrorCode.CONCURRENT_TRANSACTIONS)
