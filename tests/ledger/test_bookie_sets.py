"""Logs wait for room at their bookies and take turns, in simulated time."""

import heapq
import itertools
import random
from collections import deque
from functools import partial

import pytest

from magnetar.ledger.pacing.backlog import FLOOR_BYTES, GROWTH, MEMORY_S, TARGET_S, Backlog
from magnetar.ledger.pacing.bookie_sets import EXPRESS_BYTES, BookieSets, Flow
from magnetar.ledger.pacing.fair_queue import OVERTAKING_BYTES, FairQueue

MB = 1_000_000
TIMEOUT_S = 5.0


class World:
    def __init__(self):
        self.now, self._events, self._order = 0.0, [], itertools.count()

    def after(self, delay_s, action):
        heapq.heappush(self._events, (self.now + delay_s, next(self._order), action))

    def run(self, seconds):
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = until


class Bookie:
    """Stores one call at a time, as behind a slow link, or all waiting calls together, as on a slow disk."""

    def __init__(self, world, bytes_per_s, *, groups=False):
        self.world, self.bytes_per_s, self.groups = world, bytes_per_s, groups
        self.hangs = self.is_busy = False
        self.queue, self.longest_s = deque(), 0.0

    def add(self, size, respond):
        if self.hangs:
            return self.world.after(TIMEOUT_S, partial(respond, False))
        self.queue.append((size, respond, self.world.now))
        return self._commit()

    def _commit(self):
        if self.queue and not self.is_busy:
            group = [self.queue.popleft() for _ in range(len(self.queue) if self.groups else 1)]
            self.is_busy = True
            self.world.after(0.001 + sum(one[0] for one in group) / self.bytes_per_s, partial(self._committed, group))

    def _committed(self, group):
        self.is_busy = False
        self._commit()
        for _, respond, since in group:
            self.longest_s = max(self.longest_s, self.world.now - since)
            respond(True)


class Broker:
    def __init__(self, world, bookies):
        self.world, self.bookies, self.bookie_sets = world, bookies, BookieSets(TIMEOUT_S)
        self._review()

    def _review(self):
        self.bookie_sets.take_turns(self.world.now)
        self.world.after(0.1, self._review)

    def send(self, name, size, on_stored):
        backlog = self.bookie_sets.backlogs[name]
        call = backlog.sent(size, self.world.now)

        def respond(is_stored):
            if is_stored:
                backlog.stored(call, self.world.now)
                on_stored()
            else:
                backlog.failed(call)
            self.bookie_sets.take_turns(self.world.now)

        self.bookies[name].add(size, respond)


class Log:
    """Keeps `depth` batches waiting or in flight. With a pause, it is quiet."""

    def __init__(self, broker, names, size, *, spares=0, depth=1, pause_s=0.0, required=""):
        self.broker, self.names, self.size, self.pause_s = broker, names, size, pause_s
        self.flow, self.needed = (
            Flow(broker.bookie_sets.bookie_set(names, spares, frozenset(required)), self._pump),
            len(names) - spares,
        )
        self.queue, self.in_flight, self.waits = deque(), 0, []
        for _ in range(depth):
            self._offer()

    def _offer(self):
        self.queue.append(self.broker.world.now)
        self._pump()

    def _pump(self):
        bookie_sets, size = self.broker.bookie_sets, self.size
        while self.queue and (
            bookie_sets.prompt_room(self.flow)
            or bookie_sets.room(self.flow, size, size, not self.in_flight, self.broker.world.now)
        ):
            self.in_flight += 1
            on_stored = partial(self._stored, self.queue.popleft(), itertools.count(1))
            for name in self.names:
                self.broker.send(name, size, on_stored)

    def _stored(self, since, acks):
        if next(acks) == self.needed:
            self.in_flight -= 1
            self.waits.append(self.broker.world.now - since)
            self.broker.world.after(self.pause_s, self._offer)


def stored_bytes(logs):
    return sum(len(log.waits) * log.size for log in logs)


@pytest.mark.parametrize("seed", range(12))
def test_a_quiet_log_waits_a_second_and_two_batches_and_the_bookie_stays_busy(seed):
    rng, world = random.Random(seed), World()
    speed, size = rng.choice([0.5, 2, 8]) * MB, rng.choice([20_000, 200_000, MB])
    bookie = Bookie(world, speed, groups=rng.random() < 0.5)
    broker = Broker(world, {"a": bookie})
    flood = [Log(broker, "a", size, depth=rng.choice([1, 4])) for _ in range(rng.choice([30, 300]))]
    quiet = Log(broker, "a", rng.choice([100, 10_000]), pause_s=0.7)
    world.run(20)
    assert len(quiet.waits) > 4
    assert max(quiet.waits) <= 1 + 2 * size / speed
    assert bookie.longest_s < TIMEOUT_S
    assert stored_bytes(flood) > 0.65 * 20 * speed


def test_brokers_share_the_queue_and_the_speed_of_a_bookie():
    world = World()
    bookie, floods = Bookie(world, 4 * MB), []
    for _ in range(5):
        broker = Broker(world, {"a": bookie})
        floods.append([Log(broker, "a", 50_000, depth=4) for _ in range(20)])
        world.run(2)
    quiet, before = Log(broker, "a", 100, pause_s=0.5), list(map(stored_bytes, floods))
    world.run(20)
    shares = [stored_bytes(flood) - earlier for flood, earlier in zip(floods, before, strict=True)]
    assert max(quiet.waits) < 1
    assert max(shares) < 1.5 * min(shares)


