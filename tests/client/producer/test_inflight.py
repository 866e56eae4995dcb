"""The chain of a producer in a shard: what is sent again, in which order, and what is not."""

from collections.abc import Callable, Iterator

import pytest

from magnetar.client._core.stored_sequences import StoredSequences
from magnetar.client._producer.batching import Batch
from magnetar.client._producer.inflight import Known, ParentRange, ProducerChain, covered_by_parents, regroup
from magnetar.client.errors import InvalidArgument
from magnetar.wire.batch import parse_header

PRODUCER = bytes(16)
WINDOW = 1 << 20

Send = Callable[..., Batch]


@pytest.fixture
def chain() -> Iterator[ProducerChain]:
    chain = ProducerChain()
    yield chain
    chain.check()


def make(first: int, count: int, *, numbered: bool = False, slot: int = 0) -> Batch:
    batch = Batch(1, 1 << 20, slot=slot)
    batch.numbered = numbered
    batch.first = first
    for number in range(count):
        batch.append(20, b"%d" % (first + number), None, slot, None, None)
    batch.seal()
    return batch


def send(chain: ProducerChain, first: int, count: int = 1) -> Batch:
    batch = make(first, count)
    batch.encode(producer_id=PRODUCER, epoch=0, previous=chain.sent_last, codec=0)
    chain.sent(batch)
    chain.check()
    return batch


