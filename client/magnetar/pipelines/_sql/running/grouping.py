"""The operator for GROUP BY.

Every supported aggregate is computed from *partials*, which are sums, minimums and maximums. A group stores one row
with its key and its partials. DuckDB merges that row with the new rows of the group, in the order of their arrival.

If input rows can be replaced or deleted later, the operator also stores them, so that it can *withdraw* a row, that is,
remove its contribution to its group:

- A sum subtracts the withdrawn value. Subtracting floats would leave rounding errors behind, so that 1e20 + 1 - 1e20
  would be 0. Sums of floats are therefore kept as exact fractions.
- If the row with a group's minimum or maximum is withdrawn, the new value is searched among all rows of the group.

For an aggregate with DISTINCT, a row counts only if it is the first row, or the last remaining row, with its value.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, Literal, NamedTuple

from magnetar.pipelines._model.sql.running_forms import unsupported
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.running.keyed_state import Lists, Member
from magnetar.pipelines._sql.running.operators import KEY, Change, Context, Event, Feed, KeyedOperator, text_rows
from magnetar.pipelines._sql.running.stored_form import decoded, encoded, key_of

ROWS = "rows"
"""The partial that counts the rows of a group."""

_WHOLE = "[]"
"""The key of the only group of a query without GROUP BY. That group has a result even without rows."""

_NOT_FINITE = {"nan": 1, "-nan": 1, "inf": 2, "-inf": 3}
"""An exact sum is a list: the sum of the finite values, followed by the count of each of these non-finite values."""


class Partial(NamedTuple):
    """A column of the input, and how its values are merged.

    Attributes:
        distinct: For an aggregate with DISTINCT, the position of its argument among the distinct columns.
    """

    name: str
    merge: Literal["sum", "min", "max"]
    distinct: int | None = None


class _Row(NamedTuple):
    """An input row. `sign` is -1 if the row is withdrawn, and `counts` has a flag for each distinct column."""

    key: str
    text: str
    sign: int
    counts: Sequence[bool]


class Grouping(KeyedOperator):
    """Outputs one row for each group, with the key columns and the partials. The id of the row is its key.

    Args:
        keys: The columns of the feed by which rows are grouped.
        distinct: The columns of the feed that are the arguments of aggregates with DISTINCT.
    """

    def __init__(
        self,
        context: Context,
        name: str,
        feed: Feed,
        keys: Sequence[str],
        partials: Sequence[Partial],
        distinct: Sequence[str],
    ) -> None:
        for type in (feed.columns[one.name] for one in partials if one.merge == "sum"):
            if type.id.startswith(("time", "date", "interval")):
                raise unsupported(f"the sum or average of {type} values", "convert them to seconds with epoch()")
        merged = ", ".join(f"{one.merge}({one.name}) AS {one.name}" for one in partials)
        columns = {key: feed.columns[key] for key in keys} | {**context.columns(f"SELECT {merged} FROM ({feed.query})")}
        super().__init__(context, name, columns, is_changing=True, expires=not feed.is_changing)
        self._feed, self._keys, self._partials, self._width = feed, keys, partials, len(distinct)
        texts = [key_of((quoted(one), feed.columns[one]) for one in some) for some in (keys, *zip(distinct))]
        self._read, self._merge = feed.statement(texts, columns), self._merge_statement()
        self._groups, self._values = context.state.space(f"{name} groups"), context.state.space(f"{name} values")
        self._members = Lists(context.state, name, removes=feed.is_changing)
        """For each group, the rows of a changing input, or the distinct values of an append-only input."""
        floats = [one for one in partials if one.merge == "sum" and columns[one.name].id == "double"]
        self._exact = floats if feed.is_changing else []

    def _merge_statement(self) -> str:
        """Returns the statement that merges the groups.

        It gives each group's key, row and size, and whether the group's minimum or maximum was withdrawn.
        """
        merged, withdrawn = [f"first({quoted(key)}) AS {quoted(key)}" for key in self._keys], ["false"]
        for name, merge, distinct in self._partials:
            if merge == "sum":
                counted = "" if distinct is None else f" FILTER (counts{distinct})"
                merged.append(f"sum(CASE WHEN removed THEN -{name} ELSE {name} END){counted} AS {name}")
                continue
            merged.append(f"{merge}({name}) AS {name}")
            gone, new = (f"{merge}({name}) FILTER ({flag})" for flag in ("removed", "added"))
            withdrawn.append(f"({gone} = {merge}({name}) AND {new} IS DISTINCT FROM {gone})")
        is_stale = " OR ".join(withdrawn if self._feed.is_changing else ["false"])
        return (
            f"SELECT {KEY}, {encoded(self.columns)}, coalesce({ROWS}, 0)::BIGINT, stale FROM (SELECT {KEY}, "
            f"{is_stale} AS stale, {', '.join(merged)} FROM {decoded(self.columns, '_merged')} GROUP BY {KEY})"
        )

    def expiring_keys(self) -> Iterator[str]:
        return self._groups.kept_keys()

    def process(self, event: Event) -> Change | None:
        expired = self.expiry.take_due(event.expires_us)
        for key in expired:
            self._groups.changes[key] = None
            for member in self._members.replace(key, []):
                self._values.changes[member.id] = None
        rows = self._input(event)
        stored = {key: self._groups.get(key) for key in dict.fromkeys(row.key for row in rows)}
        self.expiry.touch(stored, event.time_us)
        if not self._keys and self._groups.get(_WHOLE) is None:
            stored[_WHOLE] = "{}"
        if not stored:
            return Change(text_rows([]), [], expired) if expired else None
        found = self._merged({key: text for key, text in stored.items() if text is not None}, rows)
        self._groups.changes |= {key: found.get(key) for key in stored}
        return Change(text_rows(list(found.values())), list(found), list(dict.fromkeys([*stored, *expired])))

    def _input(self, event: Event) -> list[_Row]:
        """Returns the withdrawn rows and then the new rows."""
        read, ids, replaced = self._feed.read(self._read, event)
        if not self._feed.is_changing and not self._width:
            return [_Row(key, text, 1, ()) for key, text in read]
        gone = self._members.remove_rows(replaced)
        rows = [self._counted(member.key, member.value.split("\n"), -1) for member in gone]
        for at, (key, *texts) in enumerate(read):
            rows.append(self._counted(key, texts, 1))
            if self._feed.is_changing:
                self._members.add(Member(key, ids[at], "\n".join(texts)))
        return rows

    def _counted(self, key: str, texts: Sequence[str], sign: int) -> _Row:
        """Counts a row's distinct values. `texts` has these values, followed by the text of the row."""
        counts = []
        for at, value in enumerate(texts[:-1]):
            id = f"{at}{key}{value}"
            before = int(self._values.get(id) or 0)
            counts.append(not before or not before + sign)
            if self._feed.is_changing:
                self._values.changes[id] = str(before + sign) if before + sign else None
            elif not before:
                self._values.changes[id] = "1"
                self._members.add(Member(key, id, ""))
        return _Row(key, texts[-1], sign, counts)

    def _merged(self, stored: Mapping[str, str], rows: Sequence[_Row]) -> dict[str, str]:
        """Returns the new row of each group that still has rows."""
        every = [True] * self._width
        found: dict[str, str] = {}
        stale: list[str] = []
        for key, text, size, is_stale in self._run([*(_Row(*one, 0, every) for one in stored.items()), *rows]):
            if size or not self._keys:
                found[key] = text
                stale += [key] if is_stale else []
        patches = self._exact_sums(stored, rows) if self._exact else {}
        for key, extremes in self._extremes(stale).items():
            patches[key] = patches.get(key, {}) | extremes
        for key in patches.keys() & found.keys():
            found[key] = json.dumps(json.loads(found[key]) | patches[key], separators=(",", ":"))
        return found

    def _run(self, rows: Sequence[_Row]) -> Iterator[tuple[str, str, int, bool]]:
        keys, texts, signs, counts = zip(*rows, strict=True)
        flags = {f"counts{at}": [one[at] for one in counts] for at in range(self._width)}
        flags |= {"removed": [sign < 0 for sign in signs], "added": [sign > 0 for sign in signs]}
        return zip(*self._context.run(self._merge, _merged=text_rows(texts, keys, **flags)), strict=True)

    def _extremes(self, keys: Sequence[str]) -> dict[str, dict[str, Any]]:
        """Finds the minimums and maximums of these groups among their stored rows."""
        if not keys:
            return {}
        names, none = [one.name for one in self._partials if one.merge != "sum"], [False] * self._width
        rows = [_Row(key, "{}", 0, none) for key in keys]
        rows += [
            _Row(key, one.value.rpartition("\n")[2], 0, none) for key in keys for one in self._members.members(key)
        ]
        found = {key: json.loads(text) for key, text, _, _ in self._run(rows)}
        return {key: {name: row[name] for name in names} for key, row in found.items()}

    def _exact_sums(self, stored: Mapping[str, str], rows: Sequence[_Row]) -> dict[str, dict[str, Any]]:
        """Returns each group's sums of floats, both rounded and in the exact form that its row keeps."""
        sums: dict[str, dict[str, list[Any]]] = {}
        for key in dict.fromkeys(row.key for row in rows):
            former = json.loads(stored.get(key, "{}"))
            # A sum has no exact form yet if it was a sum of integers until now.
            exact = {name: former.get(f"exact {name}") or [former.get(name) or 0, 0, 0, 0] for name, *_ in self._exact}
            sums[key] = {name: [Fraction(finite), *others] for name, (finite, *others) in exact.items()}
        for row in rows:
            values = json.loads(row.text)
            for name, _, distinct in self._exact:
                if (value := values.get(name)) is not None and (distinct is None or row.counts[distinct]):
                    at = _NOT_FINITE.get(value, 0)
                    sums[row.key][name][at] += row.sign * (1 if at else Fraction(float(value)))
        return {
            key: {name: _rounded(*one) for name, one in some.items()}
            | {f"exact {name}": [str(one[0]), *one[1:]] for name, one in some.items()}
            for key, some in sums.items()
        }


def _rounded(finite: Fraction, nans: int, positive: int, negative: int) -> str:
    """Returns the text of the float that is nearest to an exact sum."""
    if nans or (positive and negative):
        return "nan"
    return "inf" if positive else "-inf" if negative else repr(float(finite))
