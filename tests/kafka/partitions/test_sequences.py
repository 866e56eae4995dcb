"""The sequences of Kafka's producers: rules one by one, then clients with faults against the shard's real table."""

import math
import random
from collections import deque
from dataclasses import dataclass, field

import pytest

from magnetar.kafka.partitions.sequences import GAP_S, SEQUENCES, CheckedBatch, KafkaSequences, ProducerOrder, table_id
from magnetar.shard.producers.dedup import UNNAMED_IDLE_US, PersistedBatch, ProducerTable, Verdict

PRODUCER = table_id(7)


@dataclass
class Shard:
    """A table with its log, whose batches are stored when the test says so."""

    table: ProducerTable = field(default_factory=ProducerTable)
    log: list[tuple[PersistedBatch, object]] = field(default_factory=list)
    queue: deque[tuple[PersistedBatch, object]] = field(default_factory=deque)
    openings: int = 0
    end: int = 0
    queued_end: int = 0
    now_s: float = 0.0
    taken_s: float = -math.inf

    def open(self, epoch: int = 0) -> int:
        self.openings += 1
        assert self.table.open(PRODUCER, epoch, self.openings, self.now_us).ready
        return self.openings

    @property
    def now_us(self) -> int:
        return int(self.now_s * 1_000_000)

    def send(
        self, order: ProducerOrder, opening: int, sequences: KafkaSequences, content: object = None
    ) -> CheckedBatch:
        checked = order.check(self.table, opening, sequences, self.now_s, self.taken_s)
        if checked.verdict is Verdict.APPEND:
            batch = checked.batch
            self.table.push(batch)
            stored = PersistedBatch(PRODUCER, sequences.epoch, batch.first_sequence, batch.last, self.queued_end)
            self.queue.append((stored, content))
            self.queued_end += sequences.records
        return checked

    def persist(self, batches: int = 1_000) -> None:
        group = [self.queue.popleft() for _ in range(min(batches, len(self.queue)))]
        if group:
            last = group[-1][0]
            self.end = last.first_offset + last.last_sequence - last.first_sequence + 1
            self.table.persisted([batch for batch, _ in group], self.end, self.now_us)
            self.log += group

    def take_over(self) -> None:
        """What was queued is lost; the new owner builds its table from the log."""
        self.taken_s = self.now_s
        self.queue.clear()
        self.queued_end = self.end
        self.table = ProducerTable()
        for batch, _ in self.log:
            end = batch.first_offset + batch.last_sequence - batch.first_sequence + 1
            self.table.replay(batch, end, self.now_us)


@pytest.fixture
def shard() -> Shard:
    return Shard()


@pytest.fixture
def order() -> ProducerOrder:
    return ProducerOrder(PRODUCER)


def test_a_chain_is_appended_and_what_comes_again_has_its_offset(shard: Shard, order: ProducerOrder) -> None:
    opening = shard.open()
    assert shard.send(order, opening, KafkaSequences(0, 0, 10)).verdict is Verdict.APPEND
    assert shard.send(order, opening, KafkaSequences(0, 10, 5)).verdict is Verdict.APPEND
    assert shard.send(order, opening, KafkaSequences(0, 10, 5)).verdict is Verdict.PENDING
    shard.persist()
    again = shard.send(order, opening, KafkaSequences(0, 10, 5))
    assert (again.verdict, again.offset) == (Verdict.DUPLICATE, 10)


def test_the_sequence_after_the_greatest_is_0_also_inside_a_batch(shard: Shard, order: ProducerOrder) -> None:
    opening = shard.open()
    for first, records in [(SEQUENCES - 10, 4), (SEQUENCES - 6, 9), (3, 2), (5, 1)]:
        assert shard.send(order, opening, KafkaSequences(0, first, records)).verdict is Verdict.APPEND
    shard.persist()
    assert shard.send(order, opening, KafkaSequences(0, SEQUENCES - 6, 9)).offset == 4
    assert shard.send(order, opening, KafkaSequences(0, 3, 2)).offset == 13


def test_a_new_epoch_begins_at_0_and_ends_the_one_before(shard: Shard, order: ProducerOrder) -> None:
    old = shard.open(epoch=0)
    assert shard.send(order, old, KafkaSequences(0, 0, 10)).verdict is Verdict.APPEND
    shard.persist()
    new = shard.open(epoch=1)
    assert shard.send(order, new, KafkaSequences(1, 3, 1)).verdict is Verdict.OUT_OF_ORDER
    assert shard.send(order, new, KafkaSequences(1, 0, 3)).verdict is Verdict.APPEND
    assert shard.send(order, old, KafkaSequences(0, 10, 1)).verdict is Verdict.FENCED