def test_each_batch_follows_the_one_sent_before(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    batches = [send(chain, 0, 3), send(chain, 10), send(chain, 11, 2)]
    assert [batch.previous for batch in batches] == [-1, 2, 10]


def test_an_answer_ends_everything_up_to_it(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    batches = [send(chain, 0, 3), send(chain, 3, 2), send(chain, 5)]
    assert chain.store(StoredSequences(0, 4, 100)) == batches[:2]
    assert [batch.offset for batch in batches] == [100, 103, None]
    assert not batches[2].ended
    assert chain.unanswered == len(batches[2].data)


def test_the_next_opening_reports_what_is_stored_and_the_rest_is_sent_again_behind_it(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    batches = [send(chain, 0, 3), send(chain, 3, 2), send(chain, 5), send(chain, 6)]
    chain.lost()
    assert chain.unanswered == 0
    assert chain.opened(4, [StoredSequences(0, 2, 50), StoredSequences(3, 4, 60)], WINDOW) == batches[:2]
    assert [batch.offset for batch in batches[:2]] == [50, 60]
    assert chain.resend() is batches[2]
    assert chain.resend() is batches[3]
    assert chain.resend_size() == 0
    assert [parse_header(batch.data).previous for batch in batches[2:]] == [4, 5]


def test_sequences_that_an_earlier_producer_used_are_replaced(chain: ProducerChain) -> None:
    """The owner that was replaced knew of sequences up to 1; its successor has up to 4, and none of these batches."""
    chain.opened(1, [], WINDOW)
    batches = [send(chain, 2, 2), send(chain, 4), send(chain, 5)]
    assert chain.renumber(4, 6) == 10
    assert chain.opened(4, [StoredSequences(2, 4, 70)], WINDOW) == []
    assert [chain.resend() for _ in batches] == batches
    assert [(parse_header(batch.data).previous, batch.first, batch.last) for batch in batches] == [
        (4, 6, 7),
        (7, 8, 8),
        (8, 9, 9),
    ]
    assert [parse_header(batch.data).last for batch in batches] == [7, 8, 9]
    assert chain.store(StoredSequences(6, 9, 100)) == batches


def test_free_sequences_and_those_of_the_user_are_kept(chain: ProducerChain) -> None:
    chain.opened(1, [], WINDOW)
    free = send(chain, 9)
    assert chain.renumber(4, 10) == 10
    assert (free.first, parse_header(free.data).last) == (9, 9)
    users = ProducerChain()
    users.opened(-1, [], WINDOW)
    batch = make(2, 1, numbered=True)
    batch.encode(producer_id=PRODUCER, epoch=2, previous=-1, codec=0)
    users.sent(batch)
    assert users.renumber(4, 5) == 5
    assert users.opened(4, [StoredSequences(2, 2, 70)], WINDOW) == [batch]
    assert batch.offset == 70


def test_a_batch_stored_long_ago_has_no_offset(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    batch = send(chain, 0)
    chain.lost()
    chain.opened(7, [StoredSequences(5, 7, 90)], WINDOW)
    assert batch.ended
    assert batch.offset_of(0) is None


def test_a_producer_that_the_broker_forgot_begins_a_new_chain(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    send(chain, 0)
    chain.store(StoredSequences(0, 0, 0))
    batch = send(chain, 1)
    chain.lost()
    chain.opened(-1, [], WINDOW)
    assert chain.resend() is batch
    assert parse_header(batch.data).previous == -1


def test_a_loss_while_sending_again_keeps_the_order(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    batches = [send(chain, n) for n in range(4)]
    chain.lost()
    chain.opened(-1, [], WINDOW)
    chain.resend()
    chain.resend()
    chain.lost()
    chain.opened(0, [], WINDOW)
    assert [chain.resend() for _ in range(3)] == batches[1:]
    assert [batch.previous for batch in batches[1:]] == [0, 1, 2]


def test_a_refused_batch_fails_alone_and_those_behind_close_the_gap(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    batches = [send(chain, n) for n in range(4)]
    error = InvalidArgument("no")
    assert chain.reject(1, error) == [batches[1]]
    assert batches[1].error is error
    chain.lost()
    chain.opened(0, [], WINDOW)
    assert [chain.resend() for _ in range(2)] == batches[2:]
    assert [batch.previous for batch in batches[2:]] == [0, 2]
    assert chain.reject(99, error) == []


def test_the_window_lets_a_batch_larger_than_itself_go_alone(chain: ProducerChain) -> None:
    chain.opened(-1, [], 200)
    assert chain.fits(5000)
    send(chain, 0)
    assert chain.fits(200 - chain.unanswered)
    assert not chain.fits(201 - chain.unanswered)
    chain.store(StoredSequences(0, 0, 0))
    assert chain.fits(5000)


def test_user_sequences_that_were_sent_before_are_known(chain: ProducerChain) -> None:
    chain.opened(4, [], WINDOW)
    assert chain.runs(make(5, 3, numbered=True)) == [(Known.NEW, [])]
    assert chain.runs(make(3, 4, numbered=True)) == [(Known.SENT, [0, 1]), (Known.NEW, [2, 3])]
    assert chain.runs(make(0, 2)) == [(Known.NEW, [])]


def test_user_sequences_stored_in_a_parent_are_known_by_slot(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW, [ParentRange(0, 99, 6, 0), ParentRange(100, 199, 2, 0)])
    assert chain.runs(make(5, 3, numbered=True, slot=50)) == [(Known.IN_PARENT, [0, 1]), (Known.NEW, [2])]
    assert chain.runs(make(5, 3, numbered=True, slot=150)) == [(Known.NEW, [0, 1, 2])]


def test_a_duplicate_ends_with_the_offsets_of_the_original_once_that_is_stored(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    send(chain, 0, 4)
    again = make(2, 2, numbered=True)
    assert chain.respond_later(again) == []
    assert again in chain.store(StoredSequences(0, 3, 10))
    assert [again.offset_of(i) for i in range(2)] == [12, 13]


def test_a_duplicate_of_something_older_than_sixteen_batches_has_no_offset(chain: ProducerChain) -> None:
    chain.opened(-1, [], WINDOW)
    for number in range(20):
        send(chain, number)
        chain.store(StoredSequences(number, number, 100 + number))
    old, young = make(2, 1, numbered=True), make(10, 1, numbered=True)
    assert chain.respond_later(old) == [old]
    assert chain.respond_later(young) == [young]
    assert (old.offset_of(0), young.offset_of(0)) == (None, 110)


def test_regrouping_sends_each_key_to_one_shard_in_order(chain: ProducerChain) -> None:
    batch = Batch(1, 1 << 20)
    batch.first = 0
    for number, slot in enumerate([10, 200, 11, 201, 10]):
        batch.append(20, b"%d" % number, b"k%d" % slot, slot, None, None)
    batch.seal()
    batch.encode(producer_id=PRODUCER, epoch=0, previous=-1, codec=0)
    low, high = regroup(batch, lambda slot: 2 if slot < 100 else 3)
    assert (low.shard, low.payloads, high.shard, high.payloads) == (2, [b"0", b"2", b"4"], 3, [b"1", b"3"])
    assert low.parent_last == high.parent_last == 4
    parents = [ParentRange(0, 99, 4, 0), ParentRange(100, 299, -1, 0)]
    assert covered_by_parents(low, parents, 0)
    assert not covered_by_parents(high, parents, 0)


def test_what_was_never_sent_is_not_covered_by_a_parent(chain: ProducerChain) -> None:
    (part,) = regroup(make(0, 2), lambda slot: 5)
    assert not covered_by_parents(part, [ParentRange(0, 65535, 1000, 0)], 0)


@pytest.mark.parametrize("numbered", [False, True])
def test_only_the_users_sequences_count_if_an_earlier_producer_of_the_name_stored_them(numbered: bool) -> None:
    """The library begins at an owner that was replaced and knows less than is stored: both producers used 100."""
    batch = make(100, 1, numbered=numbered)
    batch.encode(producer_id=PRODUCER, epoch=2, previous=-1, codec=0)
    (part,) = regroup(batch, lambda slot: 5)
    assert covered_by_parents(part, [ParentRange(0, 65535, 120, 1)], 2) == numbered
    assert covered_by_parents(part, [ParentRange(0, 65535, 120, 2)], 2)


def test_user_sequences_stay_with_their_messages_when_regrouped(chain: ProducerChain) -> None:
    batch = Batch(1, 1 << 20)
    batch.numbered, batch.first = True, 7
    for slot in (1, 1, 200, 1):
        batch.append(20, b"", b"k", slot, None, None)
    batch.seal()
    parts = regroup(batch, lambda slot: 2 if slot < 100 else 3)
    assert [(part.shard, part.first, part.last) for part in parts] == [(2, 7, 8), (3, 9, 9), (2, 10, 10)]
