"""Which shard is opened next, and how many are opened at a time."""

from magnetar.placement import opening_queue
from magnetar.placement.opening_queue import LIMIT_MIN, OpeningQueue


def granted(turns):
    return [shard for shard, turn in turns.items() if turn.done() and not turn.cancelled()]


async def test_a_shard_that_is_needed_passes_those_that_may_wait():
    queue = OpeningQueue(4)
    turns = {shard: queue.join(shard, may_wait=True) for shard in range(6)}
    assert granted(turns) == [0, 1]
    turns[6] = queue.join(6, may_wait=False)
    queue.hurry(5)
    queue.hurry(4)
    assert granted(turns) == [0, 1, 5, 6]
    for shard in (0, 1, 5):
        queue.leave(shard, turns.pop(shard))
    assert granted(turns) == [4, 6]
    queue.leave(6, turns.pop(6))
    assert granted(turns) == [2, 4]


async def test_an_opening_that_is_cancelled_in_the_queue_takes_no_turn():
    queue = OpeningQueue(1)
    turns = {shard: queue.join(shard, may_wait=False) for shard in range(4)}
    turns[1].cancel()
    queue.leave(2, turns[2])
    queue.leave(0, turns.pop(0))
    assert granted(turns) == [3]


async def test_slow_openings_lower_the_limit_and_quick_ones_raise_it(monkeypatch):
    queue = OpeningQueue(128)
    turns = {shard: queue.join(shard, may_wait=False) for shard in range(400)}
    for slow_s, limit in ((-1.0, LIMIT_MIN), (3600.0, 128)):
        monkeypatch.setattr(opening_queue, "SLOW_S", slow_s)
        for _ in range(100):
            shard = granted(turns)[0]
            queue.leave(shard, turns.pop(shard))
        assert len(granted(turns)) == limit
