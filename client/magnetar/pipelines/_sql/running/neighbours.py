"""The operator for functions with OVER that read only nearby rows, such as `lag()` and moving averages.

It stores the same rows as `Partitions`, and also their order in a `SortedList`. For each new or withdrawn row, it
computes the functions again only for the rows that can see that place. An entry of the list is DuckDB's sort key of a
row, the row's number in the order of arrival, and the place where the row is stored.

The list can always be derived from the rows. It is built again, one partition at a time, if it is missing or if its
sort keys came from other types or another version of DuckDB.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from itertools import compress, islice, takewhile
from typing import NamedTuple

import duckdb

from magnetar.pipelines._model.columns import INDEX
from magnetar.pipelines._model.sql.syntax import Node, arguments, expression_text, fingerprint, integer
from magnetar.pipelines._sql.running.keyed_state import Member
from magnetar.pipelines._sql.running.operators import Change, Context, Event, Feed, text_rows
from magnetar.pipelines._sql.running.partitions import Partitions, arrival
from magnetar.pipelines._sql.running.sorted_lists import SortedList
from magnetar.pipelines._sql.running.stored_form import decoded

_FRAMED = ("WINDOW_AGGREGATE", "WINDOW_FIRST_VALUE", "WINDOW_LAST_VALUE", "WINDOW_NTH_VALUE")
_DIRECTIONS = {"EXPR_PRECEDING_ROWS": -1, "EXPR_FOLLOWING_ROWS": 1}


class Reach(NamedTuple):
    """How many rows before and after its own a row's functions read, and the terms of their ORDER BY."""

    before: int
    after: int
    orders: Sequence[Node]


def reach_of(calls: Sequence[Node]) -> Reach | None:
    """Returns None unless all functions have the same order, and are totals or read only a fixed number of rows."""
    offsets = [offset for call in calls for offset in ([0] if is_total(call) else _offsets(call))]
    known = [one for one in offsets if one is not None]
    if len(known) < len(offsets) or len({fingerprint(one["orders"]) for one in calls}) > 1:
        return None
    return Reach(-min(0, *known), max(0, *known), calls[0]["orders"])


def is_total(call: Node) -> bool:
    """Returns whether a function's value follows from its value for the row before. See `totals.py`."""
    if call["distinct"] or call["arg_orders"] or not call["orders"]:
        return False
    if call["function_name"] == "row_number":  # In descending order, its ties are not in the order of arrival.
        return bool(call["orders"][0]["type"] != "DESCENDING")
    is_prefix = call["start"] == "UNBOUNDED_PRECEDING" and call["end"] in ("CURRENT_ROW_ROWS", "CURRENT_ROW_RANGE")
    is_plain = call["exclude_clause"] == "NO_OTHER" and len(call["arguments"]) < 2
    return is_prefix and is_plain and call["function_name"] in ("sum", "count", "count_star", "min", "max")


def _offsets(call: Node) -> list[int | None]:
    """Returns the distances of the farthest rows that a function reads, with None for an unlimited distance."""
    if call["type"] in ("WINDOW_LAG", "WINDOW_LEAD") and not (call["ignore_nulls"] or call["arg_orders"]):
        is_named = any(one["name"] for one in call["arguments"])
        count = None if is_named else integer(arguments(call)[1]) if len(call["arguments"]) > 1 else 1
        return [count and count * (-1 if call["type"] == "WINDOW_LAG" else 1)]
    if call["type"] not in _FRAMED or call["exclude_clause"] not in ("NO_OTHER", "CURRENT_ROW"):
        return [None]
    return [_bound(call[end], call[f"{end}_expr"]) for end in ("start", "end")]


def _bound(kind: str, distance: Node) -> int | None:
    if kind not in _DIRECTIONS:
        return 0 if kind == "CURRENT_ROW_ROWS" else None
    return (count := integer(distance)) and count * _DIRECTIONS[kind]


