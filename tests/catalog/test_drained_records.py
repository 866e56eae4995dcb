"""What a broker knows of subscriptions in sealed shards."""

from magnetar.catalog.drained_records import RETIRED_KEPT, FollowedSubscription, StoredDrained
from magnetar.metadata.model.records import Drained, LayoutShard, ShardState


def test_of_retired_shards_only_the_last_records_are_kept() -> None:
    followed = FollowedSubscription(1)
    sealed_long_ago = LayoutShard(1, 0, 9, ShardState.SEALED)
    for shard_id in range(1, 10 * RETIRED_KEPT):
        followed.learn(shard_id, StoredDrained(Drained(), shard_id))
        followed.forget_retired([sealed_long_ago, LayoutShard(shard_id + 1, 10, 19, ShardState.OPEN)])
        assert {1, shard_id} <= followed.records.keys()
        assert len(followed.records) <= RETIRED_KEPT + 2
    assert followed.records.keys() == followed._revisions.keys()
