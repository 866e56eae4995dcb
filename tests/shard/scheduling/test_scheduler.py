"""Which scheduled messages are published next: event by event, and against a model with random times and takeovers."""

import ctypes
import gc
import random
from collections import defaultdict
from itertools import pairwise

import pytest
from pyroaring import BitMap64

from magnetar.managed_log.cursors.codec import encode_part
from magnetar.managed_log.cursors.cursor import Cursor, CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery, Redeliveries
from magnetar.metadata.model.records import SubscriptionType
from magnetar.shard.scheduling.scheduler import (
    EXACT_US,
    LIST_BYTES_MAX,
    LIST_MESSAGES_MAX,
    NEAR_MESSAGES,
    PublishNext,
    ReadAt,
    ScheduledMessage,
    Scheduler,
    first_due,
    look_at,
)

SECOND_US = 1_000_000
DAY_US = 86_400 * SECOND_US
NOW_US = 1_700_000_000 * SECOND_US


class World:
    """A log of messages with due times, `entry` of which are read at once. `published`: what the topic has stored."""

    def __init__(self, entry: int = 4) -> None:
        self.entry = entry
        self.table = CursorTable()
        self.table.create("schedule", 1, SubscriptionType.QUEUE, 0)
        self.due: list[int] = []
        self.reads = 0
        self.published: list[tuple[int, int]] = []
        self.now_us = NOW_US
        self.take_over()

    @property
    def cursor(self) -> Cursor:
        return self.table.cursor("schedule")

    def take_over(self) -> None:
        """A new owner has what is stored."""
        self.table.stored(self.table.take())
        self.core = Scheduler(self.cursor, len(self.due))

    def send(self, *after_us: int) -> None:
        self.due += [self.now_us + us for us in after_us]
        self.core.extend(len(self.due))

    def run(self, *, check: bool = True) -> None:
        """Until nothing is left to do now."""
        while (step := self.core.next_step(self.now_us)) is not None:
            match step:
                case ReadAt(offset, _):
                    self.read(offset // self.entry * self.entry)
                case PublishNext(messages):
                    self.publish(messages)
            if check:
                self.core.check()
            self.table.stored(self.table.take())

    def read(self, first: int) -> None:
        self.reads += 1
        wanted = self.core.take(first, first + self.entry)
        times = {offset: self.due[offset] for offset in wanted}
        for time_us, offsets in self.core.delays(times, self.now_us).items():
            assert time_us > self.now_us - SECOND_US
            self.table.redeliver("schedule", CursorRedelivery(offsets, due_us=time_us))
            wanted -= offsets
        self.core.ready([message(offset, times[offset]) for offset in wanted])

    def publish(self, messages: list[ScheduledMessage]) -> None:
        assert all(one.due_us <= self.now_us for one in messages)
        self.published += [(one.offset, self.now_us) for one in messages]
        self.table.ack("schedule", 0, [(one.offset, one.offset + 1) for one in messages])


def message(offset: int, due_us: int = 0, slot: int = 0, size: int = 10) -> ScheduledMessage:
    return ScheduledMessage(offset, due_us, slot, size, b"", None, None, None)


@pytest.mark.parametrize("after_us", [1, SECOND_US, EXACT_US - 1, EXACT_US, 3 * DAY_US, 366 * DAY_US])
def test_a_message_is_looked_at_exactly_when_it_is_due_or_well_before(after_us: int) -> None:
    due_us = NOW_US + after_us
    looked_at = look_at(NOW_US, due_us)
    if after_us < EXACT_US:
        assert due_us <= looked_at < due_us + SECOND_US / 10
        assert first_due(looked_at) == looked_at
    else:
        assert after_us / 64 <= due_us - looked_at <= after_us / 16
        assert looked_at < first_due(looked_at) <= due_us


def test_messages_due_at_many_times_have_few_different_times_to_be_looked_at() -> None:
    rng = random.Random(1)
    times = {look_at(NOW_US, NOW_US + rng.randrange(EXACT_US, 366 * DAY_US)) for _ in range(20_000)}
    assert len(times) < 700


def test_messages_due_throughout_an_hour_have_few_different_times() -> None:
    """Each time takes about 1 KB in the cursor, and the manual promises at most 3 MB for a shard."""
    times = {look_at(NOW_US, NOW_US + after_us) for after_us in range(1, 3600 * SECOND_US, SECOND_US // 20)}
    assert len(times) < 3_000


def test_a_message_due_in_a_month_is_read_about_five_times() -> None:
    world = World()
    world.send(30 * DAY_US)
    while not world.published:
        world.run()
        world.now_us = world.core.wakes_at() or world.now_us
    assert world.reads <= 6
    assert 0 <= world.published[0][1] - world.due[0] < SECOND_US / 10


def test_what_is_due_is_read_before_what_is_new_and_before_what_is_early() -> None:
    world = World()
    world.send(20 * 60 * SECOND_US, *[DAY_US] * 3)
    world.run()
    world.now_us = world.core.wakes_at() or 0
    world.send(*[DAY_US] * 4)
    assert world.core.next_step(world.now_us) == ReadAt(4, alone=False)
    world.send(*[DAY_US] * 3, SECOND_US)
    world.run()
    world.now_us += 2 * SECOND_US
    world.send(DAY_US)
    assert world.core.next_step(world.now_us) == ReadAt(11, alone=True)


def test_what_becomes_due_meanwhile_does_not_keep_the_end_of_the_log_waiting() -> None:
    world = World()
    world.send(*[3 * SECOND_US] * 4, *[SECOND_US] * 8)
    world.run()
    world.now_us += 2 * SECOND_US
    assert world.core.next_step(world.now_us) == ReadAt(4, alone=False)
    world.read(4)
    world.now_us += 2 * SECOND_US
    assert world.core.next_step(world.now_us) == ReadAt(8, alone=False)
    assert world.core.first_due_us() == world.due[4]
    world.read(8)
    assert world.core.next_step(world.now_us) == ReadAt(0, alone=False)


def test_a_list_is_limited_and_sorted_by_slots() -> None:
    core = World().core
    core.ready([message(offset, slot=offset % 7) for offset in range(LIST_MESSAGES_MAX + 5)])
    step = core.next_step(NOW_US)
    assert isinstance(step, PublishNext)
    assert [one.offset for one in step.messages] == sorted(range(LIST_MESSAGES_MAX), key=lambda o: (o % 7, o))
    core.ready([message(9_000, size=LIST_BYTES_MAX)])
    for count in (5, 1):
        step = core.next_step(NOW_US)
        assert isinstance(step, PublishNext)
        assert len(step.messages) == count
    assert core.next_step(NOW_US) is None


def test_a_cancelled_message_is_not_published() -> None:
    world = World()
    world.send(SECOND_US, SECOND_US)
    world.run()
    world.table.ack("schedule", 0, [(0, 1)])
    world.now_us += 2 * SECOND_US
    world.run()
    assert [offset for offset, _ in world.published] == [1]


@pytest.mark.parametrize("seed", range(10))
def test_every_message_is_published_once_and_in_time_through_takeovers(seed: int) -> None:
    """Those with the same due time in the order in which they were sent."""
    rng, world = random.Random(seed), World()
    end_us = world.now_us + 2 * DAY_US
    while world.now_us < end_us:
        if len(world.due) < 400:
            world.send(*rng.choices([1, SECOND_US, 300 * SECOND_US, 3600 * SECOND_US, DAY_US], k=rng.randrange(9)))
        if rng.random() < 0.1:
            world.take_over()
        if rng.random() < 0.7:  # Else the broker is slow, or gone.
            world.run()
        wakes_at = world.core.wakes_at()
        world.now_us = max(world.now_us, min(wakes_at or end_us, world.now_us + rng.randrange(1, 9) * 100 * SECOND_US))
    world.run()
    places = {offset: place for place, (offset, _) in enumerate(world.published)}
    assert sorted(places) == list(range(len(world.due))) == sorted(offset for offset, _ in world.published)
    for earlier, later in pairwise(range(len(world.due))):
        if world.due[earlier] == world.due[later]:
            assert places[earlier] < places[later]
    assert world.cursor.floor == len(world.due)
    assert not BitMap64(world.cursor.returned.delayed)


@pytest.mark.slow
def test_a_hundred_thousand_messages_take_little_memory_and_none_is_early_late_or_lost() -> None:
    count, rng, world = 100_000, random.Random(1), World(entry=1_000)
    world.send(*(60 * SECOND_US + at // 100 * 7 * SECOND_US for at in range(count)))
    world.run(check=False)
    stored = sum(len(encode_part(part)) for part in world.table.snapshot(1, [], 0))
    assert stored < 10 * count
    while world.core.is_busy(world.now_us, within_us=DAY_US):
        world.now_us += 20 * SECOND_US
        if rng.random() < 0.1:
            world.take_over()
        world.run(check=False)
    assert sorted(offset for offset, _ in world.published) == list(range(count))
    assert all(0 <= now_us - world.due[offset] <= 21 * SECOND_US for offset, now_us in world.published)


@pytest.mark.parametrize("seed", range(10))
def test_messages_that_arrive_around_their_due_time_keep_their_order(seed: int) -> None:
    rng, world = random.Random(seed), World()
    for _ in range(600):
        world.now_us += rng.randrange(20_000)
        if rng.random() < 0.4:
            world.send((world.now_us // 130_000 + rng.randrange(-1, 3)) * 130_000 - world.now_us)
        if rng.random() < 0.3:
            world.table.stored(world.table.take())
        match world.core.next_step(world.now_us):
            case ReadAt(offset, _):
                world.read(offset // world.entry * world.entry)
            case PublishNext(messages):
                world.publish(messages)
        if waiting := [due_us for offset, due_us in enumerate(world.due) if not world.cursor.is_acked(offset)]:
            assert world.core.none_due_before_us() <= min(waiting)
    world.now_us += SECOND_US
    world.table.stored(world.table.take())
    world.run()
    published, due_of = [offset for offset, _ in world.published], world.due.__getitem__
    assert sorted(published, key=due_of) == sorted(range(len(world.due)), key=due_of)


@pytest.mark.parametrize("stall_s", [0, 3])
def test_a_recheck_that_is_read_after_the_due_time_overtakes_no_earlier_message(stall_s: int) -> None:
    """Message 0 has had its last recheck, and message 1 has not. The pass that reads it begins just before the time."""
    world = World(entry=1)
    due_us = NOW_US + (10_000 + stall_s) * SECOND_US
    for now_us in (NOW_US, due_us - 700 * SECOND_US):
        world.now_us = now_us
        world.send(due_us - world.now_us)
        world.run()
    world.now_us = due_us - 100 * SECOND_US
    world.run()
    world.core.next_step(due_us - 1)
    world.now_us = due_us + stall_s * SECOND_US
    world.run()
    assert [offset for offset, _ in world.published] == [0, 1]


def test_a_message_far_from_others_is_read_alone() -> None:
    world = World()
    world.send(SECOND_US, *[DAY_US] * NEAR_MESSAGES, SECOND_US, SECOND_US)
    world.run()
    world.now_us += 2 * SECOND_US
    assert world.core.next_step(world.now_us) == ReadAt(0, alone=True)
    world.read(0)
    assert world.core.next_step(world.now_us) == ReadAt(NEAR_MESSAGES + 1, alone=False)


class MallocInfo(ctypes.Structure):
    _fields_ = (("_before", ctypes.c_size_t * 4), ("mapped", ctypes.c_size_t), ("_between", ctypes.c_size_t * 2),
                ("used", ctypes.c_size_t), ("_after", ctypes.c_size_t * 2))  # fmt: skip


def allocated_bytes() -> int:
    """By the C library, from which bitmaps take their memory. Python's own objects here take a twentieth of that."""
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = MallocInfo
    info = mallinfo2()
    return info.used + info.mapped


@pytest.mark.slow
@pytest.mark.parametrize(("over_us", "bytes_max"), [(30 * DAY_US, 10), (3600 * SECOND_US, 15)], ids=["month", "hour"])
def test_a_million_waiting_messages_take_a_few_bytes_each(over_us: int, bytes_max: int) -> None:
    """Those of the next ten minutes take more: each tenth of a second has a bitmap."""
    rng, messages = random.Random(1), 1_000_000
    by_time: dict[int, list[int]] = defaultdict(list)
    for offset in range(messages):
        by_time[look_at(NOW_US, NOW_US + int(rng.random() * over_us))].append(offset)
    gc.collect()
    before, returned = allocated_bytes(), Redeliveries()
    for at_us, offsets in by_time.items():
        returned.apply(CursorRedelivery(BitMap64(offsets), due_us=at_us))
    used_bytes = allocated_bytes() - before
    assert len(returned.delayed) == messages
    assert 2 <= used_bytes / messages <= bytes_max
