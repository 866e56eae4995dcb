"""How a coordinator handles the requests of native clients, participants and operators.

A stored decision is final, so any coordinator may report it. Only the current coordinator may report that a
transaction is forgotten, because a former coordinator does not know the transactions that began after it was replaced.
"""

from contextlib import suppress
from dataclasses import replace

from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.transactions.id_shard import IdShard
from magnetar.transactions.records import (
    Participant,
    State,
    TooManyParticipants,
    TransactionRecord,
    aborted_by_broker,
    decided,
    encode_participants,
    encode_record,
    is_next,
    opened,
    with_participants,
)
from magnetar.v1 import common_pb2
from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.tags import split_tag


async def init(ids: IdShard, slot: int, principal: str, timeout_ms: int) -> bytes:
    """Creates an id for a native client. Raises RpcError."""
    transaction_id = ids.new_id(slot)
    async with ids.locked(transaction_id):
        await ids.store(TransactionRecord(transaction_id, principal, timeout_ms))
    return transaction_id


async def end(
    ids: IdShard, tag: bytes, principal: str, outcome: State, participants: frozenset[Participant]
) -> pb.EndTransactionResponse:
    """Commits or aborts the transaction unless it is already decided, and waits briefly until it is settled.

    Raises:
        RpcError: NOT_AUTHORIZED or INVALID_ARGUMENT if this request has changed nothing. After any other error, the
            outcome is unknown.
    """
    transaction_id, number = split_tag(tag)
    async with ids.locked(transaction_id) as stored:
        if stored is not None and (stored.principal != principal or stored.name):
            raise RpcError(
                common_pb2.ERROR_REASON_NOT_AUTHORIZED,
                f"the transaction belongs to another client (transaction=`{transaction_id.hex()}`)",
            )
        record = await _numbered(ids, stored, number)
        if record is None:
            return pb.EndTransactionResponse(state=State.FORGOTTEN.value)
        if record.state is not State.COMMITTED:
            try:
                record = with_participants(record, participants)
            except TooManyParticipants as error:
                if record.state is State.OPEN and outcome is State.COMMITTED:
                    raise invalid_argument(str(error)) from None
                # A participant that is not listed in an abort learns of the abort when it asks the coordinator.
        if record.state is State.OPEN:
            record = decided(record, outcome)
        if record != stored:
            await ids.store(record)
    is_settled = await ids.wait_settled(transaction_id)
    return pb.EndTransactionResponse(state=record.state.value, settled=is_settled, abort_cause=record.reported_cause)


async def join(ids: IdShard, tag: bytes, participant: Participant) -> pb.JoinTransactionResponse:
    """Returns the state of the transaction, and registers the participant if it is open. Raises RpcError."""
    transaction_id, number = split_tag(tag)
    async with ids.locked(transaction_id) as stored:
        record = await _numbered(ids, stored, number)
        if record is None:
            return pb.JoinTransactionResponse(state=State.FORGOTTEN.value)
        if record.state is State.OPEN:
            # If there are too many participants, a commit will be rejected, and this participant keeps asking for the
            # outcome.
            with suppress(TooManyParticipants):
                record = with_participants(record, [participant])
            if record != stored:
                await ids.store(record)
        time_left_ms = round(1000 * ids.time_left_s(transaction_id))
    return pb.JoinTransactionResponse(state=record.state.value, time_left_ms=time_left_ms)


async def _numbered(ids: IdShard, stored: TransactionRecord | None, number: int) -> TransactionRecord | None:
    """Returns the record of a locked id's transaction with this number, or None if that transaction is forgotten.

    If the number is the next one, the result is a new open transaction that is not stored yet.
    """
    if stored is not None and number == stored.number:
        return stored
    if stored is None or not is_next(stored, number):
        await ids.check_newest()
        return None
    if not await ids.wait_settled(stored.id):
        raise _unsettled(stored)
    return opened(stored, ids.now_us())


async def abort(ids: IdShard, transaction_id: bytes, cause: str, *, release: bool) -> pb.TransactionInfo:
    """Aborts the id's open transaction for an operator. With `release`, also forgets the id. Raises RpcError."""
    async with ids.locked(transaction_id) as record:
        if record is not None and record.state is State.OPEN:
            record = aborted_by_broker(record, cause)
            await ids.store(record)
        else:
            await ids.check_newest()
        if record is None or not (release or record.state is State.ABORTED):
            raise operation_refused(
                "the id has no open transaction: see `magnetar transactions list` "
                f"(transaction=`{transaction_id.hex()}`)"
            )
        is_settled = await ids.wait_settled(transaction_id)
        if release:
            if not is_settled:
                raise _unsettled(record)
            await ids.forget(transaction_id)
        return describe(ids, record)


def describe(ids: IdShard, record: TransactionRecord) -> pb.TransactionInfo:
    return pb.TransactionInfo(
        record=encode_record(replace(record, participants=frozenset())),
        unsettled=encode_participants(ids.unsettled(record.id)),
        age_ms=max(0, ids.now_us() - record.started_us) // 1000 if record.number else 0,
    )


def _unsettled(record: TransactionRecord) -> RpcError:
    return unavailable(
        f"some shards have not yet stored the outcome of the id's transaction: try again (id=`{record.id.hex()}`)",
        retry_after_ms=RETRY_AFTER_MS,
    )
