"""When windows close, and which rows are late for them."""

import random
from collections import Counter, defaultdict

import pytest

from magnetar.pipelines._model.event_time import SECOND_US, StreamTime, WindowSize
from magnetar.pipelines._sql.watermark import IDLE_S_MIN, NEVER, NeededRow, StepWatermarks

EVERY, LATE = 60, 10


def marks(over=EVERY, shards=1, **inputs):
    """Of one minute, in seconds: tests count in them."""
    found = StepWatermarks(
        WindowSize(EVERY * SECOND_US, over * SECOND_US), inputs or {"clicks": StreamTime(LATE * SECOND_US)}
    )
    for stream in found.inputs:
        found.layout(stream, dict.fromkeys(range(shards), ()))
    return found


def see(found, *times, shard=0, stream="clicks", offset=0, published=10**9):
    """Rows, of which each belongs to windows that end later than what is returned; None: it is late."""
    seconds, published = [time * SECOND_US for time in times], [published * SECOND_US] * len(times)
    bounds = found.rows(stream, shard, offset, offset + len(times) - 1, seconds, published)
    return [None if bound is None else max(bound // SECOND_US, 0) for bound in bounds]


def reached(found, now=0.0):
    return max(found.reached(now) // SECOND_US, 0)


def test_a_window_closes_when_all_shards_have_reached_its_limit():
    found = marks(shards=2)
    see(found, 5, 70)
    assert reached(found) == 0
    see(found, 69, shard=1)
    assert reached(found) == 0
    see(found, 70, shard=1)
    assert reached(found) == 60


def see_without_time(found, time, offset):
    """Returns whether a window accepts a row that has only the time of its message."""
    return found.rows("clicks", 0, offset, offset, [time * SECOND_US], [NEVER]) != [None]


def test_a_row_without_a_time_counts_among_current_rows_but_makes_none_late():
    found = marks()
    assert see_without_time(found, 500, offset=0)
    assert see(found, 5, offset=1) == [0]
    assert see_without_time(found, 500, offset=2)
    assert not see_without_time(found, 100_000, offset=3)
    assert (see(found, 6, offset=4), reached(found)) == ([0], 0)
    found.close(540 * SECOND_US)
    assert not found.has_open_windows


def test_windows_close_by_the_clock_if_no_row_has_a_time():
    found = marks()
    for second in range(90):
        assert see_without_time(found, second, offset=second)
        found.at_end("clicks", 0, float(second))
        closed = reached(found, float(second))
    assert closed == 60


@pytest.mark.parametrize(("age", "at_end", "closed"), [(9, True, 0), (9999, False, 0), (9999, True, 180)])
def test_at_the_end_of_a_run_an_idle_shard_follows_the_others(age, at_end, closed):
    found = marks(shards=2)
    see(found, 5, 200, published=500)
    see(found, 5, shard=1, published=1000)
    found.clock_us = (1000 + age) * SECOND_US
    if at_end:
        found.at_end("clicks", 1, 0.0)
    found.input_ended("clicks", 1)
    assert reached(found) == closed


def test_a_row_is_late_by_the_watermark_of_its_own_shard():
    found = marks(shards=2)
    see(found, 200)
    assert see(found, 5, 69, 59, 70, 59, shard=1) == [0, 0, 59, 59, None]


def test_a_row_may_be_late_for_some_of_its_windows():
    assert see(marks(over=180), 135, 70, 0) == [0, 125, 125]


def test_a_date_in_the_future_closes_no_window():
    found = marks()
    see(found, 10**6, published=20)
    assert reached(found) == 0


def test_publish_times_that_stand_still_in_the_future_make_no_row_late():
    """A broker's clock was an hour ahead for a moment. The other shard has the right time."""
    found = marks(shards=2)
    see(found, 3705, published=3705)
    for shard in (0, 1):
        found.at_end("clicks", shard, 0.0)
    found.clock_us = 200 * SECOND_US
    found.close(found.reached(100.0))
    assert (found.closed_us, found.ahead_us) == (180 * SECOND_US, 3505 * SECOND_US)
    assert see(found, 3705, offset=1, published=3705) + see(found, 200, shard=1, published=200) == [180, 180]
    found.clock_us = 3730 * SECOND_US
    for shard in (0, 1):
        found.at_end("clicks", shard, 100.0)
    assert reached(found, 3630.0) == 3720


def test_a_row_is_late_for_a_window_that_has_closed():
    found = marks()
    found.at_end("clicks", 0, 0.0)
    see(found, 5)
    found.at_end("clicks", 0, 0.0)
    found.close(found.reached(65.0))
    assert see(found, 6, 61) == [None, 60]


def test_shards_without_new_rows_are_not_waited_for():
    found = marks(shards=2)
    see(found, 5, shard=1)
    found.at_end("clicks", 1, 100.0)
    see(found, 90)
    assert reached(found, 100.0 + IDLE_S_MIN - 0.1) == 0
    assert reached(found, 100.0 + IDLE_S_MIN) == 60
    found.behind("clicks", 1)
    assert reached(found, 1000.0) == 0


def test_time_goes_on_while_all_shards_are_idle():
    found = marks(shards=2)
    see(found, 5)
    see(found, 30, shard=1)
    found.at_end("clicks", 0, 0.0)
    found.at_end("clicks", 1, 100.0)
    assert reached(found, 139.9) == 0
    assert reached(found, 140.0) == 60


def test_an_import_of_old_rows_that_pauses_does_not_jump_to_the_time_of_other_inputs():
    for prices in (StreamTime(0, versions=True), StreamTime(0, within_us=0)):
        found = marks(trades=StreamTime(0), prices=prices)
        see(found, 10**6, stream="prices")
        see(found, 30, stream="trades")
        found.at_end("trades", 0, 0.0)
        assert reached(found, 29.0) == 0
        found.at_end("prices", 0, 0.0)
        assert reached(found, 29.0) == 0
        assert reached(found, 30.0) == 60


def test_a_sealed_shard_counts_until_those_that_continue_it_are_known():
    found = marks(shards=2)
    see(found, 30)
    see(found, 200, shard=1)
    found.at_end("clicks", 0, 0.0)
    found.finished("clicks", 0)
    assert reached(found, 1000.0) == 0
    found.layout("clicks", {0: (), 1: (), 2: (0,), 3: (0,)})
    assert reached(found, 1000.0) == 0
    see(found, 130, shard=2)
    assert reached(found) == 0
    see(found, 130, shard=3)
    assert reached(found) == 120


def test_a_shard_begins_with_the_lowest_watermark_of_those_that_it_continues():
    found = marks(shards=2)
    see(found, 140)
    see(found, 75, shard=1)
    found.layout("clicks", {0: (), 1: (), 2: (0, 1)})
    found.finished("clicks", 0)
    assert reached(found) == 60
    found.finished("clicks", 1)
    assert reached(found) == 60
    assert see(found, 61, 5, shard=2) == [65, None]


def test_a_step_waits_for_all_its_inputs():
    found = marks(orders=StreamTime(0), payments=StreamTime(0, within_us=600 * SECOND_US))
    see(found, 1000, stream="orders")
    assert reached(found) == 0
    see(found, 700, stream="payments")
    assert reached(found) == 60


def test_after_a_restart_rows_of_open_windows_are_read_again():
    found = marks()
    see(found, 5, 50)
    see(found, 55, offset=2)
    see(found, 65, offset=3)
    assert found.needed("clicks") == {0: NeededRow(0, NEVER)}
    see(found, 75, offset=4)
    found.close(found.reached(0.0))
    assert found.needed("clicks") == {0: NeededRow(3, 55 * SECOND_US)}
    see(found, 200, offset=5)
    found.close(300 * SECOND_US)
    assert found.needed("clicks") == {0: NeededRow(6, 200 * SECOND_US)}


def test_after_a_restart_a_row_is_no_later_than_before():
    """A shard without rows is deleted when it has been merged: then only its neighbour is known."""
    found = marks(shards=2)
    see(found, 200, shard=1)
    found.layout("clicks", {0: (), 1: (), 2: (0, 1)})
    found.finished("clicks", 0)
    found.finished("clicks", 1)
    assert see(found, 5, shard=2, offset=1) == [0]
    [needed] = [row for shard, row in found.needed("clicks").items() if shard == 2]
    assert needed.watermark != NEVER  # So it is stored.
    again = marks(shards=0)
    again.layout("clicks", {1: (), 2: (0, 1)})
    again.resume("clicks", 2, needed)
    again.resume("clicks", 1, NeededRow(1, 200 * SECOND_US))
    again.finished("clicks", 1)
    assert see(again, 5, shard=2, offset=1) == [0]


def test_a_watermark_passes_through_shards_without_rows_in_any_order():
    found = marks()
    see(found, 200)
    parents = {3: (1, 2), 2: (0,), 1: (0,), 0: ()}
    for shard in (1, 2, 0):
        found.layout("clicks", parents)
        found.finished("clicks", shard)
    assert see(found, 5, shard=3, offset=1) == [None]


# --- any order of arrival ---


class Log:
    """Shards of random rows in seconds; some are split, and some of their children merged."""

    def __init__(self, chance):
        self.parents = dict.fromkeys(range(chance.randint(1, 3)), ())
        for _ in range(chance.randint(0, 3)):
            leaves = [s for s in self.parents if not any(s in above for above in self.parents.values())]
            new = max(self.parents) + 1
            if chance.random() < 0.5 or len(leaves) < 2:
                parent = chance.choice(leaves)
                self.parents |= {new: (parent,), new + 1: (parent,)}
            else:
                self.parents[new] = tuple(chance.sample(leaves, 2))
        self.rows = {}
        for shard, above in self.parents.items():
            start = max((self.rows[parent][-1] for parent in above), default=0)
            count = chance.randint(3, 25)
            self.rows[shard] = [max(0, start + n * 9 + chance.choice((0, 0, 3, -8, -40, -90))) for n in range(count)]

    def expected(self, size, time):
        """Rows of each window, from the logs alone."""
        found, ends = defaultdict(Counter), {}
        for shard, above in self.parents.items():
            watermark = min((ends[parent] for parent in above), default=NEVER)
            for number, second in enumerate(self.rows[shard]):
                row = second * SECOND_US
                end = row // size.every_us * size.every_us + size.every_us
                for window in range(end, end + size.over_us, size.every_us):
                    if watermark < window + time.late_us:
                        found[window][shard, number] += 1
                watermark = max(watermark, row)
            ends[shard] = watermark
        return dict(found)


class Reading:
    """Reads a log in a random order, in which shards come after those that they continue, and closes windows."""

    def __init__(self, log, found, chance):
        self.log, self.marks, self.chance = log, found, chance
        self.at = dict.fromkeys(log.parents, 0)
        self.done, self.known = set(), set()
        self.rows, self.windows = [], {}

    def run(self):
        self.learn()
        while len(self.done) < len(self.log.parents):
            ready = [s for s in self.known - self.done if self.done.issuperset(self.log.parents[s])]
            if not ready or self.chance.random() < 0.1:
                self.learn()
            else:
                self.read(self.chance.choice(sorted(ready)))
            self.close(0.0)
        self.learn()
        for shard in self.known:
            self.marks.at_end("clicks", shard, 0.0)
        self.close(IDLE_S_MIN + 10 * EVERY)
        return self.windows

    def learn(self):
        """Clients hear of a split when it was made: at any time before the children are read."""
        self.known |= {
            s for s, above in self.log.parents.items() if self.done.issuperset(above) or set(above) <= self.known
        }
        self.marks.layout("clicks", {shard: self.log.parents[shard] for shard in self.known})

    def read(self, shard):
        start, all_rows = self.at[shard], self.log.rows[shard]
        stop = self.at[shard] = min(len(all_rows), start + self.chance.randint(1, 6))
        times = [second * SECOND_US for second in all_rows[start:stop]]
        bounds = self.marks.rows("clicks", shard, start, stop - 1, times, times)
        self.rows += zip(times, bounds, [(shard, number) for number in range(start, stop)], strict=True)
        if stop == len(all_rows):
            self.done.add(shard)
            if any(shard in above for above in self.log.parents.values()):
                self.marks.finished("clicks", shard)

    def close(self, now):
        size, closed, reached = self.marks.size, self.marks.closed_us, self.marks.reached(now)
        first = min((size.first_end(time) for time, _, _ in self.rows), default=reached)
        for end in range(max(closed + size.every_us, first), reached + 1, size.every_us):
            rows = [
                id
                for time, bound, id in self.rows
                if bound is not None and bound < end and end - size.over_us <= time < end
            ]
            if rows:
                assert end not in self.windows
                self.windows[end] = Counter(rows)
        self.marks.close(reached)


def check_orders(kind, seeds=range(60)):
    """Every order of arrival gives the windows that the logs alone decide."""
    for seed in seeds:
        chance = random.Random(seed)
        log, time = Log(chance), StreamTime(chance.choice((0, 10, 60)) * SECOND_US)
        size = WindowSize(EVERY * SECOND_US, chance.choice((1, 3)) * EVERY * SECOND_US)
        for _ in range(3):
            reading = Reading(log, kind(size, {"clicks": time}), chance)
            assert reading.run() == log.expected(size, time), f"seed {seed}"


@pytest.mark.slow
def test_any_order_of_arrival_gives_the_same_windows():
    check_orders(StepWatermarks)


class ForgetsParents(StepWatermarks):
    """A finished shard does not count, known children or not."""

    def _counting(self, shards):
        return [shard for shard in super()._counting(shards) if not shard.finished]


class LateByOthers(StepWatermarks):
    """Rows are late by the newest watermark of all shards."""

    def _bounds(self, time, times, before):
        return super()._bounds(time, times, [max(self._newest, mark) for mark in before])


@pytest.mark.parametrize("kind", [ForgetsParents, LateByOthers])
def test_that_test_finds_mistakes(kind):
    with pytest.raises(AssertionError):
        check_orders(kind)
