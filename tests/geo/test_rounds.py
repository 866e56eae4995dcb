"""What one round of a link contains, and which shards of the peer receive it."""

from dataclasses import replace

import pytest

from magnetar.catalog.layout import even_ranges, new_topic
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.node.rpc import RpcError
from magnetar.rpc.message_sizes import ORDINARY_BATCH_BYTES
from magnetar.shard.geo.link import Round, Target, one_request, targets_of
from magnetar.shard.geo.pieces import Ends
from magnetar.v1 import common_pb2
from magnetar.wire.entry import EntryBatch
from testing.broker_world import batch

ENDS = Ends(b"e" * 12, b"w" * 12, 0, 0xFFFF)
TOPIC, SHARDS = new_topic("shop/eu/orders", [1, 2, 3, 4], 0, by_use=False)
CONFLICT, UNAVAILABLE = common_pb2.ERROR_REASON_GEO_CONFLICT, common_pb2.ERROR_REASON_UNAVAILABLE


def entry(*first_offsets: int) -> StoredEntry:
    batches = [EntryBatch(first, 10, batch(9, count=10, size=100)) for first in first_offsets]
    return StoredEntry(first_offsets[0], first_offsets[-1] + 10, 7, batches)


def equal_shards(count: int) -> list[Target]:
    return [Target(100 + number, *slots) for number, slots in enumerate(even_ranges(count))]


@pytest.mark.parametrize(("bytes_max", "end_offset"), [(1, 20), (2_500, 30), (10_000, 40)])
def test_a_round_has_whole_batches_and_at_least_one(bytes_max: int, end_offset: int) -> None:
    sent = Round(15, bytes_max)
    sent.add([entry(0, 10, 20), entry(30)], ENDS, lambda offset: max(offset, 15))
    assert [one.source.first_position for one in sent.batches] == list(range(10, end_offset, 10))
    assert (sent.end_offset, sent.is_full) == (end_offset, end_offset < 40)


def test_a_round_passes_skipped_batches_and_offsets_without_messages() -> None:
    sent = Round(0, 10_000)
    sent.add([entry(0, 10), StoredEntry(20, 25, 7, ())], ENDS, lambda offset: max(offset, 10))
    assert ([one.source.first_position for one in sent.batches], sent.end_offset) == ([10], 25)


def test_pieces_that_exceed_one_request_wait_for_the_next() -> None:
    half = bytes(ORDINARY_BATCH_BYTES // 2)
    assert [len(one_request(some)) for some in ([half * 2], [half, b"a"], [half, half, b"a"])] == [1, 2, 1]


def test_the_targets_are_the_shards_that_overlap() -> None:
    assert [one.shard_id for one in targets_of(SHARDS[1], TOPIC, equal_shards(3)[::-1], 0)] == [100, 101]


@pytest.mark.parametrize(
    ("partitions", "shards", "peer_partitions", "reason"),
    [
        (0, [], 0, UNAVAILABLE),
        (0, equal_shards(16)[:13] + equal_shards(16)[14:], 0, UNAVAILABLE),
        (0, equal_shards(16)[:15], 0, UNAVAILABLE),
        (0, equal_shards(4), 4, CONFLICT),
        (4, equal_shards(4), 0, CONFLICT),
        (4, equal_shards(5), 5, CONFLICT),
        (4, equal_shards(3), 3, UNAVAILABLE),
    ],
)
def test_a_layout_that_would_lose_or_misplace_messages_is_refused(
    partitions: int, shards: list[Target], peer_partitions: int, reason: int
) -> None:
    with pytest.raises(RpcError) as refused:
        targets_of(SHARDS[3], replace(TOPIC, partitions=partitions), shards, peer_partitions)
    assert refused.value.reason == reason
