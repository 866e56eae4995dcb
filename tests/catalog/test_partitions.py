"""Shards that Kafka clients know as partitions."""

from dataclasses import replace

import pytest

from magnetar.catalog.layout import CannotReshard, merge, new_topic, resharded, retired, split_evenly
from magnetar.catalog.partitions import CannotPartition, Partitions, partition_shards, used_by_kafka, with_partitions
from magnetar.metadata.model.records import AutoScaling, Policy, ScalingPolicy, TopicRecord
from magnetar.wire.slots import murmur2, slot_of


def topic_of(shards: int) -> TopicRecord:
    return new_topic("a/b/c", range(1, shards + 1), 5)[0]


def split(record: TopicRecord, shard_id: int, *children: int) -> TopicRecord:
    return resharded(record, split_evenly(record, shard_id, 2), children, now_us=9, mark=b"m", reason="a test")


@pytest.mark.parametrize("count", [1, 2, 8, 64])
def test_a_key_is_in_the_same_shard_for_kafka_producers_and_native_ones(count: int) -> None:
    record = with_partitions(topic_of(count), Partitions())
    partitions = partition_shards(record)
    assert sorted(partitions) == list(range(1, count + 1))
    for key in (b"%d" % number for number in range(200)):
        by_slot = next(s.shard_id for s in record.shards if s.first_slot <= slot_of(key) <= s.last_slot)
        assert partitions[(murmur2(key) & 0x7FFFFFFF) % count] == by_slot


def test_other_partitions_are_in_the_order_of_slots() -> None:
    assert partition_shards(with_partitions(topic_of(6), Partitions())) == (1, 2, 3, 4, 5, 6)
    uneven = retired(split(split(split(topic_of(1), 1, 2, 3), 2, 4, 5), 4, 6, 7), 1)
    uneven = retired(retired(uneven, 2), 4)
    assert partition_shards(used_by_kafka(uneven)) == (6, 7, 5, 3)


def test_a_topic_gets_partitions_when_a_kafka_client_uses_it() -> None:
    used = used_by_kafka(topic_of(2))
    assert (used.partitions, used.policy) == (2, topic_of(2).policy)
    assert used_by_kafka(used) == used
    cut_once = split(topic_of(1), 1, 2, 3)
    with pytest.raises(CannotPartition, match="SEALED"):
        used_by_kafka(cut_once)
    assert used_by_kafka(retired(cut_once, 1)).partitions == 2


def test_a_topic_that_was_made_elastic_on_purpose_stays_so() -> None:
    record = replace(topic_of(1), policy=Policy(ScalingPolicy(AutoScaling.ON)))
    with pytest.raises(CannotPartition, match="--auto off"):
        used_by_kafka(record)


def test_partitions_are_never_cut() -> None:
    record = with_partitions(topic_of(2), Partitions())
    with pytest.raises(CannotReshard, match="partitions"):
        split_evenly(record, 1, 2)
    with pytest.raises(CannotReshard, match="partitions"):
        merge(record, [1, 2])
