"""Generated histories of adds, tables, deletions, rewrites and kills on real RocksDB, compared with a plain dictionary.

Each history begins in the layout of earlier releases, so its store has both layouts. EXAMPLES_FACTOR adds seeds.
"""

import asyncio
import os
import random
import shutil
from dataclasses import replace

import pytest

from magnetar.bookie.storage import options
from magnetar.bookie.storage.entry_store import EntryQuery, GroupWrites, LedgerMark, RewriteGoal, StoreStalled
from magnetar.bookie.storage.generations import extents, rewriting
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.wire.envelope import encode
from testing.crash_copy import crash_copy
from testing.rocks_store import NO_GARBAGE, commit, files_with, flush_family, numbered_families, rewrite

LEDGERS, ENTRIES, STEPS = range(1, 9), 60, 120
MARK = LedgerMark(b"token", 1, stored=True)
FACTOR = int(os.environ.get("EXAMPLES_FACTOR", "1"))


class History:
    def __init__(self, folder, seed):
        self.folder, self.random = folder, random.Random(seed)
        self.wal = folder / "wal" if seed % 2 else None
        self.model = {ledger_id: {} for ledger_id in LEDGERS}
        self.incarnations = dict.fromkeys(LEDGERS, 0)
        self.deleted_tags = []
        self.store = None

    async def open(self):
        self.store = await RocksEntryStore.open(self.folder / "store", 16 << 20, self.wal, allows_downgrade=True)
        assert not self.store.incomplete

    def tag(self, ledger_id):
        return b"<ledger %d/%d>" % (ledger_id, self.incarnations[ledger_id])

    def entry_ids(self, ledger_id):
        """Continues a ledger, stripes it, or writes anywhere: backwards, into gaps, or a second time."""
        following, count = max(self.model[ledger_id], default=-1) + 1, self.random.randint(1, 8)
        start = self.random.randrange(ENTRIES)
        ids = self.random.choice([
            range(following, following + count), range(following, following + count),
            [n for n in range(following, following + count) if n % 3], range(start, start + count),
            range(start, start - count, -1), self.random.choices(range(ENTRIES), k=count),
        ])  # fmt: skip
        return [entry_id for entry_id in ids if 0 <= entry_id < ENTRIES]

    def adds(self):
        writes = GroupWrites()
        for ledger_id in self.random.sample(LEDGERS, self.random.randint(1, 4)):
            writes.marks[ledger_id] = MARK
            for entry_id in self.entry_ids(ledger_id):
                payload = self.tag(ledger_id) + self.random.randbytes(self.random.choice([10, 300, 5000, 40_000]))
                writes.entries.append((ledger_id, entry_id, encode(ledger_id, entry_id, entry_id - 1, 1, payload)))
        self.random.shuffle(writes.entries) if self.random.random() < 0.2 else None
        return writes

    async def add(self):
        writes = self.adds()
        await commit(self.store, writes)
        for ledger_id, entry_id, data in writes.entries:
            self.model[ledger_id][entry_id] = data

    async def add_table(self):
        """The table may be dropped, or the process may be killed just before the batch that indexes it."""
        ledger_id = self.random.choice(LEDGERS)
        first = max(self.model[ledger_id], default=-1) + self.random.choice([1, 1, 3])
        entry_ids = range(first, min(ENTRIES, first + self.random.randint(1, 12)))
        payloads = {n: self.tag(ledger_id) + self.random.randbytes(self.random.choice([10, 40_000])) for n in entry_ids}
        entries = {n: encode(ledger_id, n, n - 1, 1, payload) for n, payload in payloads.items()}
        table = entries and await self.store.write_table(ledger_id, first, [*entries.values()])
        assert bool(table) == (bool(entries) and self.store.has_generations)
        await self.add() if self.random.random() < 0.3 else None
        outcome = self.random.choice(["dropped", "killed", "stalled", "stored", "stored"])
        if not table or outcome == "dropped" or max(self.model[ledger_id], default=-1) >= first:
            return await self.store.discard_table()
        image = self.folder.with_name("image")

        def interrupted(_batch):
            del self.store._writer._write
            crash_copy(self.folder, image) if outcome == "killed" else None
            raise StoreStalled("the batch was refused")

        if outcome != "stored":
            self.store._writer._write = interrupted
        await commit(self.store, GroupWrites(marks={ledger_id: MARK}, table=table))
        await self.store.discard_table()
        if outcome != "killed":
            return self.model[ledger_id].update(entries)
        await self.store.close()
        return await self.reopen(image)

    async def delete(self):
        ledger_ids = self.random.sample(LEDGERS, self.random.randint(1, 2))
        marks = dict.fromkeys(ledger_ids, replace(MARK, stored=False, deleted_us=1))
        await commit(self.store, GroupWrites(deleted=ledger_ids, marks=marks))
        for ledger_id in ledger_ids:
            self.model[ledger_id] = {}
            self.deleted_tags.append(self.tag(ledger_id))
            self.incarnations[ledger_id] += 1
        if (chance := self.random.random()) < 0.5:
            await self.store.reclaim(ledger_ids)
        elif chance < 0.75 and (rewriter := self.store._reclaimer._rewriter):
            await self.store._reclaimer._run(rewriter.release_some)  # This may release only a part of a ledger.

    async def rewrite(self):
        """Adds, deletions and reads continue meanwhile."""
        goal = RewriteGoal(self.random.choice([0, 0.15, 1]), self.random.choice([20_000, 1 << 30]))
        rewriting = asyncio.create_task(rewrite(self.store, goal))
        for step in self.random.choices([self.add, self.add, self.delete, self.check], k=4):
            await step()
        await rewriting

    async def flush(self):
        with self.store._writer.lock:
            flush_family(self.store, self.random.choice(numbered_families(self.store)))

    async def kill(self):
        image = crash_copy(self.folder, self.folder.with_name("image"))
        await self.store.close()
        await self.reopen(image)

    async def kill_in_a_rewrite(self):
        """Takes the image before one of the rewrite's writes, flushes or compactions."""
        image, left = self.folder.with_name("image"), self.random.randrange(8)

        def before(function):
            def patched(*arguments, **keywords):
                nonlocal left
                if (left := left - 1) == -1:
                    crash_copy(self.folder, image)
                return function(*arguments, **keywords)

            return patched

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.store._writer, "_write", before(self.store._writer._write))
            for name in ("rewriting.flush", "entries.compact"):
                module, function = name.split(".")
                module = __import__(f"magnetar.bookie.storage.generations.{module}", fromlist=[function])
                patch.setattr(module, function, before(getattr(module, function)))
            await rewrite(self.store)
        await self.store.close()
        await (self.reopen(image) if image.exists() else self.open())

    async def reopen(self, image):
        shutil.rmtree(self.folder)
        image.rename(self.folder)
        await self.open()

    async def restart(self):
        await self.store.close()
        await self.open()

    async def check(self):
        states = await self.store.load(LEDGERS)
        for ledger_id, entries in self.model.items():
            values = []
            while len(values) < ENTRIES:
                query = EntryQuery(ledger_id, len(values), ENTRIES - 1, 200_000, self.random.random() < 0.5)
                values += (await self.store.read([query]))[0].values
            assert values == [entries.get(entry_id) for entry_id in range(ENTRIES)], ledger_id
            assert (states[ledger_id].last_entry, states[ledger_id].tail_damage) == (max(entries, default=-1), "")
        keys = [(self.random.choice(LEDGERS), self.random.randrange(ENTRIES)) for _ in range(20)]
        assert await self.store.lookup(keys) == {key: self.model[key[0]].get(key[1]) for key in keys}

    async def purge(self):
        await self.store.purge(lambda: NO_GARBAGE, everything=True)
        assert files_with(self.folder, *self.deleted_tags) == []


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4 * FACTOR))])
async def test_a_store_behaves_like_a_dictionary(tmp_path, monkeypatch, seed):
    history = History(tmp_path / "host", seed)
    monkeypatch.setattr(options, "generation_bytes", lambda _: history.random.choice([10_000, 100_000, 1_000_000]))
    monkeypatch.setattr(extents, "EXTENTS_MAX", history.random.choice([6, 1000]))
    monkeypatch.setattr(rewriting, "RELEASED_RUNS_MAX", [3, 2048, 3][seed % 3])
    steps = {
        history.add: 30, history.delete: 6, history.rewrite: 4, history.flush: 3, history.kill: 2,
        history.kill_in_a_rewrite: 2, history.restart: 1, history.purge: 1, history.check: 4, history.add_table: 8,
    }  # fmt: skip
    await history.open()
    try:
        for number, step in enumerate(history.random.choices([*steps], [*steps.values()], k=STEPS)):
            if number >= STEPS // 6:
                await history.store.start_generations()
            await step()
        await history.check()
        await history.purge()
        await history.check()
        await commit(history.store, GroupWrites(deleted=[*LEDGERS]))
        await history.store.purge(lambda: NO_GARBAGE, everything=True)
        assert files_with(history.folder, b"<ledger") == []
        assert sum(extent.size_bytes for extent in history.store._writer.generations.index.extents.sorted) == 0
    finally:
        await history.store.close()
