"""Finds the tables and columns that a mirror publishes.

A table that is named by itself must be suitable, or the mirror stops. A table that only `schema.*` selects is skipped
while it is unsuitable, so that creating a table never stops the mirror of the others.
"""

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from magnetar.client import InvalidArgument
from magnetar.client._tooling.values import full_topic
from magnetar.pipelines._mirror.database import Database, FoundTable, NoSuchTable, TableRefused
from magnetar.pipelines._mirror.exclusions import ANY_TABLE, ExcludedTable, Exclusion, excluded_numbers, followed
from magnetar.pipelines._mirror.similar_names import is_similar, typed_parts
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
    excluded: list[ExcludedTable]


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

    async def find(self, database: Database, known: Sequence[ExcludedTable]) -> Selected:
        """Returns the current tables. Raises MirrorFailed or InvalidArgument if a named table cannot be mirrored."""
        found = Selected({}, {}, [], [])
        for name in (one for one in self.tables if not one.endswith(_ALL_TABLES)):
            one = await database.table(name)
            if (other := found.tables.setdefault(self._topic(one), one).table).oid != one.table.oid:
                raise InvalidArgument(
                    f"two tables would have the same topic: use two mirrors (tables=`{other.name}, {one.table.name}`)"
                )
        # Listing comes first. Otherwise, an excluded table that is created in between would be listed.
        listed = dict(await database.tables_in(self.schemas)) if self.schemas else {}
        excluded = {name: await _tables_named(database, name) for name in self.exclude_tables}
        found.notices.extend(f"the excluded table {name} does not exist" for name in excluded if not excluded[name])
        named, left_out = {one.table.name for one in found.tables.values()}, set[str]().union(*excluded.values())
        if both := named & left_out:
            raise InvalidArgument(f"a table is both named and excluded: remove one option (table=`{min(both)}`)")
        renamed = [one for one in await database.followed(known) if one.name not in (one.matched, *named)]
        found.excluded.extend(await database.followed([*renamed, *(ExcludedTable(0, one, one) for one in left_out)]))
        for name, matched in (one[1:] for one in renamed if one.name in listed and one.name not in left_out):
            found.notices.append(f"{name} stays excluded, as {matched} was: to mirror it, pass it to --table")
        left_out |= {one.name for one in (*renamed, *found.excluded)}
        for name, may_publish in listed.items():
            if name in named or name in left_out or name.endswith(_OUTBOX):
                continue
            if problem := await self._add(database, found.tables, name, may_publish):
                found.skipped[name] = problem
        for option in (one for one, names in excluded.items() if names.isdisjoint(listed)):
            _check_no_similar_table(option, [one for one in found.tables.values() if one.table.name not in named])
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
        found = [one.with_typed_name() for one in found]
        for table in tables:  # `excluding` must know whether an exclusion matches in any table.
            found = followed(found, table)
        for table in tables:
            found = excluding(found, table)[0]
        return found

    def notices(self, exclusions: Sequence[Exclusion], tables: Collection[Table]) -> list[str]:
        options = dict.fromkeys(one.option for one in exclusions)
        used = {one.option for one in exclusions if one.places}
        earlier = [one for one in options if one not in self.exclude_columns]
        unused = [one for one in options if one not in used and one not in earlier]
        return [
            *(f"{one} stays excluded, as in an earlier run: to publish it, pass --include-column" for one in earlier),
            *(f"no table has the excluded column {one} yet" for one in unused),
            *(notice for table in tables for notice in similar_column_notices(exclusions, table)),
        ]


def similar_column_notices(exclusions: Sequence[Exclusion], table: Table) -> list[str]:
    """Returns a notice for each published column that resembles an exclusion which matches elsewhere."""
    table = table._replace(excluded=excluded_numbers(exclusions, table))
    return [
        f"the column {table.name}.{quoted(name)} is published, although its name resembles the excluded {one.option}"
        for one in exclusions
        for name in one.similar_in(table)
    ]


async def _tables_named(database: Database, name: str) -> set[str]:
    """Returns the existing tables that have a name, either as SQL reads it or as it was typed."""
    spellings = {name, ".".join(map(quoted, typed_parts(name)))}
    return {await database.table_name(one) for one in spellings} - {""}


def _check_no_similar_table(option: str, published: Collection[FoundTable]) -> None:
    """Raises MirrorFailed if an `--exclude-table` that leaves out no table resembles one that would be published."""
    typed = typed_parts(option)[::-1]
    for one in published if typed else ():
        if all(map(is_similar, typed, one.parts[::-1])):
            raise MirrorFailed(
                f"the exclusion matches no table of the mirror, but resembles {one.table.name}, which would be "
                f"published: exclude that name, or remove the option (table=`{option}`)"
            )


async def _new_exclusion(database: Database, option: str, tables: Collection[Table]) -> Exclusion:
    *table, column = await database.name_parts(option.removeprefix(ANY_TABLE)) or [""]
    if not column or bool(table) == option.startswith(ANY_TABLE):
        raise InvalidArgument(
            f"an excluded column must be written as in SQL, such as users.password or *.password (column=`{option}`)"
        )
    if not table:
        return Exclusion(option, (column,))
    *typed_table, typed_column = typed_parts(option)
    names = {await database.table_name(".".join(map(quoted, parts))) for parts in (table, typed_table)}
    spellings = {column, typed_column}
    found = [one.name for one in tables if one.name in names and any(each.name in spellings for each in one.columns)]
    if not found:
        raise InvalidArgument(f"no mirrored table has the excluded column: check its name (column=`{option}`)")
    return Exclusion(option, (column,), tuple(sorted(found)))


def excluding(exclusions: Sequence[Exclusion], table: Table) -> tuple[list[Exclusion], Table]:
    """Returns the exclusions after they have seen a table, and the table with its excluded columns marked.

    Raises:
        MirrorFailed: An excluded column is part of the key, cannot be found, or seems to be mistyped.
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
    table, used = table._replace(excluded=excluded_numbers(found, table)), {one.option for one in found if one.places}
    for one in (one for one in found if one.option not in used):
        for name in one.similar_in(table):
            raise MirrorFailed(
                f"the exclusion matches no column, but resembles {table.name}.{quoted(name)}, which would be "
                f"published: exclude that name, or pass this one to --include-column (column=`{one.option}`)"
            )
    return found, table
