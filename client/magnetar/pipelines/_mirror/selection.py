"""Finds the tables and columns that a mirror publishes.

A table that is named by itself must be suitable, or the mirror stops. A table that only `schema.*` selects is skipped
while it is unsuitable, so that creating a table never stops the mirror of the others.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from magnetar.client import InvalidArgument
from magnetar.client._core.names import full_topic
from magnetar.pipelines._mirror.database import Database, FoundTable, NoSuchTable, TableRefused
from magnetar.pipelines._mirror.exclusions import ANY_TABLE, Exclusion, excluded_numbers, followed
from magnetar.pipelines._mirror.state import MirrorFailed
from magnetar.pipelines._mirror.tables import Table
from magnetar.pipelines._model.value_types import quoted

TABLES_MAX = 200

_ALL_TABLES = ".*"
_OUTBOX = ".magnetar_outbox"
"""A relay already publishes this table's rows. As JSON they may exceed a message's size, which would stop a mirror."""


class Selected(NamedTuple):
    """The tables by topic, and the reason why each other table of the selected schemas cannot be mirrored."""

    tables: dict[str, FoundTable]
    skipped: dict[str, str]
    notices: list[str]


class Selection(NamedTuple):
    """The options that choose tables and columns. `prefix` is the start of the topics' names, with the namespace."""

    prefix: str
    tables: Sequence[str]
    exclude_tables: Sequence[str] = ()
    exclude_columns: Sequence[str] = ()
    include_columns: Sequence[str] = ()

    @property
    def schemas(self) -> list[str]:
        return [one.removesuffix(_ALL_TABLES) for one in self.tables if one.endswith(_ALL_TABLES)]

    async def find(self, database: Database) -> Selected:
        """Returns the current tables. Raises MirrorFailed or InvalidArgument if a named table cannot be mirrored."""
        found = Selected({}, {}, [])
        for name in (one for one in self.tables if not one.endswith(_ALL_TABLES)):
            one = await database.table(name)
            if (other := found.tables.setdefault(self._topic(one), one).table).oid != one.table.oid:
                raise InvalidArgument(
                    f"two tables would have the same topic: use two mirrors (tables=`{other.name}, {one.table.name}`)"
                )
        excluded = {name: await database.table_name(name) for name in self.exclude_tables}
        found.notices.extend(f"the excluded table {name} does not exist" for name in excluded if not excluded[name])
        if both := {one.table.name for one in found.tables.values()} & {*excluded.values()}:
            raise InvalidArgument(f"a table is both named and excluded: remove one option (table=`{min(both)}`)")
        known = {*excluded.values(), *(one.table.name for one in found.tables.values())}
        for name, may_publish in await database.tables_in(self.schemas) if self.schemas else ():
            if name in known or name.endswith(_OUTBOX):
                continue
            if problem := await self._add(database, found.tables, name, may_publish):
                found.skipped[name] = problem
        found.notices.extend(f"{name} is not mirrored, because {why}" for name, why in found.skipped.items())
        found.notices.extend(notice for one in found.tables.values() for notice in one.facts.notices())
        return found

    async def _add(self, database: Database, tables: dict[str, FoundTable], name: str, may_publish: bool) -> str:
        """Adds a table of a schema, or returns why it cannot be mirrored."""
        if len(tables) >= TABLES_MAX:
            return f"a mirror has at most {TABLES_MAX} tables: name it in another mirror"
        try:
            one = await database.table(name)
        except NoSuchTable:
            return ""
        except TableRefused as refusal:
            return refusal.problem
        for problem in one.facts.snapshot_problems():
            return problem
        if not may_publish:
            return (
                "the role may not change the publication: run as a superuser: "
                f"ALTER PUBLICATION {database.name} ADD TABLE ONLY {name}"
            )
        other = tables.setdefault(self._topic(one), one)
        return "" if other is one else f"{other.table.name} has the same topic: name it in another mirror"

    def _topic(self, table: FoundTable) -> str:
        return full_topic(self.prefix + re.sub(r"[^\w.-]", "_", ".".join(table.parts), flags=re.ASCII))

    async def exclusions(
        self, database: Database, stored: Sequence[Exclusion], tables: Collection[Table]
    ) -> list[Exclusion]:
        """Returns the stored exclusions with the changes that the options ask for. Raises MagnetarError."""
        found = [one for one in stored if one.option not in self.include_columns]
        for option in self.exclude_columns:
            if all(one.option != option for one in found):
                found.append(await _new_exclusion(database, option, tables))
        for table in tables:
            found = excluding(found, table)[0]
        return found

    def notices(self, exclusions: Sequence[Exclusion]) -> list[str]:
        options = dict.fromkeys(one.option for one in exclusions)
        used = {one.option for one in exclusions if one.places}
        earlier = [one for one in options if one not in self.exclude_columns]
        unused = [one for one in options if one not in used and one not in earlier]
        return [
            *(f"{one} stays excluded, as in an earlier run: to publish it, pass --include-column" for one in earlier),
            *(f"no table has the excluded column {one} yet" for one in unused),
        ]


async def _new_exclusion(database: Database, option: str, tables: Collection[Table]) -> Exclusion:
    *table, column = await database.name_parts(option.removeprefix(ANY_TABLE)) or [""]
    if not column or bool(table) == option.startswith(ANY_TABLE):
        raise InvalidArgument(
            f"an excluded column must be written as in SQL, such as users.password or *.password (column=`{option}`)"
        )
    if not table:
        return Exclusion(option, (column,))
    name = await database.table_name(".".join(map(quoted, table)))
    if not any(one.name == name and column in (each.name for each in one.columns) for one in tables):
        raise InvalidArgument(f"no mirrored table has the excluded column: check its name (column=`{option}`)")
    return Exclusion(option, (column,), (name,))


def excluding(exclusions: Sequence[Exclusion], table: Table) -> tuple[list[Exclusion], Table]:
    """Returns the exclusions after they have seen a table, and the table with its excluded columns marked.

    Raises:
        MirrorFailed: An excluded column is part of the key, or cannot be found.
    """
    found = followed(exclusions, table)
    for one in found:
        if one.is_missing_from(table):
            raise MirrorFailed(
                "the table was replaced by one without the excluded column: exclude the column under its new name, if "
                f"any, and pass the former option to --include-column (table=`{table.name}` column=`{one.option}`)"
            )
        numbers = excluded_numbers([one], table)
        if any(column.number in numbers and column.name in table.key for column in table.columns):
            raise MirrorFailed(
                "an excluded column is part of the table's key, which each message needs: leave out the table "
                f"(table=`{table.name}` column=`{one.option}`)"
            )
    return found, table._replace(excluded=excluded_numbers(found, table))
