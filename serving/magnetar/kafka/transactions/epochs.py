"""How the requests of a Kafka producer change the record of its transactional.id.

A producer identifies itself by a *pair*: its producer id and its epoch. Only the record's current pair may change a
transaction, so raising the epoch fences the producer.

1. InitProducerId aborts the open transaction and raises the epoch. A new transactional.id starts at epoch 0, and Flink
   relies on that to find the first transactional.id that it has not used yet.
2. The first request that adds a participant opens a transaction, and EndTxn decides it.
3. With transaction version 2 (KIP-890), a batch or an offset commit adds its participant implicitly, and every EndTxn
   raises the epoch. A delayed request of an earlier transaction then fails because of its epoch.
4. If the epoch was raised by the producer's own request or by a timeout, the record keeps the *previous pair* until the
   next transaction opens. A producer that still has the previous pair may repeat the request that raised the epoch, or
   may initialize again. If another producer has taken over the transactional.id, there is no previous pair.

Each function returns the record to store, or the same record if the request changes nothing.

Pure: this module does no I/O.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.authorization import ANONYMOUS
from magnetar.transactions.records import (
    RESTORE,
    Participant,
    State,
    TooManyParticipants,
    TransactionRecord,
    decided,
    opened,
    with_participants,
)

NAME_LENGTH_MAX = 1_000
"""The maximum length of a transactional.id."""

EPOCH_MAX = 32_766
"""The highest epoch that a producer receives. The protocol has room for one more, which is reserved for fencing."""

ABORTED_BY_RESTORE = ErrorCode.UNKNOWN_PRODUCER_ID
"""The error after a merged restore has aborted the transaction. `connections.code_for_client` decides who gets it."""


class Pair(NamedTuple):
    producer_id: int
    epoch: int


NO_PAIR = Pair(-1, -1)


class TransactionalProducer(NamedTuple):
    """The sender of a request.

    Attributes:
        name: The transactional.id.
        principal: The client's principal, or "" if the client may use the id whichever principal owns it.
    """

    name: str
    pair: Pair
    principal: str


class Rejected(Exception):
    """The request has changed nothing, and the client gets this error code."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


def pair_of(record: TransactionRecord) -> Pair:
    return Pair(record.producer_id, record.epoch)


def previous_pair_of(record: TransactionRecord) -> Pair:
    return Pair(record.previous_producer_id, record.previous_epoch)


def may_use(record: TransactionRecord, principal: str) -> bool:
    """Returns whether the principal may use the id. Any client can act as `anonymous`, so its ids are not protected."""
    return not principal or record.principal in (principal, ANONYMOUS)


