"""Compares the two copies of one topic while both clusters publish, acknowledge, delete and compact.

There is no common snapshot. Instead, what a cluster claims to have sent is always read before the other cluster's
state, so anything that the claim covers must be found there:

1. Note the ends of all shards. Later messages do not count.
2. Wait briefly until the links have passed these ends, and note how far they are. An open transaction can keep a link
   from doing so, which is lag.
3. Note the ends again, and read the digests up to them. If compaction has removed messages meanwhile, read on, because
   the values that replaced them can lie beyond these ends.
4. For each subscription, read both backlogs, then the acknowledgements that each peer has confirmed, and then both
   backlogs again. Repeat the last two reads while acknowledgements are on their way.
5. Check that the roles and the topics are still the same.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import pairwise

from magnetar.client._admin.geo_results import GeoDifference
from magnetar.client._admin.geo_verify import checks, digest_table
from magnetar.client._admin.geo_verify.checks import Check, Copies
from magnetar.client._admin.geo_verify.deletions import Deletions, holds
from magnetar.client._admin.geo_verify.digest_table import AFTER, BEFORE, CONFIRMED, DigestTable, Match
from magnetar.client._admin.geo_verify.session import LAG, SIDES, Session
from magnetar.client.errors import OperationRefused
from magnetar.client.message_id import MessageId
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import geo_inspection_pb2 as pb

PASSES_MAX = 20
"""How often a step is repeated because messages were removed during it."""

TOO_BUSY = "messages are being removed faster than they can be compared"


class TopicComparison:
    def __init__(self, session: Session, topic: str, table: DigestTable) -> None:
        self._session = session
        self._topic = topic
        self._table = table
        self._ask = partial(session.ask, topic=topic)
        self._copies: Copies = ()
        self._deletions: list[Deletions] = []
        self._first_ends: dict[tuple[int, int], int] = {}
        """The offsets of step 1, by side and shard. `_sent` has those of step 2, and `_read` those of step 3."""
        self._sent: dict[tuple[int, int], int] = {}
        self._read: dict[tuple[int, int], int] = {}

    async def run(self) -> list[GeoDifference]:
        """Raises MagnetarError if the topic cannot be compared."""
        async for _ in self._session.attempts():
            copies = self._copies = await self._describe()
            if not any(copy.origin for copy in copies):
                return []
            if not any(copy.is_schedule for copy in copies):
                self._session.replicated[self._topic] = {one.name for copy in copies for one in copy.subscriptions}
            found = list(checks.of_definitions(self._topic, copies, self._session.names))
            if not _has_lag(found):
                break
        is_stopped = all(copy.origin for copy in copies) and any(copy.problem for copy in copies)
        if not is_stopped and not checks.are_paired(copies):
            return found
        await self._await_links()
        found += self._behind_transactions()
        await self._read_messages()
        messages, keys = await self._table.match(self._why_missing)
        found += await self._check(self._topic, checks.of_messages(copies))
        subscriptions = checks.shared_subscriptions(copies)
        for name, replication_id in subscriptions.items():
            found += await self._compare_subscription(name, replication_id)
        await self._refresh()
        self._session.compared.update(topic=1, message=messages, key=keys, subscription=len(subscriptions))
        return found

    async def _describe(self) -> Copies:
        return [facts.topic for facts in await bounded_map(partial(self._ask, describe=True), SIDES)]

    async def _refresh(self) -> None:
        before, self._copies = self._copies, await self._describe()
        for old, new in zip(before, self._copies, strict=True):
            if (old.origin, old.term, old.compacts, old.deletes) != (new.origin, new.term, new.compacts, new.deletes):
                raise OperationRefused("the topic was replaced, or its primary or cleanup policy changed")

    def _shards(self) -> dict[tuple[int, int], pb.ShardCopy]:
        return {(side, shard.shard_id): shard for side in SIDES for shard in self._copies[side].shards}

    # --- messages ---

    async def _await_links(self) -> None:
        self._first_ends = {key: shard.end_offset for key, shard in self._shards().items()}
        async for _ in self._session.attempts():
            self._sent = {key: max(one.sent_offset, one.start_offset) for key, one in self._shards().items()}
            await self._refresh()
            behind = [self._copies[key[0]] for key, sent in self._sent.items() if sent < self._first_ends.get(key, 0)]
            if all(copy.is_paused or copy.problem for copy in behind):
                break

    def _behind_transactions(self) -> Iterator[GeoDifference]:
        """Reports the messages of step 1 that can be neither sent nor read yet."""
        for (side, shard_id), shard in self._shards().items():
            if (count := self._first_ends.get((side, shard_id), 0) - shard.stable_offset) > 0:
                first = f"{MessageId(shard_id, shard.stable_offset)} at {self._session.names[side]}"
                detail = f"messages in or behind an open transaction: {count:,}, first {first}"
                remedy = "see `magnetar transactions list`, and verify again when the transaction has ended"
                yield GeoDifference(LAG, "messages", self._topic, detail, remedy)

    async def _read_messages(self) -> None:
        self._deletions = [Deletions(copy.origin) for copy in self._copies]
        for _ in range(PASSES_MAX):
            copies, shards = self._copies, self._shards()
            left = (one.stable_offset - self._read.get(key, one.start_offset) for key, one in shards.items())
            self._session.show(offsets_total=self._session.progress.offsets_done + sum(max(0, one) for one in left))
            await bounded_map(self._read_copy, SIDES)
            if not any(copy.compacts for copy in copies):
                return
            await self._refresh()
            if _removals(shards) == _removals(self._shards()):
                self._copies = copies
                return
        raise OperationRefused(TOO_BUSY)

    async def _read_copy(self, side: int) -> None:
        deletions = self._deletions[side]
        for shard in self._copies[side].shards:
            deletions.add_shard(shard)
            key, end = (side, shard.shard_id), shard.stable_offset
            while (first := self._read.setdefault(key, shard.start_offset)) < end:
                page = await self._ask(side, shard_id=shard.shard_id, first_offset=first, end_offset=end, messages=True)
                if not page.batches and (not page.HasField("shard") or page.shard.start_offset > first):
                    deletions.deleted_below(shard.shard_id, page.next_offset)
                deletions.add_batches(shard.shard_id, page.batches)
                await self._table.add(side, shard, page.batches, partial(self._state, key))
                self._read[key] = min(page.next_offset, end)
                self._session.show(offsets_done=self._session.progress.offsets_done + self._read[key] - first)

    def _state(self, key: tuple[int, int], origin: bytes, offset: int) -> int:
        if offset >= self._first_ends.get(key, 0):
            return digest_table.NEW
        is_sent = offset < self._sent.get(key, 0) or origin == self._copies[1 - key[0]].origin
        return digest_table.SENT if is_sent else digest_table.UNSENT

    def _why_missing(self, side: int, partition: int, origin: bytes, slot: int, position: int) -> int:
        other = self._copies[1 - side]
        blocked = (one for one in other.shards if one.stable_offset < one.end_offset)
        if origin != other.origin and any(holds(one, partition, slot) for one in blocked):
            return digest_table.UNSENT  # The copy may be stored behind an open transaction.
        is_deleted = other.deletes and self._deletions[1 - side].explains(partition, origin, slot, position)
        return digest_table.DELETED if is_deleted else digest_table.SENT

    # --- subscriptions ---

    async def _compare_subscription(self, name: str, replication_id: int) -> list[GeoDifference]:
        async def read(kind: int) -> None:
            query = pb.BacklogQuery(subscription=name, replication_id=replication_id, confirmed=kind == CONFIRMED)
            await self._table.clear_backlog(kind)
            await bounded_map(partial(self._read_backlog, kind, query), list(self._read))

        await read(BEFORE)
        async for _ in self._session.attempts():
            await read(CONFIRMED)
            await read(AFTER)
            found = await self._check(f"{self._topic} {name}", checks.of_subscription(self._copies, name))
            if not _has_lag(found):
                break
        return found

    async def _read_backlog(self, kind: int, query: pb.BacklogQuery, key: tuple[int, int]) -> None:
        (side, shard_id), first, end = key, 0, self._read[key]
        while first < end:
            page = await self._ask(side, shard_id=shard_id, first_offset=first, end_offset=end, backlog=query)
            await self._table.add_backlog(kind, side, shard_id, page.backlog_edges)
            first = page.next_offset

    # --- findings ---

    async def _check(self, subject: str, wanted: Iterable[Check]) -> list[GeoDifference]:
        matches = [(check, await self._first_match(check)) for check in wanted]
        return [checks.difference_of(check, subject, match, self._session.names) for check, match in matches if match]

    async def _first_match(self, check: Check) -> Match | None:
        """A cluster acknowledges the messages that it removes, so such a message is no evidence of a difference."""
        for _ in range(PASSES_MAX):
            match = await self._table.find(check.query, check.side)
            if match is None or not check.needs_stored or check.severity == LAG:
                return match
            is_stored = match.other is None or await self._is_stored(1 - check.side, match.other)
            if is_stored and await self._is_stored(check.side, match.first):
                return match
        raise OperationRefused(TOO_BUSY)

    async def _is_stored(self, side: int, id: MessageId) -> bool:
        assert id.offset is not None
        end = self._read[side, id.shard]
        page = await self._ask(side, shard_id=id.shard, first_offset=id.offset, end_offset=end, messages=True)
        edges = [id.offset - 1, *(offset for batch in page.batches for offset in batch.offsets), page.next_offset]
        await self._table.mark_gone(side, id.shard, ((a + 1, b) for a, b in pairwise(edges) if a + 1 < b))
        return edges[1] == id.offset


def _has_lag(differences: Iterable[GeoDifference]) -> bool:
    return any(one.severity == LAG for one in differences)


def _removals(shards: dict[tuple[int, int], pb.ShardCopy]) -> dict[tuple[int, int], int]:
    return {key: shard.rewrites for key, shard in shards.items()}
