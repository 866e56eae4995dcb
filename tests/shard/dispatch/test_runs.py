"""A dispatcher that delivers runs gives each consumer exactly what it would give batch by batch."""

from random import Random

import pytest
from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.metadata.model.records import SubscriptionType
from magnetar.shard.dispatch.dispatcher import Deliver, LoadedBatch, LoadedBatches, LoadedRun, Read
from magnetar.shard.dispatch.flow import Unpaced
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.stream import StreamDispatch


class OneAtATime(Unpaced):
    is_limiting = True

    def allow(self, messages: int, message_bytes: float) -> int:
        return min(messages, 1)


class History:
    """Applies random events to a dispatcher, and records its effects with each run as single deliveries."""

    def __init__(self, kind: type[QueueDispatch | StreamDispatch], seed: int, *, takes_runs: bool) -> None:
        self.rng, self.takes_runs = Random(seed), takes_runs
        self.table = CursorTable()
        self.table.create("s", 1, SubscriptionType.QUEUE, 0)
        self.core = kind(self.table.cursor("s"))
        self.stored: list[tuple[int, int, bytes]] = []
        self.end = self.runs = self.now_us = 0
        self.effects: list[object] = []
        for step in range(60):
            self.store()
            if len(self.core.consumers) < 2:
                self.attach(step)
            consumer = self.rng.choice(list(self.core.consumers))
            self.core.credit(consumer, self.rng.choice([1, 7, 40]), self.rng.choice([150, 5_000]))
            self.disturb(consumer)
            for _ in range(self.rng.randrange(4)):
                self.run_pass()

    def store(self) -> None:
        for _ in range(self.rng.randrange(12)):
            count = self.rng.choice([1, 1, 1, 1, 5])
            self.stored.append((self.end, count, bytes(self.rng.choice([10, 10, 200]))))
            self.end += count

    def some_range(self) -> tuple[int, int]:
        start = min(max(self.core.position + self.rng.randrange(-15, 15), 0), self.end)
        return start, min(start + self.rng.randrange(1, 5), self.end)

    def attach(self, consumer: int) -> None:
        start, end = self.some_range()
        self.core.attach(consumer, [(start, end)] if start < end else [])
        if self.takes_runs:
            self.core.allow_runs(consumer)
        if (choice := self.rng.randrange(8)) == 0:
            self.core.pace(consumer, OneAtATime())
        elif choice == 1:
            self.core.restrict(consumer, lambda batch: int(batch.first_offset % 7 == 0))
        elif choice == 2:
            self.core.keep_whole(consumer, lambda batch: True)

    def disturb(self, consumer: int) -> None:
        core, choice, (start, end) = self.core, self.rng.randrange(10), self.some_range()
        if choice == 0:
            core.detach(consumer)
        elif choice < 3 and start < end:
            self.table.ack("s", 0, [(start, end)])
            core.acked(consumer, [(start, end)])
        elif choice < 5 and isinstance(core, QueueDispatch):
            # After a change of owner, the cursor also has counts for messages that the dispatcher has not reached.
            ahead = BitMap64([one for one in range(start, end) if one >= core.position and one not in core.held_ahead])
            returned = core.pending_among(consumer, [(start, end)]) | (ahead if choice == 3 else BitMap64())
            returned = BitMap64([one for one in returned if not core.cursor.is_acked(one)])
            if returned:
                due_us = self.rng.choice([0, self.now_us + 3_000_000])
                self.table.redeliver("s", CursorRedelivery(returned, 1, due_us, self.rng.random() < 0.5, b""))
                core.nack(consumer, start, end)
                self.table.stored(self.table.take())
        elif choice == 5:
            core.set_held([(start, end)] if start < end and self.rng.random() < 0.5 else [])
        if isinstance(core, QueueDispatch):
            self.now_us += 1_000_000
            core.end_delays(self.now_us)

    def run_pass(self) -> None:
        for effect in self.core.dispatch(self.end, self.rng.choice([100, 1 << 20])):
            if not isinstance(effect, Deliver):
                self.effects.append(effect)
                if isinstance(effect, Read):
                    following = [one for one in self.stored if one[0] + one[1] > effect.offset]
                    self.core.loaded(effect, [LoadedBatch(*one) for one in following[:30]])
                continue
            is_run = isinstance(effect.batch, LoadedRun)
            self.runs += is_run
            for one in effect.singly() if is_run else [effect]:
                self.effects.append(one._replace(batch=one.batch.first_offset))
        self.core.batches.check()
        states = [(one.credits.messages, one.credits.size_bytes, *one.pending) for one in self.core.consumers.values()]
        self.effects.append((self.core.position, len(self.core.batches), states))


@pytest.mark.parametrize("kind", [QueueDispatch, StreamDispatch])
def test_runs_change_no_delivery(kind: type[QueueDispatch | StreamDispatch]) -> None:
    runs = 0
    for seed in range(25):
        bulk, single = History(kind, seed, takes_runs=True), History(kind, seed, takes_runs=False)
        assert bulk.effects == single.effects, seed
        assert not single.runs
        runs += bulk.runs
    assert runs > 100


def test_a_run_leaves_an_overlapping_batch_from_before_a_compaction_alone() -> None:
    batches = LoadedBatches()
    batches.load([LoadedBatch(first, count, b"x") for first, count in ((0, 2), (1, 1), (2, 1), (3, 1))])
    batches.discard_run(batches.run_at(0, 4, 100))
    batches.check()
    assert (len(batches), batches.find(1).first_offset) == (1, 1)