def test_a_forgotten_producer_goes_on_at_any_sequence(shard: Shard, order: ProducerOrder) -> None:
    opening = shard.open()
    assert shard.send(order, opening, KafkaSequences(0, 0, 7)).verdict is Verdict.APPEND
    shard.persist()
    shard.table.close(PRODUCER, opening)
    assert shard.table.forget(UNNAMED_IDLE_US + 1) == 1
    assert shard.send(order, shard.open(), KafkaSequences(0, 7, 1)).verdict is Verdict.APPEND


def test_a_new_owner_waits_a_while_for_the_first_batch_of_a_producer(shard: Shard, order: ProducerOrder) -> None:
    shard.taken_s, opening = 0.0, shard.open()
    later = KafkaSequences(0, 5, 5)
    assert shard.send(order, opening, later).too_early
    assert shard.send(order, opening, KafkaSequences(0, 0, 5)).verdict is Verdict.APPEND
    assert shard.send(order, opening, later).verdict is Verdict.APPEND
    other = Shard(taken_s=0.0, now_s=GAP_S - 1)
    opening = other.open()
    assert other.send(order, opening, later).too_early
    other.now_s += 1
    assert other.send(order, opening, later).verdict is Verdict.APPEND


def test_a_lower_sequence_without_a_known_offset_is_no_duplicate(shard: Shard, order: ProducerOrder) -> None:
    opening = shard.open()
    assert shard.send(order, opening, KafkaSequences(0, 7, 1)).verdict is Verdict.APPEND
    shard.persist()
    lower = shard.send(order, opening, KafkaSequences(0, 0, 7))
    assert (lower.verdict, lower.too_early) == (Verdict.OUT_OF_ORDER, False)


def test_batches_after_a_refused_one_wait_for_it(shard: Shard, order: ProducerOrder) -> None:
    """The table knows nothing of the producer, so it would accept any of them."""
    first, second, third = (KafkaSequences(0, at, 5) for at in (SEQUENCES - 5, 0, 5))
    order.refuse(first)
    opening = shard.open()
    for later in (second, third):
        checked = shard.send(order, opening, later)
        assert (checked.verdict, checked.too_early) == (Verdict.OUT_OF_ORDER, True)
        order.refuse(later)
    for batch in (first, second, third):
        assert shard.send(order, opening, batch).verdict is Verdict.APPEND


def test_a_refused_batch_that_does_not_come_again_holds_up_later_ones_for_a_while(
    shard: Shard, order: ProducerOrder
) -> None:
    opening = shard.open()
    for _ in range(2):  # As long as it comes and is refused, the client has not given it up.
        order.refuse(KafkaSequences(0, 0, 5))
        assert shard.send(order, opening, KafkaSequences(0, 5, 5)).too_early
        shard.now_s += GAP_S
    assert shard.send(order, opening, KafkaSequences(0, 5, 5)).verdict is Verdict.APPEND


def test_a_refused_batch_that_another_owner_has_stored_holds_up_nothing(shard: Shard, order: ProducerOrder) -> None:
    order.refuse(KafkaSequences(0, 5, 5))
    elsewhere = ProducerOrder(PRODUCER)
    opening = shard.open()
    assert shard.send(elsewhere, opening, KafkaSequences(0, 5, 5)).verdict is Verdict.APPEND
    assert shard.send(order, opening, KafkaSequences(0, 10, 5)).verdict is Verdict.APPEND


def test_a_new_epoch_does_not_wait_for_what_was_refused_before(shard: Shard, order: ProducerOrder) -> None:
    order.refuse(KafkaSequences(0, 3, 5))
    assert shard.send(order, shard.open(epoch=1), KafkaSequences(1, 8, 5)).verdict is Verdict.APPEND


def test_a_gap_may_be_filled_for_a_while_and_is_then_an_error(shard: Shard, order: ProducerOrder) -> None:
    opening = shard.open()
    assert shard.send(order, opening, KafkaSequences(0, 0, 5)).verdict is Verdict.APPEND
    ahead = KafkaSequences(0, 10, 5)
    assert shard.send(order, opening, ahead).too_early
    shard.now_s += GAP_S
    checked = shard.send(order, opening, ahead)
    assert (checked.verdict, checked.too_early) == (Verdict.OUT_OF_ORDER, False)
    assert shard.send(order, opening, KafkaSequences(0, 5, 5)).verdict is Verdict.APPEND
    assert shard.send(order, opening, ahead).verdict is Verdict.APPEND


# --- clients with faults ---


@dataclass
class Sent:
    """A batch that the client has not seen stored. `number`: that of its first record."""

    sequences: KafkaSequences
    number: int
    on_its_way: bool = False


