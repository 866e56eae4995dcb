"""The coordinator's record of a transaction id, and the decisions that change it.

An id runs one transaction at a time, and its record describes the latest one:

    UNUSED ──▶ OPEN ──▶ COMMITTED or ABORTED ──▶ OPEN, with the next number, once all participants have settled

A native client does not announce its transactions. The coordinator learns of one when the client ends it, or when a
participant asks about it. One write may therefore open and decide a transaction.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple

from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.tags import tag_of

PARTICIPANTS_MAX = 2_048
"""Twice the maximum number of partitions of a topic, which leaves room for other topics and for consumer groups."""
NATIVE_TIMEOUT_MS_MAX = 300_000
RECOVERED_S_MIN = 10.0
"""A new coordinator leaves a transaction open for at least this long, because the client must first find it."""

NATIVE_IDLE_US = 3_600 * 1_000_000
NAMED_IDLE_US = 7 * 24 * 3_600 * 1_000_000
CROWDED_IDLE_US = 24 * 3_600 * 1_000_000
"""How long an idle id is kept: for a native client, for a Kafka producer, and for either while the table is full."""

TIMEOUT = "timeout"
OPERATOR = "operator"
RESTORE = "restore"
"""The causes for which a broker aborts a transaction."""


class State(Enum):
    """The state of a transaction. FORGOTTEN appears only in responses."""

    UNUSED = pb.TRANSACTION_STATE_UNSPECIFIED
    OPEN = pb.TRANSACTION_STATE_OPEN
    COMMITTED = pb.TRANSACTION_STATE_COMMITTED
    ABORTED = pb.TRANSACTION_STATE_ABORTED
    FORGOTTEN = pb.TRANSACTION_STATE_FORGOTTEN


class Participant(NamedTuple):
    """A shard that a transaction has used."""

    topic: str
    shard_id: int


class TooManyParticipants(ValueError):
    def __init__(self, count: int) -> None:
        super().__init__(f"the transaction uses too many shards: split it (shards=`{count}` max=`{PARTICIPANTS_MAX}`)")


@dataclass(frozen=True, slots=True)
class TransactionRecord:
    """An id and its latest transaction. `transactions.proto` describes the fields."""

    id: bytes
    principal: str
    timeout_ms: int
    number: int = 0
    state: State = State.UNUSED
    started_us: int = 0
    participants: frozenset[Participant] = frozenset()
    used_us: int = 0
    abort_cause: str = ""
    name: str = ""
    producer_id: int = -1
    epoch: int = -1
    previous_producer_id: int = -1
    previous_epoch: int = -1
    last_aborted: int = 0

    @property
    def tag(self) -> bytes:
        return tag_of(self.id, self.number)

    @property
    def is_decided(self) -> bool:
        return self.state in (State.COMMITTED, State.ABORTED)

    @property
    def reported_cause(self) -> str:
        """The abort cause for native clients and metrics, for which a restore counts as an operator's abort."""
        return OPERATOR if self.abort_cause == RESTORE else self.abort_cause


def is_next(record: TransactionRecord, number: int) -> bool:
    """Returns whether a request with this number begins the id's next transaction.

    This is never the case for a Kafka producer's id, because such a producer opens each transaction explicitly at the
    coordinator.
    """
    return number == record.number + 1 and record.state is not State.OPEN and not record.name


def opened(record: TransactionRecord, now_us: int) -> TransactionRecord:
    """Begins the next transaction.

    The latest transaction must be settled, because the new record no longer contains its outcome.
    """
    assert record.state is not State.OPEN
    return replace(
        record,
        number=record.number + 1,
        state=State.OPEN,
        started_us=now_us,
        participants=frozenset(),
        abort_cause="",
    )


def with_participants(record: TransactionRecord, participants: Iterable[Participant]) -> TransactionRecord:
    """Adds participants. Raises TooManyParticipants."""
    united = record.participants.union(participants)
    if len(united) > PARTICIPANTS_MAX:
        raise TooManyParticipants(len(united))
    return replace(record, participants=united)


def decided(record: TransactionRecord, outcome: State) -> TransactionRecord:
    """Commits or aborts the open transaction."""
    assert record.state is State.OPEN
    last_aborted = record.number if outcome is State.ABORTED else record.last_aborted
    return replace(record, state=outcome, last_aborted=last_aborted)


def aborted_by_broker(record: TransactionRecord, cause: str) -> TransactionRecord:
    """Aborts the open transaction without its client.

    A Kafka producer gets a new epoch. Its requests carry no transaction number. With the old epoch, the producer could
    unknowingly continue in the next transaction, and commit only the messages that it sent after the abort.
    """
    aborted = replace(decided(record, State.ABORTED), abort_cause=cause)
    if not record.name:
        return aborted
    return replace(
        aborted, previous_producer_id=record.producer_id, previous_epoch=record.epoch, epoch=record.epoch + 1
    )


def recovered_time_left_s(record: TransactionRecord, now_us: int) -> float:
    """Returns how long a new coordinator leaves a transaction open. Its clock may differ from its predecessor's."""
    timeout_s = record.timeout_ms / 1000
    return min(timeout_s, max(RECOVERED_S_MIN, timeout_s - (now_us - record.started_us) / 1e6))


def is_expired(record: TransactionRecord, now_us: int, *, is_crowded: bool) -> bool:
    """Returns whether a settled id has been idle for so long that it may be forgotten."""
    idle_us = NAMED_IDLE_US if record.name else NATIVE_IDLE_US
    return now_us - record.used_us >= (min(idle_us, CROWDED_IDLE_US) if is_crowded else idle_us)


# --- the stored form ---


def encode_participants(participants: Iterable[Participant]) -> list[pb.TransactionParticipant]:
    return [pb.TransactionParticipant(topic=topic, shard_id=shard_id) for topic, shard_id in sorted(participants)]


def decode_participants(messages: Iterable[pb.TransactionParticipant]) -> frozenset[Participant]:
    return frozenset(Participant(one.topic, one.shard_id) for one in messages)


def encode_record(record: TransactionRecord) -> pb.TransactionRecord:
    stored = pb.TransactionRecord(
        id=record.id,
        principal=record.principal,
        timeout_ms=record.timeout_ms,
        number=record.number,
        state=record.state.value,
        started_us=record.started_us,
        participants=encode_participants(record.participants),
        used_us=record.used_us,
        abort_cause=record.abort_cause,
        last_aborted=record.last_aborted,
    )
    if record.name:
        stored.name, stored.producer_id, stored.epoch = record.name, record.producer_id, record.epoch
        stored.previous_producer_id, stored.previous_epoch = record.previous_producer_id, record.previous_epoch
    return stored


def decode_record(stored: pb.TransactionRecord) -> TransactionRecord:
    record = TransactionRecord(
        id=stored.id,
        principal=stored.principal,
        timeout_ms=stored.timeout_ms,
        number=stored.number,
        state=State(stored.state),
        started_us=stored.started_us,
        participants=decode_participants(stored.participants),
        used_us=stored.used_us,
        abort_cause=stored.abort_cause,
        last_aborted=stored.last_aborted,
    )
    if not stored.name:
        return record
    return replace(
        record,
        name=stored.name,
        producer_id=stored.producer_id,
        epoch=stored.epoch,
        previous_producer_id=stored.previous_producer_id,
        previous_epoch=stored.previous_epoch,
    )
