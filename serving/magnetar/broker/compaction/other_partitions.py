"""Finds the older values that other partitions have for the keys of the messages that a partition is about to remove.

Values are ordered by the time of their first publication, and then by their shard. Kafka consumers treat each partition
separately, so no value is removed because of another partition. Instead:

- Compaction keeps a tombstone while another partition has an older value of its key.
- Retention cannot wait like that, because an idle partition may never reach its size limit. The other partition
  therefore records the offsets of the older values first (`segments/superseded.py`), and tables leave them out.

Brokers do not decode Kafka batches when they store them, and could not do so at that rate. Topics that are not
compacted are therefore compared only within a budget, and not at all if their policy has `compare_keys` off.

In most topics, all keys follow one partitioner. Retention checks that first, which takes a fraction of the time.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice

from pyroaring import BitMap64

from magnetar.broker.compaction import partitioners
from magnetar.broker.compaction.key_listing import KeyListing, changes_in, cost_bytes, first_published_us
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.compaction_round import BYTES_PER_S
from magnetar.managed_log.errors import CompactionBlocked, OffsetTrimmed, ReadFailed
from magnetar.managed_log.owned_shard import LogRead
from magnetar.managed_log.segments.key_map import DIGEST_BYTES, short_key
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.managed_log.segments.superseded import EDGES_MAX, with_superseded
from magnetar.metadata.model.records import ShardRecord, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.shard.geo.ack_report import ranges_of
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2
from magnetar.v1 import compaction_pb2 as pb

KEYS_MAX = 500_000
"""The other partitions are read once for this many keys."""
BUDGET_BYTES_PER_S = 1e6
BUDGET_BYTES_MAX = 512e6
CALL_BYTES = 16_000
"""What a call to another partition counts as. The number of calls grows with the square of the partitions."""
BACKLOG_MIN = 8
ATTEMPTS_MAX = 8
RETRY_S = 0.5


@dataclass(slots=True)
class _Removed:
    """The time and the offset of the last message of some keys, and the partitioners that these keys follow."""

    place: pb.PartitionPlace
    only_tombstones: bool
    salt: bytes = field(default_factory=lambda: os.urandom(DIGEST_BYTES))
    keys: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    followed: int = partitioners.ALL
    last_us: int = 0

    def add(self, entries: Sequence[StoredEntry], offsets: range) -> int:
        """Adds messages until there are enough keys, and returns the offset at which to continue."""
        for entry in entries:
            for batch in entry.batches:
                if batch.end_offset <= offsets.start or batch.first_offset >= offsets.stop:
                    continue
                changes = changes_in(batch)
                found = {key: at for key, at, deleted in changes if at in offsets and deleted >= self.only_tombstones}
                time_us = first_published_us(batch, entry)
                self.followed = partitioners.followed_by(list(found), self.place, self.followed)
                self.keys.update((short_key(key, self.salt), (time_us, at)) for key, at in found.items())
                self.last_us = max(self.last_us, time_us)
                if len(self.keys) >= KEYS_MAX:
                    return batch.end_offset
        return entries[-1].end_offset


@dataclass(slots=True)
class _Routing:
    """The partitioners that all keys of some messages follow, and the time of the last batch with a key."""

    place: pb.PartitionPlace
    followed: int = partitioners.ALL
    last_us: int | None = None

    def add(self, entries: Sequence[StoredEntry], offsets: range) -> None:
        for entry in entries:
            for batch in entry.batches:
                if self.followed and batch.end_offset > offsets.start and batch.first_offset < offsets.stop:
                    followed = partitioners.followed_by_batch(batch.batch, self.place, self.followed)
                    if followed is not None:
                        self.followed = followed
                        self.last_us = max(self.last_us or 0, first_published_us(batch, entry))


class _Budget:
    """One comparison may use half of what is left, so that busy topics leave enough for small ones."""

    def __init__(self) -> None:
        self._used_bytes = self._at_s = self._allowed_bytes = 0.0

    def available_bytes(self) -> float:
        before_s, self._at_s = self._at_s, asyncio.get_running_loop().time()
        self._used_bytes = max(0, self._used_bytes - (self._at_s - before_s) * BUDGET_BYTES_PER_S)
        return (BUDGET_BYTES_MAX - self._used_bytes) / 2

    def check(self, size_bytes: int) -> None:
        """Refuses work that would use up the budget without finishing. The other partitions need as much again."""
        if 2 * size_bytes > self.available_bytes():
            raise operation_refused("the budget for comparing partitions is too small")

    def begin(self, size_bytes: int) -> None:
        self.check(size_bytes)
        self._allowed_bytes = self.available_bytes()

    def spend(self, size_bytes: int) -> None:
        self._used_bytes += size_bytes
        self._allowed_bytes -= size_bytes
        if self._allowed_bytes < 0:
            raise operation_refused("the budget for comparing partitions is used up")


class OtherPartitions:
    def __init__(self, topics: TopicCatalog, owners: ShardOwners, listing: KeyListing) -> None:
        self._topics = topics
        self._owners = owners
        self._listing = listing
        self._budget = _Budget()
        self._turns = {None: asyncio.Lock(), self._budget: asyncio.Lock()}
        """One comparison with a budget and one without run at a time, which bounds the memory."""
        self._unfinished = 0

    @property
    def has_backlog(self) -> bool:
        """Whether so many comparisons are unfinished that a new one will not end soon."""
        return self._unfinished >= BACKLOG_MIN

    def may_exist(self, record: ShardRecord) -> bool:
        """Returns whether the shard has to ask before it deletes messages."""
        topic = self._topics.known_layout(record.topic)
        return topic is None or bool(topic.partitions)

    async def needed_tombstones(self, record: ShardRecord, read: LogRead, end: int) -> BitMap64:
        """Returns the offsets below `end` of the tombstones that must stay. Raises LogError or MetadataError."""
        needed = BitMap64()
        try:
            async for _, own, _ in self._compare(record, read, range(record.start_offset, end), only_tombstones=True):
                needed |= own
        except RpcError as refused:
            raise CompactionBlocked(f"the partitions cannot be searched for deleted keys: {refused.message}") from None
        return needed

    async def supersede(self, record: ShardRecord, read: LogRead, offsets: range, size_bytes: int | None) -> bool:
        """Has the other partitions record the values that these messages supersede. Returns whether all have.

        `size_bytes` is the size of the messages, or None if the budget does not apply.
        """
        self._unfinished += 1
        try:
            return await self._supersede(record, read, offsets, size_bytes)
        finally:
            self._unfinished -= 1

    async def _supersede(self, record: ShardRecord, read: LogRead, offsets: range, size_bytes: int | None) -> bool:
        budget = None if size_bytes is None else self._budget
        for attempt in range(ATTEMPTS_MAX):
            try:
                if not _has_several(topic := (await self._topics.read(record.topic)).record):
                    return True
                if budget is not None and policy_of(topic, self._topics.policies.known).keeping.compare_keys is False:
                    break
                if size_bytes is not None:
                    self._budget.check(size_bytes)
                async with self._turns[budget]:
                    if size_bytes is not None:
                        self._budget.begin(size_bytes)
                    if await self._shares_no_key(record, read, offsets, budget):
                        return True
                    async for shard_id, _, older in self._compare(record, read, offsets, budget):
                        await self._send(record.topic, shard_id, older)
                return True
            except OffsetTrimmed:
                break
            except (RpcError, MetadataError, ReadFailed) as error:
                if isinstance(error, RpcError) and error.reason == common_pb2.ERROR_REASON_REFUSED:
                    break
            await asyncio.sleep(RETRY_S * 2**attempt)
        return False

    async def _shares_no_key(self, record: ShardRecord, read: LogRead, offsets: range, budget: _Budget | None) -> bool:
        """Returns True if these messages and the older values of the other partitions follow the same partitioner."""
        topic, offset, spent_bytes = (await self._topics.read(record.topic)).record, offsets.start, 0
        places = partitioners.places_of(topic)
        if (place := places.pop(record.shard_id, None)) is None:
            return False
        routing = _Routing(place)

        def spend(size_bytes: int) -> None:
            nonlocal spent_bytes
            spent_bytes += size_bytes
            if budget is not None:
                budget.spend(size_bytes)

        while offset < offsets.stop and routing.followed and (entries := await read(offset)):
            spend(size_bytes := sum(cost_bytes(batch) for entry in entries for batch in entry.batches))
            await asyncio.to_thread(routing.add, entries, range(offset, offsets.stop))
            await asyncio.sleep(size_bytes / BYTES_PER_S)
            offset = entries[-1].end_offset
        is_apart = offset >= offsets.stop and bool(routing.followed)
        for shard_id, other in places.items():
            if not is_apart or routing.last_us is None:
                break
            request = _values_request(topic, other, os.urandom(DIGEST_BYTES), routing.followed, routing.last_us)
            async with aclosing(self._listing.pages(shard_id, request)) as pages:
                async for page in pages:
                    spend(CALL_BYTES + page.read_bytes)
                    if not (is_apart := not page.keys):
                        break
        if not is_apart:
            spend(-spent_bytes)  # The full comparison reads the same messages, and must not be refused for that.
        return is_apart

    async def _compare(
        self,
        record: ShardRecord,
        read: LogRead,
        offsets: range,
        budget: _Budget | None = None,
        *,
        only_tombstones: bool = False,
    ) -> AsyncIterator[tuple[int, BitMap64, BitMap64]]:
        """Yields other shards, each with the offsets of newer messages here and of older values there."""
        topic, offset = (await self._topics.read(record.topic)).record, offsets.start
        if not _has_several(topic):
            return
        places = partitioners.places_of(topic)
        if (place := places.pop(record.shard_id, None)) is None:
            raise operation_refused("the topic's layout does not have the shard")
        while offset < offsets.stop:
            removed = _Removed(place, only_tombstones)
            while offset < offsets.stop and len(removed.keys) < KEYS_MAX:
                if not (entries := await read(offset)):
                    if removed.keys:
                        break
                    raise unavailable("the messages wait for an open transaction")
                size_bytes = sum(cost_bytes(batch) for entry in entries for batch in entry.batches)
                if budget is not None:
                    budget.spend(size_bytes)
                offset = await asyncio.to_thread(removed.add, entries, range(offset, offsets.stop))
                await asyncio.sleep(size_bytes / BYTES_PER_S)
            for shard_id, other in places.items() if removed.keys else ():
                request = _values_request(topic, other, removed.salt, removed.followed, removed.last_us)
                newer, older = BitMap64(), BitMap64()
                async for page in self._listing.pages(shard_id, request):
                    if budget is not None:
                        budget.spend(CALL_BYTES + page.read_bytes)
                    for key, at, time_us in zip(page.keys, page.offsets, page.times_us, strict=True):
                        if (own := removed.keys.get(key)) and (time_us, shard_id) < (own[0], record.shard_id):
                            newer.add(own[1])
                            older.add(at)
                if older:
                    yield shard_id, newer, older

    async def _send(self, topic: str, shard_id: int, older: BitMap64) -> None:
        edges = list(islice(chain.from_iterable(ranges_of(older)), EDGES_MAX + 1))
        request = pb.SupersedeValuesRequest(
            topic=topic, edges=edges if len(edges) <= EDGES_MAX else (), end_offset=older.max() + 1
        )
        here = partial(_record, request=request)
        await self._owners.ask_owner(shard_id, "SupersedeValues", request, here, pb.SupersedeValuesResponse)

    @rpc("SupersedeValues", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def respond(self, request: pb.SupersedeValuesRequest, _context: Context) -> pb.SupersedeValuesResponse:
        return await _record(await self._owners.find_here(topic_name(request.topic), request.shard_id), request)


def _values_request(
    topic: TopicRecord, place: pb.PartitionPlace, salt: bytes, followed: int, last_us: int
) -> pb.ListKeysRequest:
    return pb.ListKeysRequest(
        topic=topic.topic,
        salt=salt,
        kind=pb.KEY_KIND_VALUES,
        place=place,
        unless_following=followed,
        until_us=0 if topic.geo.peer_origins else last_us,  # The copy of an old message can arrive at any time.
    )


def _has_several(topic: TopicRecord) -> bool:
    return bool(topic.partitions) and len(topic.shards) > 1


async def _record(shard: ServedShard, request: pb.SupersedeValuesRequest) -> pb.SupersedeValuesResponse:
    log, edges, end = shard.log, request.edges, request.end_offset
    if len(edges) % 2 or not max(edges, default=0) <= end <= log.end_offset:
        raise invalid_argument(f"the request has invalid ranges of offsets (end_offset=`{end}`)")
    await log.change_compaction(lambda state: with_superseded(state, edges, end, log.start_offset))
    return pb.SupersedeValuesResponse()