class FaultyRun:
    """A client with five batches under way, and a shard that refuses, moves and forgets, over connections that break.

    What an old connection still holds may be read before the new one begins; then it is cut off (`produce.py`).
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.shard = Shard()
        self.epoch = 0
        self.next_sequence = self.rng.choice([0, 0, SEQUENCES - 10])
        self.is_hasty = self.next_sequence == 0 and self.rng.random() < 0.5
        """As Java: a new owner gets new batches before the last one has answered the earlier ones."""
        self.next_number = 0
        self.unanswered: list[Sent] = []
        self.restart_epoch_when_idle = False
        self.connect()

    def connect(self) -> None:
        self.orders = {broker: ProducerOrder(PRODUCER) for broker in range(2)}
        self.begin(0)

    def begin(self, broker: int) -> None:
        self.broker = broker
        self.order = self.orders[broker]
        self.requests: deque[Sent] = deque()
        self.waiting: deque[tuple[Sent, int | None]] = deque()  # None: refused, else the last offset
        self.opening = self.opened_epoch = 0
        self.late: list[Sent] = []  # The last owner has still to refuse them.
        for batch in self.unanswered:
            batch.on_its_way = False

    def step(self) -> None:
        if self.late and self.rng.random() < 0.1:
            self.late.pop(0).on_its_way = False
        act = self.rng.choices(
            [self.produce, self.repeat, self.handle, self.store, self.response, self.cut, self.move, self.idle],
            [30, 30, 40, 25, 40, 2, 2, 1],
        )[0]
        act()

    def produce(self) -> None:
        """Clients send nothing new while a batch has to be sent again."""
        if len(self.unanswered) < 5 and all(batch.on_its_way for batch in self.unanswered):
            if self.rng.random() < 0.02 and not self.unanswered:
                self.epoch, self.next_sequence = self.epoch + 1, 0
            records = self.rng.randint(1, 7)
            batch = Sent(KafkaSequences(self.epoch, self.next_sequence, records), self.next_number)
            self.next_sequence = (self.next_sequence + records) % SEQUENCES
            self.next_number += records
            self.unanswered.append(batch)
            self.send(batch)

    def repeat(self) -> None:
        """In order: all that were refused, or only the first."""
        refused = [batch for batch in self.unanswered if not batch.on_its_way]
        for batch in refused[: self.rng.choice([1, len(refused)])]:
            self.send(batch)

    def send(self, batch: Sent) -> None:
        batch.on_its_way = True
        self.requests.append(batch)

    def handle(self) -> None:
        if not self.requests:
            return
        batch = self.requests.popleft()
        if self.rng.random() < 0.05:
            self.order.refuse(batch.sequences)
            self.waiting.append((batch, None))
            return
        if self.opening == 0 or self.opened_epoch != batch.sequences.epoch:
            self.shard.persist()
            self.opening = self.shard.open(batch.sequences.epoch)
            self.opened_epoch = batch.sequences.epoch
        checked = self.shard.send(self.order, self.opening, batch.sequences, batch.number)
        assert checked.verdict is not Verdict.OUT_OF_ORDER or checked.too_early, (batch, checked)
        assert checked.verdict in (Verdict.APPEND, Verdict.PENDING, Verdict.DUPLICATE, Verdict.OUT_OF_ORDER)
        end = None if checked.verdict is Verdict.OUT_OF_ORDER else batch.number + batch.sequences.records
        if checked.verdict is Verdict.DUPLICATE:
            assert checked.offset == batch.number
        self.waiting.append((batch, end))

    def store(self) -> None:
        self.shard.persist(self.rng.randint(1, 3))

    def response(self) -> None:
        if self.waiting:
            batch, end = self.waiting[0]
            if end is None:
                batch.on_its_way = False
            elif end <= self.shard.end:
                self.unanswered.remove(batch)
            else:
                return
            self.waiting.popleft()

    def cut(self) -> None:
        """The client loses all answers; the broker may read some of its requests all the same."""
        for _ in range(self.rng.randint(0, len(self.requests))):
            self.handle()
        self.connect()

    def move(self) -> None:
        """The last owner refuses what comes to it. The client finds the new one, to which it may have a connection."""
        self.shard.take_over()
        for batch in self.requests:
            self.order.refuse(batch.sequences)
        late = [batch for batch in self.unanswered if batch.on_its_way] if self.is_hasty else []
        self.begin(1 - self.broker)
        self.late = late
        for batch in late:
            batch.on_its_way = True

    def idle(self) -> None:
        """Long enough for the table to forget the producer."""
        if not self.unanswered and self.opening:
            self.shard.now_s += UNNAMED_IDLE_US / 1_000_000 + 1
            self.shard.table.close(PRODUCER, self.opening)
            self.shard.table.forget(self.shard.now_us)
            self.opening = 0


@pytest.mark.slow
def test_faults_lose_and_double_no_record_and_keep_the_order() -> None:
    records = 0
    for seed in range(200):
        run = FaultyRun(seed)
        for _ in range(400):
            run.step()
        run.shard.persist()
        end = 0
        for batch, number in run.shard.log:
            assert (batch.first_offset, number) == (end, end), seed
            end += batch.last_sequence - batch.first_sequence + 1
        answered = min((batch.number for batch in run.unanswered), default=run.next_number)
        assert end >= answered, seed
        run.shard.table.check()
        records += end
    assert records > 20_000
