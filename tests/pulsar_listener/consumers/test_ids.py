"""Message ids, and the offsets that they acknowledge."""

from dataclasses import replace

from magnetar.metadata.model.records import EPOCHS_SKIPPED, LostTail, RestoredEnd, ShardRecord, ShardState
from magnetar.pulsar import ids
from magnetar.pulsar.consumers import acks
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.pulsar_consumers import TOPIC

SHARD = ShardRecord(207, TOPIC, ShardState.OPEN, 1, None, 0, 65535, created_us=1_800_000_000_000_000)
RESTORED = replace(SHARD, lost_ends=3 * EPOCHS_SKIPPED, restored_ends=(RestoredEnd(3, 50),))


def test_the_ids_that_applications_have_stored_keep_their_meaning():
    assert (ids.ledger_id(SHARD), ids.whole_entry(10), ids.lone_entry(10)) == (3774873600000013248, 82, 86)


def test_the_ledger_id_rises_whenever_offsets_are_used_again():
    recreated = replace(SHARD, shard_id=3, created_us=SHARD.created_us + 1_000_000)
    history = [SHARD, replace(SHARD, lost_ends=1), replace(RESTORED, lost_ends=RESTORED.lost_ends + 1), recreated]
    ledgers = list(map(ids.ledger_id, history))
    assert ledgers == sorted(set(ledgers))


def test_an_id_from_before_a_loss_skips_no_message_at_a_reused_offset():
    old = ids.ledger_id(SHARD)
    assert [ids.offset_from_earlier(RESTORED, (), old, offset) for offset in (40, 60)] == [40, 50]
    assert ids.offset_from_earlier(RESTORED, (), ids.ledger_id(RESTORED), 60) == 60
    assert ids.offset_from_earlier(replace(SHARD, lost_ends=1), [LostTail(207, 1, 30)], old, 60) == 30
    for sibling in (206, 208):
        assert ids.offset_from_earlier(RESTORED, (), ids.ledger_id(replace(SHARD, shard_id=sibling)), 1) is None


def test_the_neighbours_of_an_id_mean_just_before_and_just_after():
    floors = [acks.cumulative(pb.MessageId(entry=entry), {10: 5}) for entry in (81, 82, 83, 85, 86, 87)]
    assert floors == [10, 15, 15, 10, 11, 11]
    assert acks.individual([pb.MessageId(entry=entry) for entry in (81, 83, 85, 87)], {10: 5}) == []


def test_a_set_bit_leaves_its_message_unacknowledged():
    named = pb.MessageId(entry=82, unacked_bits=[-4, 1])
    assert acks.individual([named], {10: 200}) == [(10, 12), (75, 210)]
    assert acks.cumulative(named, {10: 200}) == 12
