"""Reads the past versions of records from one bookie's copy of the metadata. Times are those of that bookie's clock."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TypeVar

from magnetar.broker.undo.restore import Life, ShardPast, Timed, life_at, next_life, shard_past, subscription_at
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.ledger.transport.bookie_rpc import Bookies, LacQuery
from magnetar.ledger.transport.copy_rpc import CopyRpc, CopyUnavailable, copy_of, read_versions
from magnetar.ledger.transport.probe import NO_LEDGER
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_ledger, decode_page, decode_shard, decode_subscription, decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import LedgerRecord, SubscriptionRecord, TopicRecord
from magnetar.metadata.store import MetadataStore
from magnetar.node.rpc import RpcError, unavailable
from magnetar.v1.bookie_pb2 import CopyHeader, ReadCopyRequest
from magnetar.v1.common_pb2 import ERROR_REASON_TOPIC_NOT_FOUND
from magnetar.wire.filters import Filter

DESCRIBE_S = 3.0
WAITS_MAX = 6
"""How often a bookie is asked to wait a moment for its copy to catch up."""
EVER_US = 1

RecordT = TypeVar("RecordT")


def shown_time(time_us: int) -> str:
    return datetime.fromtimestamp(time_us / 1e6, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class History:
    """The methods raise RpcError, CopyUnavailable or DamagedRecord."""

    def __init__(self, copy: CopyRpc, records: ClusterRecords, keyspace: Keyspace, from_us: int) -> None:
        self.from_us = from_us
        self._copy = copy
        self._records = records
        self._keyspace = keyspace

    @classmethod
    async def open(cls, store: MetadataStore, keyspace: Keyspace, bookies: Bookies, at_us: int | None) -> History:
        """Chooses a bookie whose history reaches from the time until now, with as few interruptions as possible.

        Without a time, it chooses the longest history.
        """
        present = (await compare_with_present(store, keyspace)).revision
        names = [bookie.bookie_id for bookie in bookies.registered()]
        found = await asyncio.gather(*(_header(bookies, name) for name in names))
        headers = {name: header for name, header in zip(names, found, strict=True) if header is not None}
        oldest_us = min((header.history_from_us for header in headers.values()), default=0)
        at_us = oldest_us if at_us is None else at_us
        if oldest_us > at_us:
            raise operation_refused(
                "no running bookie has the history of that time: choose a later time, or start the other bookies "
                f"(earliest=`{shown_time(oldest_us + 1000)}`)"
            )
        reaching = [name for name, header in headers.items() if header.history_from_us <= at_us]
        for name in sorted(reaching, key=lambda name: _interruptions(headers[name], at_us)):
            for _ in range(WAITS_MAX):
                result = await bookies.rpc(name).read_lac(LacQuery(NO_LEDGER, 0, b"", needs_revision=present))
                if result.copied_revision >= present:
                    from_us = headers[name].history_from_us
                    return cls(copy_of(bookies.rpc(name)), ClusterRecords(store, keyspace), keyspace, from_us)
        raise unavailable(
            "no bookie has a current copy of the metadata: see `magnetar cluster health`", retry_after_ms=RETRY_AFTER_MS
        )

    async def topic(self, topic: str) -> list[Timed[TopicRecord]]:
        return await self._of_key(self._keyspace.topic(topic), EVER_US, decode_topic)

    async def topics_since(self, topic: str, at_us: int) -> dict[str, list[Timed[TopicRecord]]]:
        """Returns the versions of a topic from the time on by its name, or those of all topics if `topic` is empty."""
        prefix = self._keyspace.topic(topic) if topic else self._keyspace.topics_prefix()
        found = await self._read(prefix, at_us, decode_topic, only_key=bool(topic))
        return {self._keyspace.parse_topic(key): versions for key, versions in found.items()}

    async def topics_starting_with(self, topic: str) -> dict[str, list[Timed[TopicRecord]]]:
        found = await self._read(self._keyspace.topic(topic), EVER_US, decode_topic)
        return {self._keyspace.parse_topic(key): versions for key, versions in found.items()}

    async def subscriptions_since(
        self, topic: str, at_us: int
    ) -> dict[tuple[str, str], list[Timed[SubscriptionRecord]]]:
        """Like `topics_since`. The keys are the names of the topic and the subscription."""
        keys = self._keyspace
        prefix = keys.subscriptions_prefix(topic) if topic else keys.all_subscriptions_prefix()
        found = await self._read(prefix, at_us, decode_subscription)
        return {keys.parse_subscription(key): versions for key, versions in found.items()}

    async def all_topics(self) -> AsyncIterator[TopicRecord]:
        """Yields every version of the record of every topic."""
        prefix = self._keyspace.topics_prefix()
        async for version in read_versions(self._copy, prefix, at_us=EVER_US, all_versions=True):
            yield decode_topic(version.value)

    async def has_named_producers(self, topic: str, at_us: int) -> bool:
        request = ReadCopyRequest(prefix=self._keyspace.producers_prefix(topic), at_us=at_us, all_versions=True)
        return bool((await self._copy.read(request)).versions)

    async def life(self, topic: str, at_us: int) -> Life:
        """Returns the topic that had the name at the time."""
        versions = await self.topic(topic)
        life, erasure = life_at(versions, at_us), await self._records.erasure(topic)
        if life is not None and (life.end_us is None or erasure is None or life.record.created_us > erasure.until_us):
            return life
        if erasure is not None and (life is not None or at_us <= erasure.until_us):
            raise operation_refused(f"the topic was erased, so it cannot be restored (topic=`{topic}`)")
        periods, after_us = [], 0
        while (other := next_life(versions, after_us)) is not None:
            end = "now" if other.end_us is None else shown_time(other.end_us)
            periods.append(f"from {shown_time(other.at_us + 1000)} until {end}")
            if not (after_us := other.end_us or 0):
                break
        remedy = f"choose a time {' or '.join(periods[-3:])}" if periods else "check its name"
        raise RpcError(
            ERROR_REASON_TOPIC_NOT_FOUND, f"the topic did not exist at that time: {remedy} (topic=`{topic}`)"
        )

    async def subscriptions(self, topic: str, at_us: int) -> list[SubscriptionRecord]:
        found = await self._read(self._keyspace.subscriptions_prefix(topic), at_us, decode_subscription)
        return [record for versions in found.values() if (record := subscription_at(versions, at_us))]

    async def filters(self, record: SubscriptionRecord, at_us: int) -> set[Filter]:
        """Returns the filters that the subscription has had from the time on."""
        versions = await self._of_key(
            self._keyspace.subscription(record.topic, record.name), at_us, decode_subscription
        )
        return {one.record.where for one in versions if one.record is not None}

    async def shard(self, shard_id: int, at_us: int) -> ShardPast:
        versions = await self._of_key(self._keyspace.shard(shard_id), at_us, decode_shard)
        pages = await self._read(self._keyspace.pages_prefix(shard_id), at_us, decode_page)
        if (past := shard_past(versions, pages.values(), at_us)) is None:
            raise operation_refused(f"the history has no record of a shard: choose a later time (shard=`{shard_id}`)")
        if (reuses := past.last.offset_reuses) != past.then.offset_reuses:
            changed_us = max(one.time_us for one in versions if one.record and one.record.offset_reuses != reuses)
            after_us = min(one.time_us for one in versions if one.time_us > changed_us or one is versions[-1])
            raise operation_refused(
                "offsets may have been used twice since that time, because a loss was accepted or the metadata was "
                f"restored: choose a later time (earliest=`{shown_time(after_us + 1000)}` shard=`{shard_id}`)"
            )
        return past

    async def last_ledger(self, shard_id: int, ledger_id: int) -> LedgerRecord | None:
        """Returns the last record that the ledger has had."""
        for key in (self._keyspace.ledger(ledger_id), self._keyspace.shard_ledger(shard_id, ledger_id)):
            if records := [one.record for one in await self._of_key(key, EVER_US, decode_ledger) if one.record]:
                return records[-1]
        return None

    async def _of_key(self, key: str, at_us: int, decode: Callable[[bytes], RecordT]) -> list[Timed[RecordT]]:
        return (await self._read(key, at_us, decode, only_key=True)).get(key, [])

    async def _read(
        self, prefix: str, at_us: int, decode: Callable[[bytes], RecordT], *, only_key: bool = False
    ) -> dict[str, list[Timed[RecordT]]]:
        """Returns the versions of each key from the time on, with a deletion wherever no version follows."""
        found: dict[str, list[Timed[RecordT]]] = {}
        async for version in read_versions(self._copy, prefix, at_us=at_us, all_versions=True):
            if only_key and version.key != prefix:
                break
            versions = found.setdefault(version.key, [])
            if versions and versions[-1] == Timed(version.from_us, None):
                versions.pop()
            versions.append(Timed(version.from_us, decode(version.value)))
            if version.until_us:
                versions.append(Timed(version.until_us, None))
        return found


async def _header(bookies: Bookies, name: str) -> CopyHeader | None:
    with suppress(CopyUnavailable, TimeoutError):
        async with asyncio.timeout(DESCRIBE_S):
            status = await copy_of(bookies.rpc(name)).describe()
        return None if status.problem else status.header
    return None


def _interruptions(header: CopyHeader, at_us: int) -> tuple[bool, int]:
    """An interruption at the time itself is the worst, because its changes appear to have happened later."""
    gaps = [gap for gap in header.gaps if gap.until_us > at_us]
    return any(gap.from_us < at_us for gap in gaps), sum(gap.until_us - gap.from_us for gap in gaps)
