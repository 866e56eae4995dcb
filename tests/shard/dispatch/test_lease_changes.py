"""Changes to leases, and what the next owner of the shard reads of them."""

import random

import pytest
from pyroaring import BitMap64

from magnetar.managed_log.cursors.codec import DamagedCursorEntry, encode_changes, encode_part, replay_entry
from magnetar.managed_log.cursors.cursor import CursorAcked, CursorReplay, CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.metadata.model.records import SubscriptionType
from magnetar.node.rpc import RpcError
from magnetar.shard.dispatch.leases import LeaseAction, LeaseRequest, affected, changing, taking
from magnetar.shard.subscriptions.lease_requests import lease_request
from magnetar.v1 import broker_pb2

TAKE, RENEW, COUNT, EXTEND, NACK, RELEASE, ACK, _, RETURN = LeaseAction
SECOND = 1_000_000


class Owner:
    def __init__(self):
        self.table = CursorTable()
        self.table.create("work", 1, SubscriptionType.QUEUE, 0)
        self.returned = self.table.cursor("work").returned
        self.now_us = SECOND
        self.entries = []

    def request(self, action, offset=0, lease_id=9, seconds=30, *, is_excused=False):
        """Returns whether the request had an effect."""
        request = LeaseRequest(action, [(offset, lease_id)], seconds * SECOND, is_excused)
        self.returned.take_due(self.now_us, 100)
        if action is ACK:
            return self.table.ack("work", 0, [(offset, offset + 1)])
        if action is not TAKE:
            changes = list(changing(request, affected(request, self.returned), self.returned, self.now_us))
        elif offset in self.returned.delayed:
            return False
        else:
            changes = [taking(request, {offset: lease_id}, bytes([offset, 0]), self.now_us)]
        return any(self.table.redeliver("work", change) for change in changes)

    def store(self):
        group = self.table.take()
        self.entries += encode_changes(group.changes)
        self.table.stored(group)


def replayed(entries):
    replay = CursorReplay()
    for entry in entries:
        replay_entry(entry, replay)
    return replay.finish().cursor("work")


@pytest.mark.parametrize(
    ("actions", "effects", "count"),
    [
        ([RENEW, RELEASE, EXTEND], [True, True, False], 0),
        ([COUNT, COUNT, RENEW, RELEASE], [True, False, False, False], 1),
        ([EXTEND, COUNT, EXTEND, NACK], [True, False, True, True], 1),
        ([NACK, NACK, EXTEND, COUNT], [True, False, False, False], 1),
        ([COUNT, RETURN, RETURN, NACK], [True, True, False, False], 1),
    ],
)
def test_a_delivery_is_counted_at_most_once(actions, effects, count):
    owner = Owner()
    owner.request(TAKE)
    assert [owner.request(action) for action in actions] == effects
    assert owner.returned.count(0) == count


@pytest.mark.parametrize("seconds", [1, 30, 3600, 86_400])
def test_only_the_current_lease_changes_and_it_never_ends_early(seconds):
    owner = Owner()
    owner.request(TAKE, seconds=seconds)
    owner.store()
    assert not owner.request(EXTEND, lease_id=8)
    assert owner.returned.leased(owner.now_us + seconds * SECOND - 1)
    owner.now_us += int(1.02 * seconds * SECOND)
    assert not owner.request(EXTEND)


@pytest.mark.parametrize("seed", range(10))
def test_changes_and_snapshots_restore_the_same_leases(seed):
    rng, owner = random.Random(seed), Owner()

    def state(cursor):
        cursor.check()
        cursor.returned.take_due(owner.now_us, 100)
        return [
            (one.offsets, one.count, one.due_us, one.slots, one.leases, one.excused)
            for one in cursor.returned.changes()
        ]

    for _ in range(12):
        actions = [TAKE, RENEW, COUNT, EXTEND, NACK, RELEASE, ACK, RETURN]
        for action in rng.choices(actions, [20, 8, 8, 20, 6, 4, 1, 4], k=20):
            owner.request(action, rng.randrange(6), rng.randrange(2), rng.randrange(3), is_excused=rng.random() < 0.5)
        owner.store()
        snapshot = map(encode_part, owner.table.snapshot(1, [], 0))
        assert state(owner.table.cursor("work")) == state(replayed(owner.entries)) == state(replayed(snapshot))
        owner.now_us += SECOND


def test_a_lease_has_a_fixed_stored_form():
    owner = Owner()
    owner.request(TAKE)
    owner.request(COUNT, is_excused=True)
    owner.store()
    assert owner.entries[0].endswith(bytes.fromhex("f20b08 1300000000000000 f80b02"))


@pytest.mark.parametrize("fields", [{"leases": b"short"}, {"excused": 3}, {"excused": -2}])
def test_a_damaged_lease_is_reported(fields):
    with pytest.raises(DamagedCursorEntry):
        replayed(encode_changes([CursorAcked("work", returned=(CursorRedelivery(BitMap64([1]), **fields),))]))


@pytest.mark.parametrize(
    "fields",
    [{"action": 0}, {"offsets": []}, {"offsets": [(1 << 64) - 1]}, {"lease_ids": [1 << 63]}, {"duration_ms": 1 << 40}],
)
def test_an_invalid_request_is_refused(fields):
    with pytest.raises(RpcError):
        lease_request(broker_pb2.LeaseRequest(**{"action": 1, "offsets": [0], "lease_ids": [1], **fields}))
