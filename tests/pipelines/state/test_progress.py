"""Whatever is skipped and moved back, a position makes the pipeline process each row exactly once."""

import random

import pytest

from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.progress import Progress, merged


def offsets(ranges):
    return {offset for first, end in ranges for offset in range(first, end)}


@pytest.mark.parametrize("seed", range(50))
def test_the_processed_ranges_are_those_of_a_set_of_offsets(seed):
    rng, progress, processed = random.Random(seed), Progress(0), set()
    for _ in range(30):
        end = progress.next + rng.randint(1, 5)
        match rng.choice(["read", "read", "skip", "back"]):
            case "read":
                new = set(range(progress.next, end)) - offsets(progress.done)
                assert new.isdisjoint(processed)
                progress, processed = progress.at(end), processed | new
            case "skip":
                progress = progress.after_loss(end, len(set(range(progress.next, end)) - processed), {})
            case "back":
                progress = progress.moved_back(rng.randint(0, progress.next))
        progress = Progress.decode(progress.encode())
        assert offsets(progress.processed) == processed
        assert progress.lost == len(offsets(progress.missed))


def test_a_merged_shard_continues_with_the_unread_rows_of_the_deleted_topic():
    found = merged([(Progress(4, time=9, lost=6), 0), (Progress(3), 10), (Progress(2), 13)], floor=2)
    assert (found.next, found.done, found.lost, found.time) == (4, [(10, 15)], 0, 0)


def test_a_position_without_losses_is_stored_as_earlier_releases_store_it():
    assert Progress(7, 2, 9).encode() == StateRow(b'{"next": 7, "first": 2, "time": 9}')