def test_a_fast_bookie_reaches_its_speed_within_a_few_round_trips():
    world = World()
    broker = Broker(world, {"a": Bookie(world, 500 * MB, groups=True)})
    flood = [Log(broker, "a", 100_000) for _ in range(240)]
    world.run(0.5)
    assert stored_bytes(flood) > 0.8 * 250 * MB
    assert not broker.bookie_sets.crowded


@pytest.mark.parametrize(("third_speed", "is_awaited"), [(1.5 * MB, True), (0.4 * MB, False)])
def test_a_bookie_set_waits_for_a_slower_replica_unless_it_is_much_slower(third_speed, is_awaited):
    world = World()
    bookies = {"a": Bookie(world, 2 * MB), "b": Bookie(world, 2 * MB), "c": Bookie(world, third_speed)}
    broker = Broker(world, bookies)
    flood = [Log(broker, "abc", 200_000, spares=1) for _ in range(30)]
    world.run(40)
    assert (bookies["c"].longest_s < TIMEOUT_S) == is_awaited
    assert stored_bytes(flood) > 0.9 * 40 * (third_speed if is_awaited else 2 * MB)


def test_a_flood_never_makes_the_only_bookie_of_the_second_host_time_out():
    world = World()
    bookies = {"a": Bookie(world, 2 * MB), "b": Bookie(world, 2 * MB), "c": Bookie(world, 0.4 * MB)}
    broker = Broker(world, bookies)
    flood = [Log(broker, "abc", 200_000, spares=1, required="c") for _ in range(30)]
    world.run(40)
    assert bookies["c"].longest_s < TIMEOUT_S / 2
    assert stored_bytes(flood) > 0.9 * 40 * 0.4 * MB


def test_a_hanging_bookie_holds_up_only_the_logs_that_need_it_and_each_of_them_tries_it():
    world = World()
    bookies = {name: Bookie(world, 2 * MB) for name in "abcd"}
    bookies["c"].hangs = True
    broker = Broker(world, bookies)
    with_spare = [Log(broker, "abc", 200_000, spares=1) for _ in range(10)]
    needy = [Log(broker, "c", 200_000) for _ in range(10)]
    elsewhere = [Log(broker, "d", 200_000) for _ in range(10)]
    world.run(15)
    assert min(stored_bytes(with_spare), stored_bytes(elsewhere)) > 0.9 * 15 * 2 * MB
    assert max(bookies["a"].longest_s, bookies["b"].longest_s) < 1
    assert all(log.in_flight for log in needy)


def test_small_entries_pass_a_full_bookie_only_up_to_a_limit():
    world = World()
    broker = Broker(world, {"a": Bookie(world, MB)})
    Log(broker, "a", MB)
    logs = [Log(broker, "a", 1024) for _ in range(100)]
    assert sum(log.in_flight for log in logs) == EXPRESS_BYTES // 1024


def test_accepted_entries_take_room_before_they_are_sent():
    bookie_sets = BookieSets(TIMEOUT_S)
    flow = Flow(bookie_sets.bookie_set("ab", 0), lambda: None)
    bookie_sets.accepted(flow.bookie_set, FLOOR_BYTES)
    assert not bookie_sets.prompt_room(flow)
    bookie_sets.flushed()
    assert bookie_sets.prompt_room(flow)


def test_the_bound_follows_the_speed_and_is_forgotten_when_idle():
    backlog = Backlog()
    backlog.stored(backlog.sent(MB, 0.0), 0.001)
    assert backlog.bound_bytes == FLOOR_BYTES + GROWTH * MB
    backlog.stored(backlog.sent(100, 0.1), 0.101)
    assert backlog.bound_bytes == FLOOR_BYTES + GROWTH * MB
    backlog.stored(backlog.sent(MB, 1.0), 2.0)
    assert backlog.bound_bytes == FLOOR_BYTES + TARGET_S * MB
    backlog.sent(100, 2.1 + MEMORY_S)
    assert backlog.bound_bytes == FLOOR_BYTES


class Sender:
    def __init__(self, size):
        self.size, self.served = size, 0


def test_a_busy_sender_is_served_although_quiet_ones_keep_coming():
    queue, busy, overtaking = FairQueue(), Sender(MB), 0
    queue.charge(busy, MB, 0.0)
    queue.add(busy, busy, MB, 0.0)
    while busy in queue and overtaking <= 2 * OVERTAKING_BYTES:
        queue.add(quiet := Sender(100_000), quiet, quiet.size, 0.0)
        queue.serve(next(iter(queue)), 0.0)
        overtaking += quiet.size
    assert overtaking == pytest.approx(OVERTAKING_BYTES, rel=0.1)


def test_senders_get_equal_bytes_and_a_quiet_one_goes_first():
    queue, senders = FairQueue(), [Sender(100_000), Sender(MB), Sender(MB)]
    for sender in senders:
        queue.add(sender, sender, sender.size, 0.0)
    for _ in range(1_000):
        queue.serve(sender := next(iter(queue)), 0.0)
        sender.served += sender.size
        queue.add(sender, sender, sender.size, 0.0)
    assert max(one.served for one in senders) < 1.1 * min(one.served for one in senders)
    assert queue.would_lead(Sender(0), MB, 0.0)
    assert not queue.would_lead(senders[1], MB, 0.0)
