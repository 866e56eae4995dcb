"""Runs the log of one shard on in-process bookies."""

import asyncio
import itertools
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from random import Random

from magnetar.ledger.client import LedgerClient, LedgerSettings, RecoverySuperseded
from magnetar.ledger.member import MemberState
from magnetar.managed_log.appender import PendingBatch
from magnetar.managed_log.errors import LogReleased, Released
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.owned_shard import LogParts
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.segments.retention import DEFAULT_RULES
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.shards import ShardMetadata, shard_creation_operations
from magnetar.metadata.model.codec import decode_ledger
from magnetar.metadata.model.records import LedgerRecord, LedgerState, Owner, ShardRecord, ShardState
from magnetar.metadata.store import (
    Delete,
    Put,
)
from magnetar.wire.batch import Columns, decode_batch, encode_batch
from testing.bookie_cluster import BookieCluster
from testing.clock import Clock

SHARD_ID = 1
START_US = 1_700_000_000_000_000


class Cluster(BookieCluster):
    """Bookies, a shard, and brokers that own it one after the other."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.clock = Clock(START_US, 1)
        self.directory = self.new_directory()
        self.logs: list[ManagedLog] = []
        self._numbers = itertools.count()

    async def start(self, bookies: int = 3) -> None:
        for number in range(bookies):
            await self.start_bookie(f"bookie{number}")
        await self.directory.start()
        record = ShardRecord(SHARD_ID, "t/n/x", ShardState.OPEN, 0, None, 0, 65535, created_us=START_US)
        await self.store.txn(*shard_creation_operations(self.keyspace, record))

    async def stop(self) -> None:
        for opened in self.logs:
            opened.ownership.abandon()
        await self.directory.stop()
        await super().stop()

    # --- owners ---

    async def register(self, broker_id: str) -> Owner:
        """A new session of the broker; an older one is over."""
        key = self.keyspace.broker(broker_id)
        await self.store.inner.txn([], [Delete(key)])
        await self.store.inner.txn([], [Put(key, b"")])
        found = await self.store.inner.get(key)
        assert found is not None
        return Owner(broker_id, found.create_revision)

    async def vanish(self, broker_id: str) -> None:
        """The broker's session is over. What it has open goes on, as that of a broker cut off would."""
        await self.store.inner.txn([], [Delete(self.keyspace.broker(broker_id))])

    async def claim(self, broker_id: str) -> ShardMetadata:
        metadata = await ShardMetadata.load(self.store, self.keyspace, SHARD_ID, sleep=at_once)
        await metadata.claim(await self.register(broker_id))
        return metadata

    async def open(
        self,
        broker_id: str = "broker0",
        settings: LogSettings | None = None,
        cache_bytes: int = 64 << 20,
        *,
        with_producers: bool = True,
    ) -> OpenLog:
        metadata = await self.claim(broker_id)
        opened = OpenLog(broker_id, self)
        parts = self.parts(settings or LogSettings(), cache_bytes)
        opened.log = await ManagedLog.open(metadata, parts, opened.was_released)
        opened.log.trimmer.is_held = False
        opened.log.keeping = DEFAULT_RULES
        opened.cache = parts.cache
        self.logs.append(opened.log)
        opened.log.on_appended = opened.groups.append
        opened.log.on_end.append(opened.news.set)
        opened.producer_chunks = opened.log.producer_chunks
        if with_producers:
            opened.log.producer_snapshot = lambda: ([b"table"], opened.log.end_offset)
        return opened

    def parts(self, settings: LogSettings, cache_bytes: int = 64 << 20) -> LogParts:
        """Of a broker that has just started."""
        ids = IdBlocks(self.store, self.keyspace, sleep=at_once)
        return LogParts(
            ledgers=self.client(),
            ids=ids,
            cache=ReadCache(cache_bytes),
            settings=settings,
            now_us=self.clock,
            newest_rules=lambda topic: None,
            trusts_clock=lambda: True,
        )

    def client(self) -> LedgerClient:
        return LedgerClient(
            self.directory,
            now_us=self.clock,
            rng=Random(next(self._numbers)),
            settings=LedgerSettings(add_timeout_s=0.5, hedge_s=0.1, recovery_give_up_s=1.0),
        )

    async def fence(self, ledger: LedgerRecord) -> None:
        """Fences and recovers a ledger without a change of its record, as another broker could."""
        with suppress(RecoverySuperseded):
            await self.client().recover(ledger.with_state(LedgerState.IN_RECOVERY))

    async def take_over(self, old: OpenLog, broker_id: str = "broker1", settings: LogSettings | None = None) -> OpenLog:
        """The old owner vanishes without closing anything; it still runs."""
        await self.vanish(old.broker_id)
        return await self.open(broker_id, settings)

    # --- what is stored ---

    async def shard_record(self) -> ShardRecord:
        return (await ShardMetadata.load(self.store.inner, self.keyspace, SHARD_ID)).record

    async def ledgers(self) -> dict[int, LedgerRecord]:
        """All ledger records, closed or not."""
        metadata = await ShardMetadata.load(self.store.inner, self.keyspace, SHARD_ID)
        found = await self.store.inner.range(self.keyspace.ledgers_prefix())
        closed = await metadata.closed_ledgers([decode_ledger(item.value).ledger_id for item in found.items])
        return {**closed, **metadata.ledgers}

    async def indexed(self) -> set[int]:
        found = await self.store.inner.range(self.keyspace.index_prefix())
        return {self.keyspace.parse_index(item.key)[1] for item in found.items}

    async def check(self) -> None:
        """What must hold for an idle log: every ledger record is linked, every link has its record."""
        record = await self.shard_record()
        metadata = await ShardMetadata.load(self.store.inner, self.keyspace, SHARD_ID)
        pages = [await metadata.page(n) for n in range(record.first_page, record.first_page + record.pages)]
        segments = [*itertools.chain.from_iterable(pages), *record.segments]
        linked = {segment.ledger_id for segment in segments}
        linked |= {record.next_ledger, record.cursor_ledger, record.next_cursor} - {0}
        assert set(await self.ledgers()) == linked == await self.indexed()
        offset = record.start_offset
        for position, segment in enumerate(segments):
            assert segment.first_offset == offset
            assert segment.messages > 0 or position == len(segments) - 1
            offset = segment.end_offset


