"""The operator for functions with OVER, such as `row_number() OVER (PARTITION BY lot ORDER BY price DESC)`.

The operator stores the rows of each partition. When one of them changes, DuckDB computes the functions again for that
partition. `neighbours.py` avoids that for functions such as `lag()`. If the query keeps only the top rows, it also
needs fewer rows:

- In an append-only input, a row that has left the top can never return, so it is not stored.
- In a changing input, any row may move up when others are withdrawn. All rows are stored, but only a *shortlist* of the
  best rows is read. The shortlist also has a *bound*, which is a copy of a row that ranks at least as high as every row
  outside the shortlist. All rows are read again only when so many rows have been withdrawn that the bound is among the
  top rows.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from magnetar.pipelines._model.columns import INDEX
from magnetar.pipelines._sql.running.keyed_state import Lists, Member
from magnetar.pipelines._sql.running.operators import Change, Context, Event, Feed, KeyedOperator, text_rows
from magnetar.pipelines._sql.running.stored_form import decoded, encoded, key_of

SPARE_RANKS = 32
"""A shortlist has twice as many ranks as the query keeps, and this many more."""


class _Ranked(NamedTuple):
    """A row with its rank. `text` is its output, or None if it is not among the top rows."""

    member: Member
    rank: int
    text: str | None


class Partitions(KeyedOperator):
    """Outputs the rows of its input with the values of the functions. The id of a row is the key of its partition.

    Args:
        keys: The SQL of the expressions after PARTITION BY.
        functions: The SQL of each function, by the name of its column. It partitions by KEY, and may order by INDEX,
            which is the order of arrival.
        top: If set, the only function is a rank, and rows with a higher rank than this are left out.
    """

    def __init__(
        self,
        context: Context,
        name: str,
        feed: Feed,
        keys: Sequence[str],
        functions: Mapping[str, str],
        top: int | None,
    ) -> None:
        context.connection.register("_partitions", text_rows([], []))
        computed = ", ".join(f"{text} AS {column}" for column, text in functions.items())
        rows = f"SELECT *, {computed} FROM {decoded(feed.columns, '_partitions')}"
        types = context.columns(rows)
        columns = {column: types[column] for column in (*feed.columns, *functions)}
        super().__init__(context, name, columns, is_changing=True, expires=not feed.is_changing)
        rank = "0" if top is None else next(iter(functions))
        self._compute = (
            f"SELECT {rank}, CASE WHEN {rank} <= {top or 0} THEN {encoded(columns)} END FROM ({rows}) ORDER BY {INDEX}"
        )
        key_types = (context.connection.sql(f"SELECT {key} FROM ({feed.query})").types[0] for key in keys)
        self._read = feed.statement([key_of(zip(keys, key_types, strict=True))], feed.columns)
        self._feed, self._top = feed, top
        self._rows = Lists(context.state, name, removes=feed.is_changing)
        """The value of each member is its number in the order of arrival, a space, and the text of the row."""
        self._shortlists = Lists(context.state, f"{name} shortlist", removes=False)
        """The bound is the only member of a shortlist whose id is empty."""

    def expiring_keys(self) -> Iterator[str]:
        return self._rows.kept_keys()

    def process(self, event: Event) -> Change | None:
        expired = self.expiry.take_due(event.expires_us)
        for key in expired:
            self._rows.replace(key, [])
        gone, new = self._input(event)
        keys = list(dict.fromkeys(member.key for member in chain(gone, new)))
        if not keys:
            return Change(text_rows([]), [], expired) if expired else None
        if self._top is not None and not self._feed.is_changing:
            ranked = self._best(keys, new)
        else:
            for member in new:
                self._rows.add(member)
            ranked = self._of_all(keys) if self._top is None else self._of_shortlists(keys, gone, new, self._top)
        shown = [(key, row.text) for key, rows in ranked.items() for row in rows if row.text is not None]
        return Change(text_rows([text for _, text in shown]), [key for key, _ in shown], list(ranked))

    def _input(self, event: Event) -> tuple[list[Member], list[Member]]:
        """Returns the withdrawn rows, which it removes from the state, and the new rows, which the caller stores."""
        read, ids, replaced = self._feed.read(self._read, event)
        gone = self._rows.remove_rows(replaced)
        rows = [Member(key, id, text) for (key, text), id in zip(read, ids or [""] * len(read), strict=True)]
        if (
            gone and self._top is None
        ):  # An update of other columns changes nothing, but it does reorder a ranking's ties.
            former = {one._replace(value=one.value.partition(" ")[2]): one for one in gone}
            for same in (one for one in rows if one in former):
                self._rows.add(former[same])
            rows = [one for one in rows if former.pop(one, None) is None]
            gone = list(former.values())
        numbers = self._context.state.numbers(len(rows)) if rows else range(0)
        new = [one._replace(value=f"{number} {one.value}") for one, number in zip(rows, numbers, strict=True)]
        self.expiry.touch(dict.fromkeys(one.key for one in new), event.time_us)
        return gone, new

    def _ranked(self, keys: Iterable[str], members: Iterable[Member]) -> dict[str, list[_Ranked]]:
        """Computes the functions for these members, and returns the rows of each key in the order of arrival."""
        members = sorted(members, key=arrival)
        table = text_rows([one.value.partition(" ")[2] for one in members], [one.key for one in members])
        found: dict[str, list[_Ranked]] = {key: [] for key in keys}
        for member, rank, text in zip(members, *self._context.run(self._compute, _partitions=table), strict=True):
            found[member.key].append(_Ranked(member, rank, text))
        return found

    def _of_all(self, keys: Sequence[str], new: Sequence[Member] = ()) -> dict[str, list[_Ranked]]:
        return self._ranked(keys, chain(new, *map(self._rows.members, keys)))

    def _best(self, keys: Sequence[str], new: Sequence[Member]) -> dict[str, list[_Ranked]]:
        """Stores the top rows of an append-only input. Returns the rows of the keys whose top has changed."""
        found = {}
        for key, rows in self._of_all(keys, new).items():
            best = [row.member for row in rows if row.text is not None]
            if self._rows.replace(key, best) != best:
                found[key] = rows
        return found

    def _of_shortlists(
        self, keys: Sequence[str], gone: Sequence[Member], new: Sequence[Member], top: int
    ) -> dict[str, list[_Ranked]]:
        """Updates the shortlists of these keys, and returns rows that include the top rows."""
        withdrawn = {member.id for member in gone}
        listed = [one for key in keys for one in self._shortlists.members(key) if one.id not in withdrawn]
        found = self._ranked(keys, chain(listed, new))
        if exhausted := [key for key, rows in found.items() if any(not r.member.id and r.rank <= top for r in rows)]:
            found |= self._of_all(exhausted)
        for key, rows in found.items():
            kept: list[Member] = []
            others: list[_Ranked] = []
            for row in rows:
                if row.member.id and row.rank <= 2 * top + SPARE_RANKS:
                    kept.append(row.member)
                else:
                    others.append(row)
            if others and self._rows.size(key) > len(kept):
                kept.append(min(others, key=lambda row: row.rank).member._replace(id=""))
            self._shortlists.replace(key, kept)
        return found


def arrival(member: Member) -> int:
    """Returns the number of a stored row in the order of arrival."""
    return int(member.value.partition(" ")[0])
