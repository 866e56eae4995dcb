"""The stored state of a mirror, and the positions that order the messages of its topics.

Pure: this module does no I/O.
"""

import json
from bisect import bisect_right
from dataclasses import dataclass, field
from typing import NamedTuple

from magnetar.client.errors import MagnetarError
from magnetar.pipelines._mirror.exclusions import ExcludedTable, Exclusion
from magnetar.pipelines._mirror.pgoutput import Begin, lsn_of, lsn_text
from magnetar.pipelines._mirror.tables import Table

FORMAT = 1
FORMAT_WITH_EXCLUSIONS = 2
"""Versions that would publish the excluded columns refuse this format."""


class MirrorFailed(MagnetarError):
    """A mirror cannot continue until the cause in the message is removed."""


class Position(NamedTuple):
    """The place of a message among the changes of its table. It is the same whenever the changes are read again.

    Attributes:
        lsn: The position of the transaction's commit, or of the snapshot.
        change: The number of the change within the transaction and the table, from 1. It is 0 in a snapshot.
        step: The number of the message within the change. An update of the key has two messages.
    """

    lsn: int
    change: int = 0
    step: int = 0

    @property
    def text(self) -> str:
        return f"{lsn_text(self.lsn)}:{self.change}:{self.step}"

    @classmethod
    def parse(cls, text: str) -> Position:
        lsn, change, step = text.split(":")
        return cls(lsn_of(lsn), int(change), int(step))


class Landmark(NamedTuple):
    """A transaction that no other history of the database has. See `continuity.py`.

    Attributes:
        lsn: Its commit lies between this position and `lsn_max`.
        content: The time of its commit in microseconds, or a random token that it has logged.
    """

    lsn: int
    lsn_max: int
    content: str

    @classmethod
    def of(cls, transaction: Begin) -> Landmark:
        return cls(transaction.lsn, transaction.lsn, str(transaction.time_us))


class TableState(NamedTuple):
    """A table whose snapshot is complete.

    Attributes:
        snapshot_lsn: The snapshot contains exactly the transactions whose commits precede this position.
        snapshot_offset: The offset of the first message after the snapshot.
        end_offset: The topic has reached at least this offset. A shorter topic has lost messages.
    """

    table: Table
    snapshot_lsn: int
    snapshot_offset: int
    end_offset: int


@dataclass(slots=True)
class MirrorState:
    """What a mirror stores in the cluster.

    Attributes:
        database: Identifies the server's data directory and the database. Empty before the first start.
        confirmed_lsn: All earlier transactions are in the topics. It is stored before the slot advances, so a slot
            that is further ahead was advanced by something else.
        tables: The tables by topic.
        landmark: It follows all snapshots and confirmed changes. Versions that do not know this field ignore it.
        slot_lsns: In order, the positions that the mirror may have left the slot at. The list is complete from its
            first position on. Versions that do not know this field ignore it.
        exclusions: The columns that the topics must not get. They are stored before any row of their tables is sent.
        shards: The shard of each table's topic. Another one means that the topic was deleted or restored. Versions that
            do not know this field ignore it.
        excluded_tables: They are stored before any snapshot. Versions that do not know this field ignore it.
    """

    database: str = ""
    confirmed_lsn: int = 0
    tables: dict[str, TableState] = field(default_factory=dict)
    landmark: Landmark | None = None
    slot_lsns: list[int] = field(default_factory=list)
    exclusions: list[Exclusion] = field(default_factory=list)
    shards: dict[str, int] = field(default_factory=dict)
    excluded_tables: list[ExcludedTable] = field(default_factory=list)

    def excluded_tables_in(self, database: str) -> list[ExcludedTable]:
        return [one if database == self.database else one._replace(oid=0) for one in self.excluded_tables]

    def exclusions_in(self, database: str) -> list[Exclusion]:
        """Returns the exclusions for a database, in which the ids of another database have no meaning."""
        return [one if database == self.database else one.in_other_database() for one in self.exclusions]

    def note_slot(self, lsn: int) -> None:
        """Adds a position of the slot. Of the positions up to the landmark, only the last one is needed."""
        known = sorted({*self.slot_lsns, lsn})
        passed = bisect_right(known, self.landmark.lsn) if self.landmark else 0
        self.slot_lsns = known[max(0, passed - 1) :]

    def may_have_confirmed(self, lsn: int) -> bool:
        return not self.slot_lsns or lsn < self.slot_lsns[0] or lsn in self.slot_lsns

    def note(self, landmark: Landmark | None) -> None:
        """Keeps the newer of two landmarks."""
        self.landmark = max(filter(None, (self.landmark, landmark)), default=None)

    def encode(self) -> bytes:
        tables = {topic: (one.table.to_stored(), *one[1:]) for topic, one in self.tables.items()}
        stored = {"database": self.database, "confirmed_lsn": self.confirmed_lsn, "tables": tables}
        stored |= {"landmark": self.landmark} if self.landmark else {}
        stored |= {"slot_lsns": self.slot_lsns} if self.slot_lsns else {}
        stored |= {"shards": self.shards} if self.shards else {}
        stored |= {"excluded_tables": self.excluded_tables} if self.excluded_tables else {}
        if histories := {topic: one.table.history for topic, one in self.tables.items() if one.table.history}:
            stored["histories"] = histories  # Earlier versions ignore a new key, but not a longer table.
        excluded = {topic: sorted(one.table.excluded) for topic, one in self.tables.items() if one.table.excluded}
        if self.exclusions or excluded:
            stored |= {"format": FORMAT_WITH_EXCLUSIONS, "exclusions": self.exclusions, "excluded": excluded}
        return json.dumps({"format": FORMAT, **stored}, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, stored: bytes) -> MirrorState:
        """Raises MirrorFailed for anything but a state in a known format."""
        if not stored.startswith(b'{"format":'):
            raise MirrorFailed("the topic <name>.mirror belongs to another program: choose another name")
        found = json.loads(stored)
        if found["format"] not in (FORMAT, FORMAT_WITH_EXCLUSIONS):
            raise MirrorFailed("a newer version of Magnetar has run this mirror: upgrade this installation")
        histories, excluded, tables = found.get("histories", {}), found.get("excluded", {}), {}
        for topic, (one, *rest) in found["tables"].items():
            table = Table.from_stored(one, histories.get(topic))._replace(excluded=frozenset(excluded.get(topic, ())))
            tables[topic] = TableState(table, *rest)
        landmark = Landmark(*found["landmark"]) if "landmark" in found else None
        exclusions = list(map(Exclusion.from_stored, found.get("exclusions", ())))
        slot_lsns, shards = found.get("slot_lsns", []), found.get("shards", {})
        left_out = [ExcludedTable(*one) for one in found.get("excluded_tables", ())]
        return cls(found["database"], found["confirmed_lsn"], tables, landmark, slot_lsns, exclusions, shards, left_out)
