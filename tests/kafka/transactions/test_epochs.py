"""The rules for the epochs of a transactional.id that are hard to reach through a broker."""

from dataclasses import replace

import pytest

from magnetar.catalog.partitions import PARTITIONS_MAX
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.transactions import epochs
from magnetar.kafka.transactions.epochs import EPOCH_MAX, NO_PAIR, Pair, Rejected, pair_of
from magnetar.transactions.records import (
    PARTICIPANTS_MAX,
    TIMEOUT,
    Participant,
    State,
    TransactionRecord,
    aborted_by_broker,
)

SHARD = Participant("public/default/orders", 1)
LAST, ROTATED = Pair(7, EPOCH_MAX), Pair(8, 0)
UNUSED = TransactionRecord(bytes(16), "token:app", 1_000, name="transfers", producer_id=7, epoch=EPOCH_MAX)
OPEN = epochs.added(UNUSED, LAST, [SHARD], 0)


def init(record: TransactionRecord, pair: Pair) -> TransactionRecord:
    return epochs.initialized(epochs.fenced(record, pair), pair, 1_000, ROTATED.producer_id)


def end(record: TransactionRecord, pair: Pair, outcome: State, *, version: int = 2) -> TransactionRecord:
    return epochs.ended(record, pair, outcome, 0, raises_epoch=version == 2, unused_id=ROTATED.producer_id)


@pytest.mark.parametrize("record", [UNUSED, OPEN, aborted_by_broker(OPEN, TIMEOUT)])
@pytest.mark.parametrize("pair", [NO_PAIR, LAST])
def test_the_producer_id_changes_after_the_last_epoch(record, pair):
    assert pair_of(init(record, pair)) == ROTATED
    assert pair_of(init(init(record, LAST), LAST)) == ROTATED


@pytest.mark.parametrize("version", [1, 2])
def test_the_commit_that_changed_the_producer_id_can_be_repeated_in_both_versions(version):
    committed = end(OPEN, LAST, State.COMMITTED)
    assert pair_of(committed) == ROTATED
    assert end(committed, LAST, State.COMMITTED, version=version) == committed


def test_the_epoch_that_is_reserved_for_fencing_is_never_used():
    timed_out = aborted_by_broker(OPEN, TIMEOUT)
    assert pair_of(end(timed_out, LAST, State.ABORTED)) == ROTATED
    with pytest.raises(Rejected, match="PRODUCER_FENCED"):
        epochs.added(timed_out, pair_of(timed_out), [SHARD], 0)


def test_a_request_without_a_pair_is_not_taken_for_the_previous_pair():
    committed = end(OPEN, LAST, State.COMMITTED, version=1)
    with pytest.raises(Rejected, match="INVALID_PRODUCER_ID_MAPPING"):
        end(committed, NO_PAIR, State.COMMITTED)


def test_a_delayed_init_cannot_erase_the_outcome_of_a_later_transaction():
    first = Pair(7, 0)
    record = init(replace(UNUSED, epoch=0), first)
    record = end(epochs.added(record, Pair(7, 1), [SHARD], 0), Pair(7, 1), State.COMMITTED, version=1)
    with pytest.raises(Rejected, match="PRODUCER_FENCED"):
        init(record, first)


def test_a_transaction_can_use_all_partitions_of_the_largest_topic_besides_another_shard():
    partitions = [Participant("largest", number) for number in range(PARTITIONS_MAX)]
    assert epochs.added(OPEN, LAST, partitions, 0).participants == {SHARD, *partitions}


def test_too_many_partitions_are_rejected():
    with pytest.raises(Rejected) as raised:
        epochs.added(OPEN, LAST, [Participant("other", number) for number in range(PARTICIPANTS_MAX)], 0)
    assert raised.value.code is ErrorCode.POLICY_VIOLATION
