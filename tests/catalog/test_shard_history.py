"""A topic's record tells its retired shards from those of another cluster."""

from dataclasses import replace

import pytest

from magnetar.catalog import layout
from magnetar.catalog.partitions import with_added_shards
from magnetar.catalog.shard_history import PLAIN_IDS_END, RANGE_IDS, never_had
from magnetar.metadata.model.records import EPOCHS_SKIPPED

OWN, PEER = PLAIN_IDS_END + RANGE_IDS, PLAIN_IDS_END


@pytest.mark.parametrize("first", [1, OWN])
def test_every_retired_shard_stays_known_and_no_shard_of_another_range_does(first: int) -> None:
    (topic, _), issued = layout.new_topic("a/b/c", [first], 1), [first]
    for number in range(3 * layout.RESHARDS_KEPT):
        parents = layout.open_shards(topic)
        plan = layout.merge(topic, parents) if number % 2 else layout.split_evenly(topic, parents[0], 2)
        children = [OWN + len(issued) + at for at in range(len(plan.ranges))]
        topic, issued = layout.resharded(topic, plan, children, now_us=1, mark=b"", reason=""), issued + children
        for parent in parents:
            topic = layout.retired(topic, parent)
        may_be_forgotten = first == 1 and number > layout.RESHARDS_KEPT
        assert never_had(topic, [*issued, PEER, 2]) == ([PEER] if may_be_forgotten else [PEER, 2])
    assert len(topic.cuts) <= layout.RESHARDS_KEPT + 1


def test_a_restored_topic_may_have_lost_shards_of_its_own_range() -> None:
    topic, _ = layout.new_topic("a/b/c", [1], 1)
    assert never_had(replace(topic, layout_epoch=1 + EPOCHS_SKIPPED), [2, PEER]) == [PEER]


def test_added_partitions_leave_the_history_complete() -> None:
    topic, _ = layout.new_topic("a/b/c", [1], 1)
    for added in ([2, 3], [4]):
        topic, _ = with_added_shards(topic, added, added[-1], 1)
    assert never_had(topic, range(1, 6)) == [5]
