"""The columns and tables that a mirror leaves out of its topics.

A published value cannot be taken back, so every doubt is decided against publishing:

- An exclusion follows its column through renames by the table's id and the column's number. It also keeps every name
  that it has seen, and so covers a column or table that is created again, and a restored database.
- It is stored in the mirror's state, and stays in effect if a later run lacks the option.
- If a table no longer has the column under any known name or number, the mirror stops.
- A name without quotes matches both as it was typed and in lower case. If it matches nothing, but resembles the name of
  a published column, the mirror stops.
- An excluded table that is renamed, or a partition that is detached from it, stays excluded until an option names it.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

from magnetar.pipelines._mirror.similar_names import is_similar, typed_parts
from magnetar.pipelines._mirror.tables import Table

ANY_TABLE = "*."


class ExcludedTable(NamedTuple):
    """A table that `--exclude-table` has matched, or a partition of one.

    Attributes:
        oid: Its id, or 0 in another database, where only `name` identifies it.
        name: Its name when it was last seen.
        matched: The name that the option has matched.
    """

    oid: int
    name: str
    matched: str


class Exclusion(NamedTuple):
    """One `--exclude-column`, and what it has matched so far.

    Attributes:
        option: The text that the user gave.
        names: The names that the column has had.
        tables: The names that its table has had. Empty if the exclusion applies to all tables.
        oids: The ids of that table and of its partitions, each of which becomes a table when it is detached.
        places: The table's id and the column's number, for each column that has matched.
    """

    option: str
    names: tuple[str, ...]
    tables: tuple[str, ...] = ()
    oids: tuple[int, ...] = ()
    places: tuple[tuple[int, int], ...] = ()

    @classmethod
    def from_stored(cls, stored: Sequence[Any]) -> Exclusion:
        option, names, tables, oids, places = stored
        return cls(option, tuple(names), tuple(tables), tuple(oids), tuple(map(tuple, places)))

    def in_other_database(self) -> Exclusion:
        return self._replace(oids=(), places=())

    def with_typed_name(self) -> Exclusion:
        return self._replace(names=_with(self.names, typed_parts(self.option)[-1:]))

    def similar_in(self, table: Table) -> list[str]:
        """Returns the published columns of a table that `*.name` resembles, but does not match."""
        names = () if self.tables else self.names
        return [one.name for one in table.published if any(is_similar(name, one.name) for name in names)]

    def applies_to(self, table: Table) -> bool:
        return not self.tables or table.name in self.tables or table.oid in self.oids

    def is_missing_from(self, table: Table) -> bool:
        """Returns whether the table must have the column, which has never been found in it."""
        is_required = not self.option.startswith(ANY_TABLE)
        return is_required and self.applies_to(table) and all(oid != table.oid for oid, _ in self.places)

    def following(self, table: Table) -> Exclusion:
        """Returns the exclusion with the names and numbers that it matches in a definition of a table."""
        if not self.applies_to(table):
            return self
        found = [one for one in table.columns if one.name in self.names or (table.oid, one.number) in self.places]
        known = self._replace(places=_with(self.places, ((table.oid, one.number) for one in found)))
        if not self.tables:  # A rename in one table must not exclude the columns of that name in all others.
            return known
        return known._replace(
            names=_with(self.names, (one.name for one in found)),
            tables=_with(self.tables, [table.name]),
            oids=_with(self.oids, [table.oid, *table.partitions]),
        )


def followed(exclusions: Sequence[Exclusion], table: Table) -> list[Exclusion]:
    """Returns the exclusions after they have seen a definition of a table.

    If a column of `*.name` was renamed, a further exclusion with the same option keeps its names for this table alone.
    """
    found = [one.following(table) for one in exclusions]
    covered = {one.option for one in found if one.tables and one.applies_to(table)}
    for one in [one for one in found if not one.tables and one.option not in covered]:
        places = tuple(place for place in one.places if place[0] == table.oid)
        if (own := one._replace(tables=(table.name,), places=places).following(table)).names != one.names:
            found.append(own)
    return found


def excluded_numbers(exclusions: Collection[Exclusion], table: Table) -> frozenset[int]:
    """Returns the numbers of a table's excluded columns. The exclusions must have followed this definition."""
    numbers = {number for one in exclusions for oid, number in one.places if oid == table.oid}
    return frozenset(one.number for one in table.columns if one.number in numbers)


def _with[T: (str, int, tuple[int, int])](known: tuple[T, ...], new: Iterable[T]) -> tuple[T, ...]:
    return tuple(sorted(set(known).union(new)))
