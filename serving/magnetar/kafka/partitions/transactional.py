"""Gives the batches of transactional producers the tags of their transactions.

A client commits only after all its batches are confirmed. A delayed batch of a committed transaction is therefore
recognized as a duplicate. After an abort, however, librdkafka and kafkajs keep their epoch and reuse the sequence
numbers of unconfirmed batches. Such a batch may have been stored, or may still arrive and be stored in the next
transaction. Three rules apply after an abort:

1. A batch is a duplicate only if the stored batch is in the same transaction and has the same records. A client adds a
   partition to a transaction only to send a batch there. If a delayed batch has taken the sequence numbers of that new
   batch, the new batch fails. The transaction then cannot commit, so the delayed batch never becomes visible.
2. Once a connection has sent a batch of the transaction to a partition, older connections cannot add batches to the
   transaction in that partition.
3. A new owner of the partition does not know which connection has sent the transaction's earlier batches. It rejects
   the first batch with a retriable error, and trusts the connection on which the client repeats that batch.

Except for rule 3, batches do not need a proven connection (`transactions/proofs.py`), because proving a connection
takes a retriable error. If a batch gets a retriable error while its transaction is being aborted, librdkafka neither
resends nor drops the batch, and the abort hangs. Rule 3 applies only after a move, which causes such errors anyway.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from magnetar.kafka.partitions.producer import SEQUENCES_TAKEN, PartitionProducer, ProducedBatch
from magnetar.kafka.protocol.apis import KafkaConnection, KafkaRequest
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.transactions.admissions import Admission, Admissions
from magnetar.kafka.transactions.connections import code_for_client, principal_of
from magnetar.kafka.transactions.epochs import ABORTED_BY_RESTORE, Pair, TransactionalProducer
from magnetar.managed_log.errors import LogError
from magnetar.shard.shard import ServedShard
from magnetar.transactions.service import Transactions
from magnetar.wire.batch import kafka_records_of
from magnetar.wire.kafka_records import have_same_records

IMPLICIT_FROM = 12
"""The first Produce version in which a batch adds its partition to the transaction."""

_FENCED = (
    ErrorCode.INVALID_PRODUCER_EPOCH,
    "the transaction has timed out, or a newer producer uses the same transactional.id",
)
_PROBLEMS = {
    ErrorCode.PRODUCER_FENCED: _FENCED,
    ErrorCode.INVALID_PRODUCER_EPOCH: _FENCED,
    **{
        code: (code, why)
        for code, why in (
            (ABORTED_BY_RESTORE, "the restore of a topic has aborted the transaction: abort it too, and run it again"),
            (ErrorCode.INVALID_TXN_STATE, "the partition is not part of an open transaction"),
            (ErrorCode.INVALID_PRODUCER_ID_MAPPING, "the transactional.id does not have this producer id"),
            (ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "the transactional.id belongs to another principal"),
            (ErrorCode.POLICY_VIOLATION, "the transaction uses too many partitions: abort it and split it"),
        )
    },
}
_NOT_ADMITTED = (
    ErrorCode.NOT_ENOUGH_REPLICAS,
    "the transaction coordinator has not confirmed the transaction: try again",
)


class TransactionalBatches:
    """Admits the transactional batches of all connections of a broker."""

    def __init__(self, transactions: Transactions) -> None:
        self._admissions = Admissions(transactions.join)

    async def admit(
        self, request: KafkaRequest, batches: Iterable[tuple[PartitionProducer, ProducedBatch]], due_s: float
    ) -> None:
        """Sets `sender` in the transactional batches, and asks for missing admissions (see `admissions.py`)."""
        name = request.body["transactional_id"]
        principal = principal_of(request.connection, name)
        waiting: dict[tuple[ServedShard, TransactionalProducer], list[ProducedBatch]] = {}
        for producer, batch in batches:
            header, opening = batch.header, producer.opening
            if header.is_transactional:
                batch.sender = TransactionalProducer(name, Pair(header.producer_id, header.producer_epoch), principal)
                if opening is not None and self._admissions.find(opening.shard, batch.sender) is None:
                    waiting.setdefault((opening.shard, batch.sender), []).append(batch)
        if not waiting:
            return

        async def ask(shard: ServedShard, sender: TransactionalProducer) -> None:
            code = await self._admissions.request(shard, sender, is_implicit=request.version >= IMPLICIT_FROM)
            for batch in waiting[shard, sender]:
                batch.not_admitted = _PROBLEMS.get(code_for_client(request.connection, code))

        with request.connection.flow.paused(), suppress(TimeoutError):
            async with asyncio.timeout_at(due_s):
                await asyncio.gather(*(ask(*key) for key in waiting))

    def tag(
        self, connection: KafkaConnection, shard: ServedShard, batch: ProducedBatch
    ) -> tuple[ErrorCode, str] | None:
        """Sets the batch's tag, or returns why the batch is rejected.

        The caller must pass the batch to the shard without yielding to the event loop.
        """
        sender = batch.sender
        assert sender is not None
        admission = self._admissions.find(shard, sender)
        if admission is None:
            return batch.not_admitted or _NOT_ADMITTED
        if admission.last_aborted:
            if connection.number < admission.newest_connection:
                connection.flow.finish("a newer connection uses the same transaction")
                return ErrorCode.NOT_LEADER_OR_FOLLOWER, "a newer connection uses the same transaction: reconnect"
            is_continued = not admission.newest_connection and admission.tag in shard.log.transactions.parts
            if is_continued and not _is_repeated(admission, connection, batch):
                return ErrorCode.NOT_ENOUGH_REPLICAS, "the partition has moved during the transaction: try again"
            admission.newest_connection, batch.follows_abort = connection.number, True
        batch.tag = admission.tag
        return None


def _is_repeated(admission: Admission, connection: KafkaConnection, batch: ProducedBatch) -> bool:
    """Returns whether this is the first batch that was rejected on the connection. If there is none, notes this one."""
    sequence = batch.header.first_sequence
    is_repeated = admission.rejected.get(connection.number) == sequence
    admission.rejected.setdefault(connection.number, sequence)
    return is_repeated


async def verify_duplicate(shard: ServedShard, batch: ProducedBatch, due_s: float) -> None:
    """Confirms the batch if it is stored at `unverified_offset` in its own transaction, and otherwise fails it."""
    offset, part = batch.unverified_offset, shard.log.transactions.parts.get(batch.tag)
    if part is None or offset not in part.offsets:
        batch.fail(*SEQUENCES_TAKEN)
        return
    try:
        async with asyncio.timeout_at(due_s):
            entries = await shard.log.read(offset, max_bytes=1, tail=True, uncommitted=True)
    except LogError, TimeoutError:
        batch.fail(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "the stored batch cannot be read: try again")
        return
    found = [kafka_records_of(one.batch) for entry in entries for one in entry.batches if one.first_offset == offset]
    if any(records is not None and have_same_records(records, batch.records) for records in found):
        batch.stored(offset)
    else:
        batch.fail(*SEQUENCES_TAKEN)
