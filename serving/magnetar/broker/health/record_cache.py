"""Provides the summaries of all records (`summaries.py`), and caches them in a large cluster.

The cache is filled in the background, so the first request of an incident finds it ready. Watches keep it up to date.
It contains records and no conclusions: each request compares them with the servers that have a session at that time.
A watch may lag unnoticed, so `may_hide_loss` also checks the result against the store.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence

import structlog

from magnetar.broker.health.checks import Findings
from magnetar.broker.health.summaries import (
    LedgerSummary,
    ShardSummary,
    Summaries,
    ledger_summary,
    shard_summary,
    topic_template,
)
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_ledger, decode_shard, decode_topic
from magnetar.metadata.model.keyspace import KeyKind, Keyspace
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.watch_prefix import LISTED_AGAIN_S, Follower
from magnetar.runtime.supervisor import Supervisor

SHARDS_MIN = 5_000
"""A cluster with fewer shards has no cache, because reading its records takes about a second or less."""
RECORDS_MAX = 1_000_000
"""A broker drops a cache with more records, to limit its memory."""
AGE_S_MAX = 2 * LISTED_AGAIN_S
"""An older cache is not used."""
FILL_PAUSE_S = 0.02
"""The pause after each page while the cache is filled, which leaves time for the broker's clients."""
CHECK_S = 5.0
SESSIONS_MAX = 10_000


log = structlog.get_logger("magnetar.broker")


class _Table[T]:
    """The summaries of the records under a prefix, by the rest of their key. It is empty unless its follower runs."""

    def __init__(self, store: MetadataStore, prefix: str, summarize: Callable[[KeyValue], T]) -> None:
        self._store = store
        self._prefix = prefix
        self._summarize = summarize
        self.rows: dict[str, T] = {}
        self.follower = Follower(store, prefix, self._listed, self._changed, parse=self._row)

    async def read(self) -> dict[str, T]:
        rows: dict[str, T] = {}
        async for page in listing.pages(self._store, self._prefix):
            rows.update(map(self._row, page.items))
        return rows

    def _row(self, item: KeyValue) -> tuple[str, T]:
        """Decodes a record only if it has changed since the last listing."""
        name = item.key.removeprefix(self._prefix)
        known = self.rows.get(name) if item.mod_revision <= self.follower.revision else None
        return name, self._summarize(item) if known is None else known

    def _listed(self, rows: Sequence[tuple[str, T]]) -> None:
        self.rows = dict(rows)

    def _changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            name = change.key.removeprefix(self._prefix)
            if change.current is None:
                self.rows.pop(name, None)
            else:
                self.rows[name] = self._summarize(change.current)


class RecordCache:
    """Reads or remembers the summaries of all records. Methods that read the store raise MetadataUnavailable."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace, tasks: Supervisor) -> None:
        self._store = store
        self._keyspace = keyspace
        self._tasks = tasks
        self._topics = _Table(store, keyspace.topics_prefix(), lambda item: topic_template(decode_topic(item.value)))
        self._shards = _Table(store, keyspace.shards_prefix(), self._shard_or_ledger)
        self._closed = _Table(store, keyspace.ledgers_prefix(), lambda item: ledger_summary(decode_ledger(item.value)))
        self._tables = self._topics, self._shards, self._closed
        self._task: asyncio.Task[None] | None = None
        self._is_filled = False

    def start_if_large(self, shards: int) -> None:
        if shards >= SHARDS_MIN and self._task is None:
            self._task = self._tasks.keep_running(self._follow, "cache records for health checks")

    async def read(self) -> Summaries:
        """Reads all records. Closed ledgers come last, so a ledger that is closed meanwhile is not missed."""
        topics, shards, closed = await self._topics.read(), await self._shards.read(), await self._closed.read()
        return Summaries(topics, *_by_kind(shards.values(), closed.values()))

    def cached(self) -> Summaries | None:
        """Returns the cached summaries, or None if there are none that are complete and recent."""
        followers = [table.follower for table in self._tables]
        age_s = asyncio.get_running_loop().time() - min(one.listed_at_s for one in followers)
        if not self._is_filled or age_s > AGE_S_MAX:
            return None
        shards, ledgers = _by_kind(self._shards.rows.values(), self._closed.rows.values())
        return Summaries(dict(self._topics.rows), shards, ledgers, age_s, min(one.revision for one in followers))

    async def may_hide_loss(self, findings: Findings, revision: int) -> bool:
        """Returns whether findings from the cache of this revision may omit a lost server or its effects."""
        keys = self._keyspace
        started = {
            keys.parse_bookie(item.key): item.create_revision
            async for item in listing.items(self._store, keys.bookies_prefix())
        }
        if not findings.under_replicated and max(started.values(), default=0) > revision:
            return True  # Ledgers may have been written without a bookie that is back now.
        async for cookie in listing.items(self._store, keys.cookies_prefix()):
            bookie = keys.parse_cookie(cookie.key)
            is_unreported = bookie not in started and bookie not in findings.lost_bookies
            if is_unreported and (await self._store.range(keys.index_prefix(bookie), limit=1)).items:
                return True
        return await self._has_unreported_owner(findings)

    async def _has_unreported_owner(self, findings: Findings) -> bool:
        """Reads one key of each session that owns shards."""
        after = ""
        for _ in range(SESSIONS_MAX):
            found = await self._store.range(self._keyspace.owned_prefix(), after=after, limit=1)
            if not found.items:
                return False
            owner, _shard = self._keyspace.parse_owned(found.items[0].key)
            if owner not in findings.sessions and owner not in findings.orphans:
                break
            after = self._keyspace.owned_prefix(owner) + "~"  # This sorts after every shard id.
        return True

    async def _follow(self) -> None:
        try:
            for table in self._tables:
                await table.follower.start(self._tasks, page_pause_s=FILL_PAUSE_S)
            self._is_filled = True
            while sum(len(table.rows) for table in self._tables) <= RECORDS_MAX:  # noqa: ASYNC110
                await asyncio.sleep(CHECK_S)
            log.warning("too many records to cache: health checks will read all of them", limit=RECORDS_MAX)
        finally:
            self._is_filled = False
            for table in self._tables:
                table.follower.cancel()
                table.rows.clear()
                self._tasks.forget(table.follower)
            await asyncio.gather(*(table.follower.close() for table in self._tables))

    def _shard_or_ledger(self, item: KeyValue) -> ShardSummary | LedgerSummary:
        if self._keyspace.parse(item.key)[0] is KeyKind.SHARD:
            return shard_summary(decode_shard(item.value))
        return ledger_summary(decode_ledger(item.value))


def _by_kind(
    mixed: Collection[ShardSummary | LedgerSummary], closed: Iterable[LedgerSummary]
) -> tuple[list[ShardSummary], list[LedgerSummary]]:
    not_closed = [one for one in mixed if isinstance(one, LedgerSummary)]
    return [one for one in mixed if isinstance(one, ShardSummary)], [*not_closed, *closed]
