"""Opens a bookie's RocksDB database, and finds out whether durable commit groups are missing.

| family | contents |
|---|---|
| `generations-0`, `generations-1`, `copies`, `runs` | the entries and their index (`generations/keys.py`) |
| `entries` | the entries that older versions have stored (`ledger_order.py`) |
| `ledgers` | for each `ledger_id u64`, the ledger's mark |
| `meta` | the bookie's identity, and the ledger id below which the store is incomplete, under text keys |

Groups are numbered to detect lost writes. Each family but `meta` and `copies` stores the last number, because one
family can reach the disk ahead of the others. No ledger has the id 0, so `entries` and `ledgers` use that key. After
the fsync, the number is also written to a 16-byte side file, which is synced once a second. If the smallest of the
families' numbers is below the number in the side file, durable groups are missing and the store is *incomplete*. This
check does not detect a disk that loses writes that it synced in the last second before a power failure. Groups that are
missing between the tables and the end of the log are found by reading the log before RocksDB replays it.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import rocksdict

from magnetar.bookie.storage.damaged_tables import DamagedTables
from magnetar.bookie.storage.entry_store import StoreDamaged, StoreFailed, StoreUnopenable, is_lack_of_space
from magnetar.bookie.storage.families import NUMBER, background_error, flush, records
from magnetar.bookie.storage.generations import entries as generations
from magnetar.bookie.storage.generations.keys import ENTRY_KEY, generation_of
from magnetar.bookie.storage.generations.rewriting import Span, compact_level_0
from magnetar.bookie.storage.options import COMPACTION_THREADS, OPEN_FILES_MAX, database_options, family_options
from magnetar.bookie.storage.side_file import SideFile
from magnetar.bookie.storage.wal_directory import last_group_after_gap, log_bytes

ENTRIES_NUMBER_KEY = bytes(16)
LEDGERS_NUMBER_KEY = bytes(8)

_NUMBER_KEYS = {"entries": ENTRIES_NUMBER_KEY, "ledgers": LEDGERS_NUMBER_KEY}
_FIRST_FAMILIES = "entries", "ledgers", "meta"
"""The families of every store. Earlier releases cannot open a store that has others."""


@dataclass(slots=True)
class Database:
    """The open database, its column families, and what is known about their contents.

    Attributes:
        options: The options of every family that the store can have.
        group: The highest group number found in any location. The next group gets the following number.
        stuck: The generations that cannot be compacted.
        has_postponed_rewrite: Whether some generations are stuck only because the disk had no space.
        is_ledger_order_stuck: Whether the family `entries` cannot be compacted. One damaged table stops all of it,
            because each table of tombstones also has the group's number, and so overlaps all lower ledgers.
    """

    db: Any
    families: dict[str, Any]
    options: dict[str, Any]
    stuck: list[Span]
    damaged: DamagedTables
    has_postponed_rewrite: bool = False
    is_ledger_order_stuck: bool = False
    has_generations: bool = False
    group: int = 0
    incomplete: str = ""
    records: dict[str, bytes] = field(default_factory=dict)

    def avoid_damage(self) -> None:
        """Excludes the damaged tables of entries from compactions, unless their family still gets new entries."""
        if not (names := self.damaged.existing()):
            return
        for table in self.db.live_files():
            start, end = table["start_key"], table["end_key"]
            if table["name"].lstrip("/") not in names:
                continue
            if len(start) == len(ENTRIES_NUMBER_KEY) <= len(end):
                self.is_ledger_order_stuck = self.has_generations
            elif len(start) == ENTRY_KEY.size <= len(end):
                self.stuck.append((generation_of(start), generation_of(end)))
        with suppress(Exception):  # The option applies even if RocksDB has no space to record it.
            self.families["entries"].set_options({"disable_auto_compactions": str(self.is_ledger_order_stuck).lower()})

    def close(self) -> None:
        # RocksDB's lock is released when the last reference to a column family is dropped, not by close().
        self.families.clear()
        self.db.close()


def open_database(path: Path, wal_dir: Path, memory_bytes: int, side_number: int | None) -> Database:
    """Opens or creates the database, and flushes what its log holds. Raises StoreDamaged or StoreUnopenable."""
    stuck: list[Span] = []
    database: Database | None
    damaged, has_postponed_rewrite = DamagedTables(path), False
    while True:  # Each round that fails excludes one more table.
        try:
            database = _open(path, wal_dir, memory_bytes, stuck, damaged)
            _check_numbers(database, side_number)
            database.avoid_damage()
            if not database.has_generations or compact_level_0(database.db, database.families, stuck):
                database.has_postponed_rewrite = has_postponed_rewrite
                return database
            reason = background_error(database.db)
            damaged.note(reason)
            has_postponed_rewrite |= is_lack_of_space(StoreFailed(reason))
            with suppress(Exception):  # This reports the failed compaction again.
                database.close()
        except Exception as error:
            if not damaged.note(str(error)):
                raise opening_error(path, error) from error
            database = None  # This releases the lock.


def _open(path: Path, wal_dir: Path, memory_bytes: int, stuck: list[Span], damaged: DamagedTables) -> Database:
    options = family_options(memory_bytes)
    options["entries"].set_disable_auto_compactions(bool(damaged.existing()))  # `avoid_damage` decides later.
    names = {*_FIRST_FAMILIES, *_stored_families(path)} & options.keys()
    wanted = {name: options[name] for name in names}
    db = rocksdict.Rdict(str(path), database_options(path, wal_dir, memory_bytes), column_families=wanted)
    # Opening the database has created one compaction thread per background job, so reduce their number again. The
    # threads are shared by the whole process.
    rocksdict.Env().set_low_priority_background_threads(COMPACTION_THREADS)
    families = {name: db.get_column_family(name) for name in names}
    # Makes the entries recovered from the log durable: a killed process may have written and never synced them.
    for family in families.values():
        family.flush(True)
    meta = {key.decode(): value for key, value in records(families["meta"].iter(), b"")}
    return Database(db, families, options, stuck, damaged, records=meta)


def _stored_families(path: Path) -> list[str]:
    return list(rocksdict.Rdict.list_cf(str(path))) if (path / "CURRENT").exists() else []


def _stored_numbers(families: Mapping[str, Any]) -> dict[str, int]:
    values = {name: families[name].get([key])[0] for name, key in _NUMBER_KEYS.items()}
    numbers = {name: 0 if value is None else int(NUMBER.unpack(value)[0]) for name, value in values.items()}
    return numbers | generations.stored_numbers(families)


def _check_numbers(database: Database, side_number: int | None) -> None:
    db, numbers = database.db, _stored_numbers(database.families)
    database.has_generations = numbers.keys() != _NUMBER_KEYS.keys()
    database.group = max(side_number or 0, *numbers.values())
    database.incomplete = _why_incomplete(numbers, side_number)
    if len(set(numbers.values())) > 1 and not database.incomplete:
        # Only some families have flushed a group that was never confirmed. That must not look like a gap in the log.
        batch = rocksdict.WriteBatch(raw_mode=True)
        if database.has_generations:
            generations.set_numbers(db, database.families, batch, database.group)
        for name in ("ledgers", "entries"):
            batch.put(_NUMBER_KEYS[name], NUMBER.pack(database.group), db.get_column_family_handle(name))
        db.write(batch)
        flush(*database.families.values())


def _why_incomplete(numbers: Mapping[str, int], side_number: int | None) -> str:
    facts = " ".join(f"{name}=`{number}`" for name, number in {**numbers, "side_file": side_number}.items())
    if side_number is None:
        is_used = any(numbers.values())
        return f"the file that records the last synced commit is missing or damaged: {facts}" if is_used else ""
    return f"commits that were synced to disk are missing: {facts}" if min(numbers.values()) < side_number else ""


def record_gap(path: Path, side_file: SideFile) -> None:
    """Makes the store incomplete if a log beside the tables does not continue them.

    RocksDB notices neither a missing log file nor a truncated manifest, and the replay deletes the evidence. The side
    file therefore first gets the number of a group that the store does not have.
    """
    if not log_bytes(path) or not (path / "CURRENT").exists():
        return
    with suppress(StoreDamaged):  # Opening the database, or reading the damaged table, reports it.
        if last := last_group_after_gap(path, flushed_group(path)):
            side_file.number = max(last + 1, side_file.number or 0)
            side_file.write(side_file.number)


def flushed_group(path: Path) -> int:
    """Returns the last group that is in the tables of all numbered families. It does not replay the log."""
    options = rocksdict.Options(raw_mode=True)
    options.set_max_open_files(OPEN_FILES_MAX)
    options.set_skip_stats_update_on_db_open(True)
    options.set_wal_dir(str(path.parent))  # This directory has no log files.
    try:
        names = _stored_families(path)
        if not _NUMBER_KEYS.keys() <= set(names):
            return 0
        db = rocksdict.Rdict(str(path), options, dict.fromkeys(names, options), rocksdict.AccessType.read_only())
        return min(_stored_numbers({name: db.get_column_family(name) for name in names}).values())
    except Exception as error:
        raise opening_error(path, error) from error


def opening_error(path: Path, error: Exception) -> StoreDamaged | StoreUnopenable:
    """Classifies an error. A full disk or missing permission is not damage and must not cause data to be abandoned."""
    text = str(error)
    if "Corruption" in text or "No such file or directory" in text:
        return StoreDamaged(f"{text} path=`{path}`")
    return StoreUnopenable(f"{text} path=`{path}`")
