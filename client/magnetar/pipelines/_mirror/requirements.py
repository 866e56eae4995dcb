"""Everything that a mirror needs from the server and from a table.

A setting is either fixed for the mirror's own sessions, or checked. The checks run in a dry run, before the mirror
creates anything, and every few seconds while it runs.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from magnetar.pipelines._mirror.values import SETTINGS

VERSION_MIN = 15

SESSION: Mapping[str, str] = {
    **SETTINGS,
    **dict.fromkeys(("statement_timeout", "lock_timeout", "transaction_timeout"), "0"),
    **dict.fromkeys(("idle_in_transaction_session_timeout", "idle_session_timeout"), "0"),
    "default_transaction_isolation": "read committed",
    "jit": "off",  # Compiling a catalog query would take much longer than running it.
    "row_security": "off",  # A row security policy then makes the snapshot fail instead of hiding rows from it.
    "synchronous_commit": "local",
    # The server releases the lock of a mirror whose host has disappeared after about a minute.
    "tcp_keepalives_idle": "30",
    "tcp_keepalives_interval": "10",
    "tcp_keepalives_count": "3",
}
SINCE_VERSION: Mapping[str, int] = {"transaction_timeout": 17}

_STANDBY_NAME = re.compile(r'"((?:[^"]|"")*)"|([^\s,()"]+)')
_STANDBY_METHOD = re.compile(r"^\s*(?:first|any)?\s*\d+\s*\(")


class ServerFacts(NamedTuple):
    """The settings of the server, and the rights of the mirror's role."""

    wal_level: str
    is_standby: bool
    role: str
    may_replicate: bool
    may_emit_messages: bool
    synchronous_standby_names: str
    application_name: str
    free_slots: int
    has_slot: bool
    keeps_unlimited_log: bool

    def problems(self) -> Iterator[str]:
        """Yields each reason why a mirror must not run, with its remedy."""
        if self.wal_level != "logical":
            yield (
                f"PostgreSQL has wal_level={self.wal_level}, but a mirror needs logical: run ALTER SYSTEM SET "
                "wal_level = logical, and restart PostgreSQL"
            )
        if self.is_standby:
            yield "this PostgreSQL server is a standby: connect the mirror to the primary"
        if not self.may_replicate:
            yield f"the role may not use replication: run ALTER ROLE {self.role} REPLICATION"
        if not self.may_emit_messages:
            yield f"the role may not mark the log: grant EXECUTE on pg_logical_emit_message to {self.role}"
        if is_synchronous(self.application_name, self.synchronous_standby_names):
            yield (
                "PostgreSQL would accept the mirror in place of a synchronous standby, so a failover could lose "
                "commits: list only the names of the real standbys in synchronous_standby_names "
                f"(setting=`{self.synchronous_standby_names}` application_name=`{self.application_name}`)"
            )
        if not self.has_slot and self.free_slots < 2:
            yield "a new mirror needs two free replication slots: raise max_replication_slots, or drop unused slots"

    def notices(self) -> Iterator[str]:
        if self.keeps_unlimited_log and not self.has_slot:
            yield "PostgreSQL will keep its log without a limit while the mirror is stopped: set max_slot_wal_keep_size"


def is_synchronous(application_name: str, setting: str) -> bool:
    """Returns whether a value of `synchronous_standby_names` matches a replication client with this name."""
    found = _STANDBY_NAME.findall(_STANDBY_METHOD.sub("", setting.lower()))
    return any((plain or in_quotes.replace('""', '"')) in ("*", application_name.lower()) for in_quotes, plain in found)


class StoredPart(NamedTuple):
    """A table that is not partitioned, or one partition.

    Attributes:
        identity: The columns of its replica identity, whose former values PostgreSQL logs.
        unpublished: The generated columns among them, on the versions of PostgreSQL that object to those.
    """

    name: str
    is_logged: bool
    identity: Sequence[str]
    unpublished: Sequence[str]

    @property
    def blocks_writes(self) -> bool:
        """Whether PostgreSQL rejects UPDATE and DELETE while the table is in a publication."""
        return not self.identity or bool(self.unpublished)


class TableFacts(NamedTuple):
    """The properties of a table that decide whether it can be mirrored.

    Attributes:
        uses_index: Whether the key is that of REPLICA IDENTITY USING INDEX.
        heirs: The tables that inherit from it, other than partitions.
    """

    name: str
    is_logged_table: bool
    key: Sequence[str]
    uses_index: bool
    generated: Sequence[str]
    may_read: bool
    has_row_security: bool
    heirs: Sequence[str]

    def problems(self, parts: Sequence[StoredPart]) -> Iterator[str]:
        """Yields each reason why the table must not be mirrored, with its remedy."""
        if not self.is_logged_table:
            yield "PostgreSQL logs no changes of a view or an unlogged table: omit it"
        if not self.key or not {*self.key}.isdisjoint(self.generated):
            yield (
                "the table has no key that identifies its rows: add a primary key that is neither deferrable nor "
                f"computed, or run ALTER TABLE {self.name} REPLICA IDENTITY USING INDEX with a unique index"
            )
        for part in parts:
            if not part.is_logged or not {*self.key} <= {*part.identity}:
                yield (
                    f"PostgreSQL does not log the table's key for changed rows: run ALTER TABLE {part.name} SET "
                    f"LOGGED, REPLICA IDENTITY {'FULL' if self.uses_index else 'DEFAULT'}"
                )
            if part.unpublished:
                yield (
                    "PostgreSQL rejects the updates of a published table whose replica identity has a generated "
                    f"column, as {part.unpublished[0]} is: run ALTER TABLE {part.name} REPLICA IDENTITY "
                    f"{'USING INDEX with the index of the key' if self.uses_index else 'DEFAULT'}"
                )
        if not self.may_read:
            yield f"the role may not read the table: run GRANT SELECT ON {self.name} TO the mirror's role"

    def snapshot_problems(self) -> Iterator[str]:
        """Yields the reasons that prevent only a snapshot. Replication itself ignores row-level security."""
        if self.has_row_security:
            yield "row-level security would hide rows from the snapshot: give the mirror's role BYPASSRLS"

    def notices(self) -> Iterator[str]:
        """Yields what a SELECT of the table shows and its topic lacks."""
        if self.generated:
            yield f"{self.name}: PostgreSQL does not replicate the generated columns {', '.join(self.generated)}"
        if self.heirs:
            yield (
                f"{self.name}: its topic lacks the rows of the tables that inherit from it, each of which needs its "
                f"own --table: {', '.join(self.heirs)}"
            )
