"""Tells this broker's shards which finished messages to yield (`yielding.py`), and reports that in the health check."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from magnetar.broker.retention.yielding import FORCED_FROM, FORCED_LIMIT, PASSED_FROM, PASSED_LIMIT, Horizon, fullest
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.managed_log.segments.retention import Yielding
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.placement.served_shards import ServedShards
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard

GROUPS_TIMEOUT_S = 3.0
REVISIT_US = 3600 * 1_000_000
"""How often idle shards are opened while disks are short. Only their logs know which messages are finished."""
NOTICE_US = 24 * 3600 * 1_000_000
"""How long the health check reports that messages were yielded."""
NAMES_MAX = 10

GroupOffsets = Mapping[str, Mapping[int, int]]


class YieldingTask:
    """While disks have room, a round only looks at the bookies' registrations."""

    def __init__(self, served: ServedShards, bookies: Bookies, groups: GroupReports, now_us: Callable[[], int]) -> None:
        self._served = served
        self._bookies = bookies
        self._groups = groups
        self._now_us = now_us
        self._passed, self._forced = Horizon(PASSED_FROM, PASSED_LIMIT), Horizon(FORCED_FROM, FORCED_LIMIT)
        self._revisited_us = 0
        self._told: dict[ServedShard, tuple[int, GroupOffsets]] = {}
        """The shards that are yielding, each with its start offset and its topic's groups in the last round."""
        self._reaches: dict[str, tuple[int, int]] = {}
        """For topics that have yielded: when they last did, and the publish time of the oldest message that stayed."""
        self._losses: dict[tuple[str, str], int] = {}
        """When a group last lost messages, by topic and group."""

    async def round(self) -> None:
        fill, now_us = fullest(self._bookies.registered()), self._now_us()
        self._take_back(now_us)
        topics = defaultdict[str, list[ServedShard]](list)
        for shard in self._served if fill >= PASSED_FROM else ():
            if shard.log.trimmer.yieldable_to > shard.log.record.start_offset:
                topics[shard.topic].append(shard)
        groups = dict(zip(topics, await bounded_map(self._offsets, list(topics)), strict=True))
        floors = {shard: _groups_floor(shard, groups[topic]) for topic, shards in topics.items() for shard in shards}
        passed = [shard for shard, floor in floors.items() if floor > shard.log.record.start_offset]
        was_forced = self._forced.before_us > 0
        self._passed.advance(fill, _oldest_us(passed, now_us), now_us)
        self._forced.advance(fill, _oldest_us(list(floors), now_us), now_us)
        for shard, floor in floors.items():
            if shard.log.released is None and shard.log.trimmer.may_trim:
                shard.log.trimmer.yielding = Yielding(self._passed.before_us, floor, self._forced.before_us)
                self._told[shard] = shard.log.record.start_offset, groups[shard.topic] or {}
                shard.log.start_trim()
        if fill >= PASSED_FROM and (now_us - self._revisited_us >= REVISIT_US or was_forced < (fill >= FORCED_FROM)):
            self._revisited_us = now_us
            self._served.revisit()

    async def _offsets(self, topic: str) -> GroupOffsets | None:
        with suppress(RpcError, MetadataError, TimeoutError):
            async with asyncio.timeout(GROUPS_TIMEOUT_S):
                return await self._groups.offsets(topic)
        return None

    def _take_back(self, now_us: int) -> None:
        """Ends the last round's permission, because groups can be reset, and notes what it has deleted."""
        told, self._told = self._told, {}
        for shard, (start, groups) in told.items():
            shard.log.trimmer.yielding = None
            if (offset := shard.log.trimmed_to) > start:
                self._reaches[shard.topic] = now_us, shard.log.published_about_us(offset) or now_us
                for group, offsets in groups.items():
                    if offsets.get(shard.shard_id, offset) < offset:
                        self._losses[shard.topic, group] = now_us
        self._reaches = {topic: one for topic, one in self._reaches.items() if now_us - one[0] < NOTICE_US}
        self._losses = {key: time_us for key, time_us in self._losses.items() if now_us - time_us < NOTICE_US}

    def notices(self) -> list[str]:
        """Names the topics with the shortest history, and the groups that have lost messages."""
        shortest = sorted(self._reaches.items(), key=lambda item: -item[1][1])[:NAMES_MAX]
        return [
            f"disks are short, so the finished messages of {topic} reach back only to "
            f"{datetime.fromtimestamp(oldest_us / 1e6, UTC):%Y-%m-%d %H:%M} UTC: add bookies, or set its --retention"
            for topic, (_, oldest_us) in shortest
        ] + [
            f"the Kafka group {group} has lost unread messages of {topic}, because a disk was {FORCED_FROM:.0%} full: "
            "delete the group if it is abandoned, or else add bookies"
            for topic, group in sorted(self._losses)[:NAMES_MAX]
        ]


def _groups_floor(shard: ServedShard, groups: GroupOffsets | None) -> int:
    """Returns the offset that all groups have passed. Groups that are not known may have passed nothing."""
    if groups is None:
        return 0
    return min((offsets.get(shard.shard_id, 0) for offsets in groups.values()), default=shard.log.end_offset)


def _oldest_us(shards: Sequence[ServedShard], now_us: int) -> int:
    times = (shard.log.published_about_us(shard.log.record.start_offset) for shard in shards)
    return min(filter(None, times), default=now_us)