def checked_owner(record: TransactionRecord | None, producer: TransactionalProducer) -> TransactionRecord:
    """Returns the record if it exists and the producer's principal may use it. Raises Rejected."""
    if record is None:
        raise Rejected(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if not may_use(record, producer.principal):
        raise Rejected(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    return record


def may_need_producer_id(record: TransactionRecord | None) -> bool:
    """Returns whether `initialized` or `ended` may use their argument `unused_id` for this record."""
    return record is None or record.epoch >= EPOCH_MAX


# --- InitProducerId ---


def fenced(record: TransactionRecord, pair: Pair) -> TransactionRecord:
    """The first step of InitProducerId: aborts the open transaction, if there is one. Raises Rejected.

    Args:
        pair: The pair that the producer has used so far, or NO_PAIR for a producer that has just started.
    """
    if pair not in (NO_PAIR, pair_of(record), previous_pair_of(record)):
        raise Rejected(ErrorCode.PRODUCER_FENCED)
    if record.state is not State.OPEN:
        return record
    return _with_pairs(decided(record, State.ABORTED), Pair(record.producer_id, record.epoch + 1), pair)


def initialized(record: TransactionRecord, pair: Pair, timeout_ms: int, unused_id: int) -> TransactionRecord:
    """The second step of InitProducerId: begins an epoch without a transaction.

    The latest transaction must be settled.
    """
    assert record.state is not State.OPEN
    is_repeated = _is_previous(record, pair) and record.epoch <= EPOCH_MAX
    following = pair_of(record) if is_repeated else _next_pair(record, unused_id)
    unused = replace(
        record,
        timeout_ms=timeout_ms,
        # A decided transaction's number is not reused, because its outcome must never change.
        number=record.number + record.is_decided,
        state=State.UNUSED,
        participants=frozenset(),
        abort_cause="",
    )
    return _with_pairs(unused, following, pair)


# --- AddPartitionsToTxn, AddOffsetsToTxn and the requests of participants ---


def added(
    record: TransactionRecord, pair: Pair, participants: Collection[Participant], now_us: int
) -> TransactionRecord:
    """Adds participants to the open transaction, or opens the next one. Raises Rejected."""
    _check_pair(record, pair)
    if record.state is not State.OPEN:
        record = _opened(record, now_us)
    try:
        return with_participants(record, participants)
    except TooManyParticipants:
        raise Rejected(ErrorCode.POLICY_VIOLATION) from None


def joined(
    record: TransactionRecord, pair: Pair, participant: Participant, now_us: int, *, is_implicit: bool
) -> TransactionRecord:
    """Checks that the participant belongs to the producer's open transaction. Raises Rejected.

    Args:
        is_implicit: Whether the request may add the participant. Such a request opens only the first transaction of an
            epoch, because it might otherwise be a delayed request of the transaction that has just ended.
    """
    _check_pair(record, pair)
    if record.state is State.OPEN and participant in record.participants:
        return record
    if is_implicit and (record.state is State.OPEN or _is_epoch_unused(record)):
        return added(record, pair, [participant], now_us)
    raise Rejected(ErrorCode.INVALID_TXN_STATE)


# --- EndTxn ---


def ended(
    record: TransactionRecord, pair: Pair, outcome: State, now_us: int, *, raises_epoch: bool, unused_id: int
) -> TransactionRecord:
    """Decides the open transaction, or confirms the outcome of the latest one. Raises Rejected."""
    if _is_previous(record, pair) and record.state is outcome:
        if raises_epoch and record.epoch > EPOCH_MAX:
            return _with_pairs(record, _next_pair(record, unused_id), pair)
        return record
    if _is_previous(record, pair) and record.is_decided and not record.abort_cause:
        raise Rejected(ErrorCode.INVALID_TXN_STATE)
    _check_pair(record, pair)
    if _is_epoch_unused(record):
        if outcome is State.COMMITTED:
            raise Rejected(ErrorCode.INVALID_TXN_STATE)
        if not raises_epoch:
            return record
        # A batch may still be in flight, and only a new epoch makes the shard reject it.
        record = _opened(record, now_us)
    if record.state is State.OPEN:
        record = decided(record, outcome)
    elif record.state is not outcome:
        raise Rejected(ErrorCode.INVALID_TXN_STATE)
    return _with_pairs(record, _next_pair(record, unused_id), pair) if raises_epoch else record


def _check_pair(record: TransactionRecord, pair: Pair) -> None:
    if pair == pair_of(record) and pair.epoch <= EPOCH_MAX:
        return
    if _is_previous(record, pair) and record.abort_cause:
        # Unlike a fenced producer, this one may initialize again.
        raise Rejected(ABORTED_BY_RESTORE if record.abort_cause == RESTORE else ErrorCode.INVALID_PRODUCER_EPOCH)
    is_known = pair.producer_id >= 0 and pair.producer_id in (record.producer_id, record.previous_producer_id)
    raise Rejected(ErrorCode.PRODUCER_FENCED if is_known else ErrorCode.INVALID_PRODUCER_ID_MAPPING)


def _is_previous(record: TransactionRecord, pair: Pair) -> bool:
    return pair != NO_PAIR and pair == previous_pair_of(record)


def _is_epoch_unused(record: TransactionRecord) -> bool:
    """Returns whether no transaction has been opened in the current epoch."""
    return record.state is State.UNUSED or previous_pair_of(record) != NO_PAIR


def _opened(record: TransactionRecord, now_us: int) -> TransactionRecord:
    return replace(opened(record, now_us), previous_producer_id=NO_PAIR.producer_id, previous_epoch=NO_PAIR.epoch)


def _next_pair(record: TransactionRecord, unused_id: int) -> Pair:
    return Pair(unused_id, 0) if record.epoch >= EPOCH_MAX else Pair(record.producer_id, record.epoch + 1)


def _with_pairs(record: TransactionRecord, current: Pair, previous: Pair) -> TransactionRecord:
    """Moves the record to an epoch in which no transaction has been aborted."""
    return replace(
        record,
        producer_id=current.producer_id,
        epoch=current.epoch,
        previous_producer_id=previous.producer_id,
        previous_epoch=previous.epoch,
        last_aborted=0,
    )
