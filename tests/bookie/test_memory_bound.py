"""A bookie stays within its memory limit, however fast entries arrive."""

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest

from magnetar.bookie.storage.options import MEMTABLE_FULL_MIN, MEMTABLE_SHARE, generation_bytes
from magnetar.bookie.storage.rocksdb import RocksEntryStore

MIB = 1 << 20

PROGRAM = """
import asyncio, os, resource, sys
from pathlib import Path
from prometheus_client import CollectorRegistry
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.handlers import BookieHandlers
from magnetar.bookie.admission import Conditions, ReadConditions
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.reads import Reads
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddStatus
from magnetar.wire.envelope import encode

MEMORY = int(sys.argv[2])
PAYLOAD = os.urandom(65536)

def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024

async def feed(handlers, ledger_id, count):
    for entry_id in range(count):
        entry = encode(ledger_id, entry_id, entry_id - 1, 65536 * (entry_id + 1), PAYLOAD)
        group = AddGroup(ledger_id, 1, b"token", (entry,))
        while (result := await handlers.add(group)).status is AddStatus.BUSY:
            await asyncio.sleep(0.001)
        assert result.status is AddStatus.OK, result

async def main():
    store = await RocksEntryStore.open(Path(sys.argv[1]), MEMORY)
    metrics = BookieMetrics(CollectorRegistry(), "b")
    commits = GroupCommit(store, Conditions, metrics, queue_bytes=MEMORY // 4)
    reads = Reads(store, commits, lambda ledger_id: ReadConditions(), metrics)
    handlers = BookieHandlers(store, commits, reads, lambda ledger_id: False)
    commits.start()
    await feed(handlers, 1000, 1)
    before = peak()
    await asyncio.gather(*(feed(handlers, i, 20) for i in range(1, 101)))
    print(peak() - before)
    await commits.close()
    await store.close()

asyncio.run(main())
"""


@pytest.mark.process
async def test_memory_stays_near_its_limit_while_eight_times_as_much_is_added(tmp_path: Path) -> None:
    memory_bytes = 16 * MIB
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        PROGRAM,
        str(tmp_path / "store"),
        str(memory_bytes),
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "MALLOC_ARENA_MAX": "2"},
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    # The callers hold a hundred waiting entries of 64 KiB, which do not count as the bookie's memory.
    assert int(output) < memory_bytes * 2 + 100 * 65536, output


async def test_stores_of_the_same_entries_do_not_flush_them_at_the_same_moment(tmp_path: Path) -> None:
    part = 32 * MIB // MEMTABLE_SHARE
    sizes = [generation_bytes(32 * MIB) for _ in range(3)]
    for name in "abc":
        await (await RocksEntryStore.open(tmp_path / name, 32 * MIB, allows_downgrade=True)).close()
        [written] = (tmp_path / name / "rocksdb").glob("OPTIONS-*")
        family = written.read_text().partition('[CFOptions "entries"]')[2]
        sizes.append(int(re.findall(r"write_buffer_size=(\d+)", family)[0]))
    assert len(set(sizes[:3])) > 1 < len(set(sizes[3:]))
    assert all(MEMTABLE_FULL_MIN * part - 1 <= size <= part for size in sizes)
