"""Checks for a switch that the standby has the last value of each key of a compacted topic.

The standby's retention may have deleted such values before compaction was turned on. Clients keep running meanwhile:

1. Wait until no shard of the standby can delete messages any more, and note where its shards begin. If the standby has
   never deleted anything, no message is read.
2. Wait until the links have passed the ends of this cluster's shards, and read its copy up to there.
3. Read the standby's copy.
4. Read this cluster's newer messages. Their keys do not count, because the switch waits until they are sent.

The result holds until the standby deletes more or a copy is replaced. A *fingerprint* is a digest of these facts.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from hashlib import blake2b
from itertools import repeat
from typing import NamedTuple

from magnetar.catalog.errors import operation_refused
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.v1 import common_pb2
from magnetar.v1 import geo_inspection_pb2 as pb

KEYS_MAX = 500_000
"""The number of keys that a comparison holds. A larger table is read once for each part of its keys."""
BYTES_PER_S = 50e6
POLL_S = 0.2
POLLS_MAX = 300
ATTEMPTS_MAX = 5

Inspect = Callable[[GeoNamespace, pb.CopyQuery, bool], Awaitable[pb.CopyFacts]]
"""Makes a query about the peer's copy if the last argument is true, and otherwise about this cluster's."""

_Key = tuple[int, bytes]
"""A partition and the digest of a key."""


class _Change(NamedTuple):
    origin: bytes
    position: int
    is_tombstone: bool


class KeyComparison:
    """Compares the copies of one topic at the primary. The methods raise RpcError or MetadataError."""

    def __init__(self, inspect: Inspect, record: GeoNamespace, topic: TopicRecord) -> None:
        self._inspect = inspect
        self._record = record
        self._topic = topic.topic
        self._link = topic.geo

    async def fingerprint(self) -> int | None:
        """Takes step 1. Returns None if the standby has deleted nothing."""
        for _ in range(POLLS_MAX):
            copy = await self._describe(at_peer=True)
            if copy.origin and not copy.deletes and not any(shard.may_delete for shard in copy.shards):
                break
            await asyncio.sleep(POLL_S)
        else:
            raise self._unfinished("the standby does not have the topic's cleanup policy yet")
        if not (starts := _late_starts(copy.shards)):
            return None
        facts = self._topic, self._record.term, self._link.link_id, copy.origin, copy.peer_origin, starts
        return int.from_bytes(blake2b(ascii(facts).encode(), digest_size=8).digest())

    async def why_incomplete(self) -> str:
        """Takes steps 2 to 4. Returns the error message that refuses the switch, or ""."""
        sent, peer = await self._await_links(), self._record.peer
        parts, missing, outdated = [(0, 1)], 0, 0
        while parts:
            part, count = parts.pop()
            if (found := await self._compare(sent, part, count)) is None:
                parts += (part, 2 * count), (part + count, 2 * count)
            else:
                missing, outdated = missing + found[0], outdated + found[1]
        if not missing and not outdated:
            return ""
        cause = f"keys that {peer} lacks" if missing else f"keys of which {peer} has only an older value"
        return (
            f"{peer} lacks values of a compacted topic, which prevents a switch: run `magnetar geo reseed "
            f"{self._topic}` there ({cause}: {missing or outdated:,})"
        )

    async def _await_links(self) -> Sequence[pb.ShardCopy]:
        shards = first = (await self._describe(at_peer=False)).shards
        ends = {one.shard_id: one.stable_offset for one in first}
        for _ in range(POLLS_MAX):
            if all(max(one.sent_offset, one.start_offset) >= ends.get(one.shard_id, 0) for one in shards):
                return first
            await asyncio.sleep(POLL_S)
            shards = (await self._describe(at_peer=False)).shards
        raise self._unfinished("the link is too far behind")

    async def _compare(self, sent: Sequence[pb.ShardCopy], part: int, count: int) -> tuple[int, int] | None:
        """Returns the numbers of missing and outdated keys in one of `count` parts, or None if it is too large."""
        own: dict[_Key, _Change] = {}
        theirs: dict[_Key, _Change] = {}
        async for changes in self._read(sent, {}, at_peer=False):
            own.update(one for one in changes if int.from_bytes(one[0][1]) % count == part)
            if len(own) > KEYS_MAX:
                return None
        shards = (await self._describe(at_peer=True)).shards
        async for changes in self._read(shards, {}, at_peer=True):
            theirs.update(one for one in changes if one[0] in own)
        lost = await asyncio.to_thread(lambda: {key for key, one in own.items() if _is_lost(one, theirs.get(key))})
        if lost:
            ends = {one.shard_id: one.stable_offset for one in sent}
            async for changes in self._read((await self._describe(at_peer=False)).shards, ends, at_peer=False):
                lost.difference_update(key for key, _ in changes)
        if lost and any(one.stable_offset < one.end_offset for one in shards):
            raise self._unfinished("a transaction is open at the standby")
        outdated = len(theirs.keys() & lost)
        return len(lost) - outdated, outdated

    async def _read(
        self, shards: Sequence[pb.ShardCopy], starts: Mapping[int, int], *, at_peer: bool
    ) -> AsyncIterator[list[tuple[_Key, _Change]]]:
        for shard in shards:
            query = pb.CopyQuery(shard_id=shard.shard_id, end_offset=shard.stable_offset, messages=True)
            query.first_offset = starts.get(shard.shard_id, shard.start_offset)
            while query.first_offset < query.end_offset:
                page = await self._ask(query, at_peer=at_peer)
                for one in page.batches:
                    changes = map(_Change, repeat(one.origin), one.positions, one.tombstones)
                    yield [((shard.partition, key), it) for key, it in zip(one.keys, changes, strict=True) if key]
                query.first_offset = page.next_offset
                await asyncio.sleep(page.read_bytes / BYTES_PER_S)

    async def _describe(self, *, at_peer: bool) -> pb.TopicCopy:
        return (await self._ask(pb.CopyQuery(describe=True), at_peer=at_peer)).topic

    async def _ask(self, query: pb.CopyQuery, *, at_peer: bool) -> pb.CopyFacts:
        query.topic = self._topic
        for attempt in range(ATTEMPTS_MAX):
            try:
                return await self._inspect(self._record, query, at_peer)
            except RpcError as refused:
                cause = refused.message
                if refused.reason == common_pb2.ERROR_REASON_REFUSED:
                    break
            await asyncio.sleep(POLL_S * 2**attempt)
        raise self._unfinished(cause)

    def _unfinished(self, cause: str) -> RpcError:
        return operation_refused(f"the keys of {self._topic} could not be compared: try again (cause=`{cause}`)")


def _late_starts(shards: Sequence[pb.ShardCopy]) -> list[tuple[int, int, int]]:
    """Returns the id, the first offset and the number of remaining parents of each shard that has lost either."""
    ends, found = {one.shard_id: one.end_offset for one in shards}, []
    for one in shards:
        parents = [ends[parent] for parent in one.parents if parent in ends]
        if len(parents) < len(one.parents) or one.start_offset > max(parents, default=0):
            found.append((one.shard_id, one.start_offset, len(parents)))
    return sorted(found)


def _is_lost(own: _Change, theirs: _Change | None) -> bool:
    """Values from different clusters may differ, because an operator can accept that in a merge."""
    if theirs is None or (own.is_tombstone and theirs.is_tombstone):
        return not own.is_tombstone
    return theirs.origin == own.origin and theirs.position < own.position
