"""When a message comes again whose dead letter may be stored, and what a closed consumer says of one."""

from types import SimpleNamespace
from typing import Any

from magnetar.client import ClusterUnavailable, DeadLetter
from magnetar.client._core.completion import Completion
from magnetar.client._core.dead_letters import Attempt, again_after_s
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.shard.producers.dedup import UNNAMED_IDLE_US


def test_a_message_comes_again_while_its_dead_letter_is_still_known() -> None:
    assert again_after_s(60.0, 30.0) == 60.0
    assert again_after_s(5.0, 30.0) == 60.0, "not before the copy has failed"
    assert again_after_s(86_400.0, 30.0) * 1e6 < UNNAMED_IDLE_US


async def test_a_dead_letter_has_an_outcome_if_its_consumer_ends_before_it_is_begun() -> None:
    """As when the topic is deleted at that moment."""
    cluster: Any = SimpleNamespace(timeout_s=30.0)
    letters = DeadLetters(cluster, DeadLetter(), "public/default/jobs", "q", 60.0)
    source: Any = SimpleNamespace(
        attempt=lambda offset: Attempt(1, 0, 1, offset), set_aside_one=lambda *_: (Completion(), True)
    )
    batch: Any = SimpleNamespace(offsets=[7], redelivery_count=lambda index: 0)
    _, stored = letters.give_up_one(source, batch, 0, "a reason")
    await letters.stop()
    assert isinstance(stored.error, ClusterUnavailable)


async def test_who_gives_up_a_message_again_waits_for_the_same_dead_letter() -> None:
    cluster: Any = SimpleNamespace(timeout_s=30.0)
    letters = DeadLetters(cluster, DeadLetter(), "public/default/jobs", "q", 60.0)
    held, done = iter([True, False]), Completion()
    done.end()
    source: Any = SimpleNamespace(
        attempt=lambda offset: Attempt(1, 0, 1, offset), set_aside_one=lambda *_: (done, next(held))
    )
    batch: Any = SimpleNamespace(offsets=[7], redelivery_count=lambda index: 0)
    first, second = (letters.give_up_one(source, batch, 0, "a reason")[1] for _ in range(2))
    assert first is second
    await letters.stop()
