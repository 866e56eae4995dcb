"""A dispatcher delivers a slice within the limits that apply to its batches. The model test checks the order."""

from random import Random

import pytest

from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.metadata.model.records import SubscriptionType
from magnetar.shard.dispatch.dispatcher import Deliver, Read
from magnetar.shard.dispatch.flow import Unpaced
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch
from magnetar.shard.dispatch.loaded import LoadedBatch, LoadedBatches, Slice
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.wire import selection
from magnetar.wire.batch import Columns, encode_batch

KINDS = [StreamDispatch, QueueDispatch, KeyOrderedDispatch]


class WholeBatches(Unpaced):
    is_limiting, splits_batches = True, False


def a_slice(counts, first_offset=0):
    firsts = [first_offset + sum(counts[:at]) for at in range(len(counts))]
    batches = [
        encode_batch(Columns([b"x"] * count), producer_id=bytes(16), epoch=0, previous=-1, last=count)
        for count in counts
    ]
    return Slice(firsts, counts, batches, [1000 + first for first in firsts])


def dispatcher(kind, loaded):
    table = CursorTable()
    table.create("s", 1, SubscriptionType.QUEUE, 0)
    core = kind(table.cursor("s"))
    core.attach(0)
    core.loaded(Read(0, core.cursor_epoch, False), [loaded])
    return core


def offsets_in(delivery):
    return [delivery.batch.first_offset + at for at in selection.indices(delivery.selection, delivery.batch.count)]


def delivered(core, end):
    found = []
    while deliveries := [effect for effect in core.dispatch(end) if isinstance(effect, Deliver)]:
        found += map(offsets_in, deliveries)
    return found


@pytest.mark.parametrize("kind", KINDS)
def test_credit_is_overdrawn_by_at_most_one_batch(kind):
    loaded = a_slice([1] * 20)
    core, size = dispatcher(kind, loaded), len(loaded.batches[0])
    core.credit(0, 8, 3 * size + 1)
    assert delivered(core, 20) == [[0, 1, 2], [3]]
    core.credit(0, 0, 100 * size)
    assert delivered(core, 20) == [[4, 5, 6, 7]]
    assert core.consumers[0].credits.size_bytes == 95 * size + 1


@pytest.mark.parametrize("kind", KINDS)
def test_a_unit_within_a_slice_stays_whole(kind):
    core = dispatcher(kind, a_slice([1, 1, 5, 1]))
    core.keep_whole(0, lambda batch: batch.count == 5)
    core.credit(0, 4, 1 << 20)
    assert delivered(core, 8) == [[0, 1], [2, 3, 4, 5, 6]]


@pytest.mark.parametrize("kind", KINDS)
def test_a_rate_limit_that_cannot_divide_a_delivery_gets_one_batch_at_a_time(kind):
    core = dispatcher(kind, a_slice([1, 2, 1]))
    core.pace(0, WholeBatches())
    core.credit(0, 100, 1 << 20)
    assert delivered(core, 4) == [[0], [1, 2], [3]]


@pytest.mark.parametrize("seed", range(20))
def test_a_delivery_of_a_slice_equals_those_of_its_batches(seed):
    rng = Random(seed)
    loaded = a_slice(rng.choices([1, 1, 3] if seed % 2 else [1], k=12), 50)
    wanted = sorted(rng.sample(range(50, loaded.end_offset), rng.randrange(1, loaded.count)))
    batch, bits = loaded.narrowed(sum(1 << (offset - 50) for offset in wanted))
    chosen = selection.normalise(bits.to_bytes((batch.count + 7) // 8, "little"), batch.count)
    counts = tuple(number for offset in wanted[::2] for number in (offset - batch.first_offset, offset))
    each = Deliver(0, 1, batch, chosen, len(wanted), counts, counts, counts[::2]).singly()
    assert [offset for one in each for offset in offsets_in(one)] == wanted
    assert sum(len(one.batch.data) for one in each) == batch.size_bytes
    for one in each:
        first = one.batch.first_offset
        again = [offset for offset in offsets_in(one) if offset in wanted[::2]]
        assert one.redeliveries == one.excused == tuple(n for offset in again for n in (offset - first, offset))
        assert (one.expired, one.batch.publish_time_us) == (one.redeliveries[::2], 1000 + first)


def test_every_offset_of_overlapping_reads_is_found():
    batches = LoadedBatches()
    for loaded in (LoadedBatch(4, 1, b"x"), a_slice([1] * 6, 2), a_slice([1] * 4), LoadedBatch(5, 1, b"x")):
        batches.load([loaded])
        batches.check()
    assert [batches.find(offset).first_offset for offset in range(8)] == [0, 0, 2, 2, 2, 2, 2, 2]
