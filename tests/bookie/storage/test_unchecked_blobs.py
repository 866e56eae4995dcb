"""Reads that skip RocksDB's checksum of blobs never serve a damaged entry and never make a stored entry look absent."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import rocksdict

from magnetar.bookie.storage.entry_store import Damaged
from magnetar.bookie.storage.families import get
from magnetar.bookie.storage.ledger_order import entry_key
from magnetar.bookie.storage.options import _entries_options
from magnetar.bookie.storage.unchecked_blobs import ENTRY_BYTES_MIN, UncheckedBlobs
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, EntryReply

LEDGERS = range(10, 70, 10)
PAYLOADS = [Random(entry_id).randbytes(ENTRY_BYTES_MIN) for entry_id in range(6)]
BLOB_HEADER_BYTES = 32 + 20
"""RocksDB stores a header and the key in front of each blob."""


@contextmanager
def flipped(path: Path, position: int, bit: int = 0x04) -> Iterator[None]:
    def flip() -> None:
        with path.open("r+b") as file:
            file.seek(position)
            byte = file.read(1)[0]
            file.seek(position)
            file.write(bytes([byte ^ bit]))

    flip()
    yield
    flip()


async def stored_in_a_blob_file(bookies: Any, ledger: Any) -> tuple[Any, Path]:
    """Returns a restarted bookie that has read nothing yet, and the file with the ledger's entries."""
    bookie = await bookies.start(rocksdb=True)
    for entry_id, payload in enumerate(PAYLOADS):
        await bookie.handlers.add(ledger.add(entry_id, payload=payload))
    await bookie.stop()
    bookie = await bookies.start(rocksdb=True)
    [blobs] = bookie.settings.data_dir.rglob("*.blob")
    return bookie, blobs


@pytest.mark.parametrize("fence", [False, True])
async def test_a_damaged_large_entry_is_unknown_and_its_neighbours_are_served(
    bookies: Any, writer: Any, fence: bool
) -> None:
    ledger = writer()
    bookie, blobs = await stored_in_a_blob_file(bookies, ledger)
    intact = [EntryReply(EntryOutcome.HAVE, ledger.entry(*numbered)) for numbered in enumerate(PAYLOADS)]
    read = ledger.read(0, len(PAYLOADS) - 1, fence=fence, epoch=2)
    for entry_id in (0, 3):
        entry = ledger.entry(entry_id, PAYLOADS[entry_id])
        start = blobs.read_bytes().index(entry)
        expected = (*intact[:entry_id], EntryReply(EntryOutcome.UNKNOWN), *intact[entry_id + 1 :])
        for position in (*range(48), len(entry) // 2, len(entry) - 1):
            with flipped(blobs, start + position):
                assert (await bookie.handlers.read(read)).responses == expected, position
    beyond = await bookie.handlers.read(replace(read, last_entry=len(PAYLOADS)))
    assert beyond.responses == (*intact, EntryReply(EntryOutcome.PROVABLY_NOT))


async def test_damage_beside_an_intact_entry_is_ignored_by_readers_and_found_by_scrubbing(
    bookies: Any, writer: Any
) -> None:
    ledger = writer()
    bookie, blobs = await stored_in_a_blob_file(bookies, ledger)
    entry = ledger.entry(2, PAYLOADS[2])
    with flipped(blobs, blobs.read_bytes().index(entry) - BLOB_HEADER_BYTES):
        assert (await bookie.handlers.read(ledger.read(2, 2))).responses == (EntryReply(EntryOutcome.HAVE, entry),)
        scrubbed = await bookie.handlers.read(replace(ledger.read(2, 2), headers_only=True))
        assert scrubbed.responses == (EntryReply(EntryOutcome.UNKNOWN),)


def open_database(path: Path, access: Any) -> Any:
    """Opens a database that opens most of its tables only when they are read, as a large store does."""
    options = _entries_options(16 << 20, rocksdict.Cache(1 << 20))
    options.create_if_missing(True)
    options.set_max_open_files(20)
    options.set_disable_auto_compactions(True)
    options.set_skip_stats_update_on_db_open(True)
    return rocksdict.Rdict(str(path), options, column_families={"default": options}, access_type=access)


def write_a_table_per_ledger(path: Path, writer: Any, *, compacted: bool) -> Path:
    """Returns the table of the third ledger. A table that is not compacted also has the deletion of another ledger."""
    db = open_database(path, rocksdict.AccessType.read_write())
    for ledger_id in LEDGERS:
        for entry_id in range(2):
            db[entry_key(ledger_id, entry_id)] = writer(ledger_id).entry(entry_id, PAYLOADS[entry_id])
        db.delete_range(entry_key(ledger_id - 2, 0), entry_key(ledger_id - 1, 0))
        db.flush()
        if compacted:
            db.compact_range(entry_key(ledger_id - 2, 0), entry_key(ledger_id + 1, 0))
    [table] = [table for table in db.live_files() if table["end_key"] == entry_key(LEDGERS[2], 1)]
    assert (table["level"] > 0) == compacted
    db.close()
    return path / table["name"].lstrip("/")


@pytest.mark.slow
@pytest.mark.parametrize("compacted", [False, True])
def test_a_damaged_table_that_an_unchecked_read_opens_hides_no_entry(
    tmp_path: Path, writer: Any, compacted: bool
) -> None:
    table = write_a_table_per_ledger(tmp_path, writer, compacted=compacted)
    stored = {entry_key(i, n): writer(i).entry(n, PAYLOADS[n]) for i in LEDGERS[1:3] for n in range(2)}
    keys = [entry_key(LEDGERS[2], entry_id) for entry_id in range(2)]
    served = damaged = 0
    for position in range(0, table.stat().st_size, 3):
        with flipped(table, position, 1 << position % 8):
            db = open_database(tmp_path, rocksdict.AccessType.read_only())
            values = UncheckedBlobs(db, "default").get(keys)
            assert values in (None, [stored[key] for key in keys]), position
            served += values is not None
            for key, value in zip(stored, get(db, list(stored)), strict=True):
                assert isinstance(value, Damaged) or value == stored[key], position
                damaged += isinstance(value, Damaged)
            del db
    assert served, "some bytes of a table, such as the padding of its footer, are never used"
    assert damaged
