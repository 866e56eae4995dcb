"""A future gets its outcome whenever it is built, and the client keeps no future that nobody uses."""

import weakref
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from magnetar.client import ClusterUnavailable, MessageId
from magnetar.client._producer.batching import Batch
from magnetar.client.sync._futures import LazyFuture, Outcomes


class World:
    """Outcomes whose event loop runs its callbacks on request."""

    def __init__(self):
        self._calls = []
        inbox = SimpleNamespace(loop=SimpleNamespace(call_soon=lambda *call: self._calls.append(call)), wake=list)
        self.outcomes = Outcomes(lambda: SimpleNamespace(inbox=inbox))

    def follow(self, batch, count):
        futures = [LazyFuture(self.outcomes) for _ in range(count)]
        for index, future in enumerate(futures):
            self.outcomes.follow(future, batch, index)
        return futures

    def run(self):
        while self._calls:
            function, *arguments = self._calls.pop(0)
            function(*arguments)


def test_an_ignored_future_is_freed_at_once_and_its_failure_is_still_raised():
    world, batch = World(), Batch(1, 100)
    kept = weakref.ref(world.follow(batch, 1)[0])
    assert kept() is None
    batch.failed(ClusterUnavailable("gone"))
    with pytest.raises(ClusterUnavailable):
        world.outcomes.raise_unseen()
    world.outcomes.raise_unseen()


@pytest.mark.parametrize("built_after", range(5))
def test_futures_follow_their_messages_through_two_divisions(built_after):
    world, (whole, half, good, bad) = World(), [Batch(shard, 100) for shard in range(4)]
    futures = world.follow(whole, 3)
    steps = [
        lambda: whole.move([(half, 0), (good, 0), (half, 1)]),
        lambda: half.move([(bad, 0), (good, 1)]),
        lambda: (good.stored(10), bad.failed(ClusterUnavailable("gone"))),
        world.run,
    ]
    for step in steps[:built_after]:
        step()
    assert list(map(Future.done, futures)) == [built_after == len(steps)] * 3
    for step in steps[built_after:]:
        step()
    assert [future.result(0) for future in futures[1:]] == [MessageId(2, 10), MessageId(2, 11)]
    assert isinstance(futures[0].exception(0), ClusterUnavailable)
    assert (good.listened, bad.listened) == (2, 1)
    world.outcomes.raise_unseen()


@pytest.mark.parametrize("seen", [1, 2])
def test_a_failure_is_raised_unless_every_future_was_checked_or_cancelled(seen):
    world, batch = World(), Batch(1, 100)
    futures = world.follow(batch, 3)
    assert futures[2].cancel()
    batch.failed(ClusterUnavailable("gone"))
    world.run()
    assert all(isinstance(future.exception(0), ClusterUnavailable) for future in futures[:seen])
    if seen == 2:
        world.outcomes.raise_unseen()
    else:
        with pytest.raises(ClusterUnavailable):
            world.outcomes.raise_unseen()