class OpenLog:
    """A log, and what it reported to its broker."""

    log: ManagedLog
    cache: ReadCache

    def __init__(self, broker_id: str, cluster: Cluster) -> None:
        self.broker_id = broker_id
        self.released: list[Released] = []
        self.groups: list[list[PendingBatch]] = []
        self.producer_chunks: list[bytes] = []
        self.sent = 0
        self.news = asyncio.Event()
        """Set when messages are confirmed, and when the shard is lost."""
        self._cluster = cluster

    def was_released(self, released: Released) -> None:
        self.released.append(released)
        self.news.set()

    @property
    def open_ledgers(self) -> Mapping[int, LedgerRecord]:
        """As the owner knows them."""
        return self.log._shard.ledgers

    @property
    def appended(self) -> list[PendingBatch]:
        return [batch for group in self.groups for batch in group]

    def send(self, *payloads: bytes) -> PendingBatch:
        """Queues one batch of these messages."""
        batch = PendingBatch(make_batch(*payloads), len(payloads), payloads)
        self.log.append(batch)
        self.sent += len(payloads)
        return batch

    async def append(self, *payloads: bytes) -> int:
        """One batch, durable on return; returns its first offset."""
        batch = self.send(*payloads)
        await self.stored(batch)
        return batch.first_offset

    async def stored(self, batch: PendingBatch) -> None:
        await self.until(lambda: batch.first_offset >= 0)

    async def until(self, holds: Callable[[], bool]) -> None:
        """Returns when it holds after messages were confirmed. Raises LogReleased if the shard is lost before."""
        while not holds():
            if self.log.released is not None:
                raise LogReleased(self.log.shard_id, self.log.released)
            self.news.clear()
            await self.news.wait()

    async def read_all(self, offset: int | None = None) -> list[bytes]:
        """Every payload from the offset on, one a message; checks that offsets are dense and times ascend."""
        offset = self.log.start_offset if offset is None else offset
        payloads: list[bytes] = []
        time_us = 0
        while entries := await self.log.read(offset):
            for entry in entries:
                assert entry.first_offset <= offset < entry.end_offset
                assert entry.publish_time_us >= time_us
                payloads += payloads_of(entry)[offset - entry.first_offset :]
                offset, time_us = entry.end_offset, entry.publish_time_us
        assert offset == self.log.end_offset
        return payloads


def come_back(cluster: BookieCluster, log: ManagedLog, bookie: str) -> None:
    """The bookie was cut off, and is not any more: it gets the next entry, and never what it missed."""
    writer = log._appender.writer
    assert writer is not None
    writer._queue._send()  # A resend from this turn of the loop would otherwise arrive after the cut has ended.
    core, now = writer._core, asyncio.get_running_loop().time()
    [member] = [member for member in core._members if member.bookie == bookie]
    if member.state is not MemberState.FAILED:
        core._fail(member, "it is cut off", now)
    cluster.cut.discard(bookie)
    member.retry_at = now
    writer._tick()


def make_batch(*payloads: bytes) -> bytes:
    return encode_batch(Columns(list(payloads)), producer_id=bytes(16), epoch=0, previous=-1, last=len(payloads) - 1)


def payloads_of(entry: StoredEntry) -> list[bytes]:
    return [bytes(payload) for batch in entry.batches for payload in decode_batch(batch.batch).payloads]


async def until(holds: Callable[[], bool], *, deadline_s: float = 10.0) -> None:
    """Lets the loop run until it is so."""
    async with asyncio.timeout(deadline_s):
        while True:
            if holds():
                return
            await asyncio.sleep(0)


async def at_once(delay_s: float) -> None:
    """Sleeps no longer than it takes to let others run."""
    await asyncio.sleep(0)
