"""Describes the traffic of a served shard and of its subscriptions, and finds its last batch.

Rates are computed from the totals that earlier requests have seen, so a shard that nobody asks about costs nothing.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.shard.shard import ServedShard
from magnetar.shard.work import ShardWork
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire import selection
from magnetar.wire.batch import only_subscription

WINDOW_S = 60.0
PRODUCERS_MAX = 1_000
SEARCHED_ENTRIES_MAX = 1_000
"""How many entries without messages the search for the last batch passes."""


class Sample(NamedTuple):
    time_s: float
    messages: int = 0
    size_bytes: int = 0


class Samples(ShardWork):
    """The two newest samples that are a window apart, by subscription. The shard's own have the name ""."""

    def __init__(self) -> None:
        self.by_name: dict[str, tuple[Sample, Sample]] = {}


def describe_traffic(shard: ServedShard, subscriptions: Sequence[str]) -> pb.ShardTraffic:
    if (samples := shard.work.find(Samples)) is None:
        shard.work.attach(samples := Samples())
    samples.by_name = {name: pair for name, pair in samples.by_name.items() if not name or name in shard.subscriptions}
    now_s, opened = asyncio.get_running_loop().time(), Sample(shard.opened_at)

    def throughput(name: str, messages: int, size_bytes: int) -> pb.Throughput:
        (older, newer), now = samples.by_name.get(name, (opened, opened)), Sample(now_s, messages, size_bytes)
        if now_s - newer.time_s >= WINDOW_S:
            older, _ = samples.by_name[name] = newer, now
        span_s = max(now_s - older.time_s, 1.0)
        return pb.Throughput(
            messages=messages,
            bytes=size_bytes,
            messages_per_s=max(0, messages - older.messages) / span_s,
            bytes_per_s=max(0, size_bytes - older.size_bytes) / span_s,
        )

    traffic = pb.ShardTraffic(
        published=throughput("", shard.published_messages, shard.published_bytes),
        producers=[
            getattr(one, "name", "") or one.producer_id.hex() for one in islice(shard.open_producers, PRODUCERS_MAX)
        ],
        producer_details=[
            pb.ProducerDetails(software=getattr(one, "software", ""), labels=getattr(one, "labels", None))
            for one in islice(shard.open_producers, PRODUCERS_MAX)
        ],
        created_us=shard.log.record.created_us,
        lost_ends=shard.log.record.lost_ends,
    )
    for name in subscriptions:
        shown = traffic.subscriptions.add()
        if (cursor := shard.log.cursors.get(name)) is not None:
            shown.delayed_messages = len(cursor.returned.delayed) - cursor.returned.leased_count
        if (served := shard.subscriptions.get(name)) is not None:
            shown.delivered.CopyFrom(throughput(name, served.delivered_messages, served.delivered_bytes))
            shown.delivered_us, shown.acknowledged_us = served.delivered_us, served.acknowledged_us
    return traffic


async def last_batch(shard: ServedShard) -> pb.PeekedBatch | None:
    """Returns the last batch that consumers can read, or None if the shard no longer has it."""
    await shard.check_end()
    end = shard.log.stable_offset
    with suppress(OffsetTrimmed):
        for _ in range(SEARCHED_ENTRIES_MAX):
            if end <= shard.log.start_offset:
                break
            entry = await shard.log.read_entry(end - 1)
            if entry.batches:
                return pb.PeekedBatch(first_offset=entry.batches[-1].first_offset, batch=bytes(entry.batches[-1].batch))
            end = entry.first_offset
    return None


async def batch_at(shard: ServedShard, offset: int) -> pb.PeekedBatch:
    """Returns the batch that has this offset, and lists those of its messages that readers can get."""
    await shard.check_end()
    found = pb.PeekedBatch(shard_id=shard.shard_id)
    if not shard.log.start_offset <= offset < shard.log.stable_offset:
        return found
    with suppress(OffsetTrimmed):
        entry = await shard.log.read_entry(offset)
        for batch in entry.batches:
            if batch.first_offset <= offset < batch.end_offset and not only_subscription(batch.batch, batch.count):
                found.first_offset, found.publish_time_us = batch.first_offset, entry.publish_time_us
                found.batch = bytes(batch.batch)
                for index in selection.indices(batch.present, batch.count):
                    found.messages.add(index=index)
    return found
