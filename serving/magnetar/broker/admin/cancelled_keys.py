"""Marks the idempotency keys of scheduled messages that are about to be cancelled (see `broker_api/idempotency.py`)."""

from pyroaring import BitMap64

from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb


def waiting_among(shard: ServedShard, request: pb.SkipMessagesRequest) -> BitMap64:
    """Returns the messages that a request with ranges would cancel now."""
    offsets = BitMap64()
    if (cursor := shard.log.cursors.get(SCHEDULE_SUBSCRIPTION)) is None:
        return offsets
    for one in request.ranges:
        if (first := max(one.first_offset, cursor.floor)) < (end := min(one.end_offset, shard.log.end_offset)):
            offsets.add_range(first, end)
    return offsets - cursor.acked - BitMap64(cursor.outgoing.offsets)
