"""Leader epochs are compared with a model of a log that grows, loses its tail and is restored from one backup."""

from dataclasses import replace
from random import Random

from magnetar.metadata.model.leader_epochs import leader_epochs, raised_epochs, with_loss
from magnetar.metadata.model.records import EPOCHS_SKIPPED, LayoutShard, LostTail, ShardRecord, ShardState, TopicRecord
from magnetar.metadata.model.restored_ends import with_recovery, with_restore

TOPIC = TopicRecord("public/default/orders", 1, (LayoutShard(1, 0, 65535, ShardState.OPEN),))
SHARD = ShardRecord(1, TOPIC.topic, state=ShardState.OPEN, epoch=1, owner=None, first_slot=0, last_slot=65535)


def restored(topic, shard, skips, end):
    epochs, ends = skips * EPOCHS_SKIPPED, with_recovery(with_restore(shard.restored_ends, skips), end)
    shard = replace(shard, epoch=shard.epoch + epochs, lost_ends=shard.lost_ends + epochs, restored_ends=ends)
    return replace(topic, layout_epoch=topic.layout_epoch + epochs), shard


def test_a_position_of_any_earlier_epoch_skips_no_new_message():
    for seed in range(50):
        rng, topic, shard, log, positions = Random(seed), TOPIC, SHARD, [], []
        backup, kept = (topic, shard), 0
        for step in range(30):
            log += [step] * rng.randint(1, 5)
            before = leader_epochs(topic, shard)
            assert before.current == before.at(len(log) - 1) == raised_epochs(topic).get(1, 0)
            assert all(before.surviving(before.at(one), one + 1) == one + 1 for one in range(len(log)))
            for epoch, read in positions:
                offset = before.surviving(epoch, len(read))
                assert read[:offset] == log[:offset], seed
            positions.append((before.current, list(log)))
            if rng.random() < 0.2:
                backup, kept = (topic, shard), len(log)
            if rng.random() < 0.3:
                del log[kept:]
                topic, shard = restored(*backup, step + 1 - backup[0].restore_skips, kept)
            else:
                del log[rng.randrange(len(log)) :]
                shard, kept = replace(shard, epoch=shard.epoch + 1), min(kept, len(log))
                topic = with_loss(topic, LostTail(1, shard.epoch, len(log)))
            assert leader_epochs(topic, shard).current > before.current


def test_an_owner_from_before_a_loss_stays_in_its_epoch():
    assert leader_epochs(with_loss(TOPIC, LostTail(1, SHARD.epoch + 1, 5)), SHARD).at(7) == 0


def test_a_partition_that_is_added_again_after_a_restore_is_read_from_its_start():
    assert leader_epochs(restored(TOPIC, SHARD, 3, 9)[0], SHARD).surviving(0, 7) == 0