class Neighbours(Partitions):
    """Outputs the rows of its input with the values of the functions. The id of a row is its number of arrival.

    Args:
        functions: As for `Partitions`, but ordered only by INDEX. Rows that tie in `reach.orders` are in the order of
            their arrival.
    """

    def __init__(
        self, context: Context, name: str, feed: Feed, keys: Sequence[str], functions: Mapping[str, str], reach: Reach
    ) -> None:
        super().__init__(context, name, feed, keys, functions, None)
        self._reach, self._lists = reach, context.state.space(f"{name} order")
        rows, terms = decoded(feed.columns, "_partitions"), [expression_text(one["expression"]) for one in reach.orders]
        types = context.connection.sql(f"SELECT {', '.join(terms) or 0} FROM {rows}").types
        # A sort key compares the months, days and microseconds of an interval separately, unlike ORDER BY.
        terms = [f"normalized_interval({one})" if types[at].id == "interval" else one for at, one in enumerate(terms)]
        listed = ", ".join(f"{term}, '{_modifiers(one)}'" for term, one in zip(terms, reach.orders, strict=True))
        sort_key = f"hex(create_sort_key({listed}))" if listed else "''"
        self._sort = f"SELECT {sort_key} FROM {rows} ORDER BY {INDEX}"
        self._order = blake2b(f"{duckdb.__version__} {types}".encode(), digest_size=6).hexdigest()

    def process(self, event: Event) -> Change | None:
        replaced = self._expire(event)
        gone, new = self._input(event)
        if not gone and not new:
            return Change(text_rows([]), [], replaced) if replaced else None
        stored = [(one, self._store(one)) for one in new]
        entries = self._entries([*((one, one.id) for one in gone), *stored])
        removed, added = defaultdict[str, list[str]](list), defaultdict[str, list[str]](list)
        for at, (member, entry) in enumerate(zip([*gone, *new], entries, strict=True)):
            (removed if at < len(gone) else added)[member.key].append(entry)
        replaced += (withdrawn := [str(arrival(one)) for one in gone])
        self._forget(withdrawn)
        rows: list[tuple[Member, str, bool]] = []
        for key in dict.fromkeys([*removed, *added]):
            if (found := self._update(key, removed[key], added[key])) is None:
                replaced.append(key)  # `Partitions` may have output these rows, with the key as their id.
                found = self._rebuild(key)
            rows += [(self._member(key, entry), entry, found[entry]) for entry in sorted(found)]
        numbers = [number_of(entry) for _, entry, is_changed in rows if is_changed]
        shown = sorted(zip(numbers, self._outputs(rows), strict=True))
        ids = [str(number) for number, _ in shown]
        return Change(text_rows([text for _, text in shown]), ids, [*replaced, *ids])

    def _outputs(self, rows: Sequence[tuple[Member, str, bool]]) -> list[str]:
        """Returns the outputs that may have changed, given sorted rows with their entries and that flag."""
        table = text_rows([one.value.partition(" ")[2] for one, _, _ in rows], [one.key for one, _, _ in rows])
        return list(compress(self._context.run(self._compute, _partitions=table)[1], (row[2] for row in rows)))

    def _forget(self, ids: Sequence[str]) -> None:
        """Removes what a subclass has stored for these rows."""

    def _expire(self, event: Event) -> list[str]:
        """Forgets the keys that have expired, and returns the ids of their rows."""
        ids = []
        for key in self.expiry.take_due(event.expires_us):
            ids += [key, *(str(arrival(one)) for one in self._rows.replace(key, []))]
            order = SortedList(self._context.state, self._lists, key)
            order.reset(self._order)
            order.save()
        self._forget(ids)
        return ids

    def _store(self, member: Member) -> str:
        """Stores a row, and returns its place. A row of a stream has no id, but keeps its position in its list."""
        self._rows.add(member)
        return member.id or str(self._rows.size(member.key) - 1)

    def _member(self, key: str, entry: str) -> Member:
        place = entry.split(" ", 2)[2]
        return self._rows.with_id(place) if self._feed.is_changing else self._rows.member(key, int(place))

    def _entries(self, rows: Sequence[tuple[Member, str]]) -> list[str]:
        """Returns the entry for each row and place."""
        table = text_rows([one.value.partition(" ")[2] for one, _ in rows], [""] * len(rows))
        [keys] = self._context.run(self._sort, _partitions=table)
        return [f"{key} {arrival(one):012x} {place}" for key, (one, place) in zip(keys, rows, strict=True)]

    def _update(self, key: str, removed: Sequence[str], added: Sequence[str]) -> dict[str, bool] | None:
        """Changes the order of a partition. Returns `_affected`, or None if the stored order cannot be used."""
        order = SortedList(self._context.state, self._lists, key)
        if self._rows.size(key) == len(added) and not removed:
            order.reset(self._order)
        if order.order != self._order or not all(map(order.remove, removed)):
            return None
        for entry in added:
            order.add(entry)
        order.save()
        return self._affected(order, removed, added)

    def _affected(self, order: SortedList, removed: Sequence[str], added: Sequence[str]) -> dict[str, bool]:
        """Returns the entries of the rows that DuckDB must see, each with whether its values may have changed."""
        found, places = dict.fromkeys(added, True), {*added}
        before, after, _ = self._reach
        for entry in [*removed, *added]:
            for others, seeing in ((order.before(entry), after), (order.after(entry), before)):
                # The rows beyond the next new row are among the neighbours of that row.
                nearby = takewhile(lambda one: one not in places, islice(others, before + after))
                for distance, other in enumerate(nearby):
                    found[other] = found.get(other, False) or distance < seeing
        return found

    def _rebuild(self, key: str) -> dict[str, bool]:
        """Like `_update`, but sorts all stored rows of a partition."""
        order = SortedList(self._context.state, self._lists, key)
        order.reset(self._order)
        entries = sorted(self._entries([(one, one.id or str(at)) for at, one in enumerate(self._rows.members(key))]))
        for entry in entries:
            order.add(entry)
        order.save()
        return dict.fromkeys(entries, True)


def number_of(entry: str) -> int:
    return int(entry.split(" ", 2)[1], 16)


def _modifiers(term: Node) -> str:
    direction = "DESC" if term["type"] == "DESCENDING" else "ASC"
    return f"{direction} NULLS {'FIRST' if 'FIRST' in term['null_order'] else 'LAST'}"
