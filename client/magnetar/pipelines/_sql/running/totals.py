"""The operator for running totals, such as `sum(amount) OVER (PARTITION BY account ORDER BY booked_at)`.

It extends `Neighbours`, and also stores each row's totals. A change can affect all later rows of its partition, so the
functions are computed again for that *tail*. They continue from the totals of the last row before the tail. A row that
arrives in order therefore has a tail of one row.
"""

from collections.abc import Mapping, Sequence
from itertools import islice

from magnetar.pipelines._model.columns import INDEX
from magnetar.pipelines._model.sql.syntax import Node, arguments, expression, expression_text
from magnetar.pipelines._sql.running.keyed_state import Member
from magnetar.pipelines._sql.running.neighbours import Neighbours, Reach, is_total, number_of
from magnetar.pipelines._sql.running.operators import KEY, Context, Feed, text_rows
from magnetar.pipelines._sql.running.sorted_lists import SortedList
from magnetar.pipelines._sql.running.stored_form import decoded, encoded


class Totals(Neighbours):
    """Like `Neighbours`. `calls` has the functions in the order of `functions`, and some of them are totals."""

    def __init__(
        self,
        context: Context,
        name: str,
        feed: Feed,
        keys: Sequence[str],
        functions: Mapping[str, str],
        reach: Reach,
        calls: Sequence[Node],
    ) -> None:
        super().__init__(context, name, feed, keys, functions, reach)
        totals = {column: call for column, call in zip(functions, calls, strict=True) if is_total(call)}
        self._totals, self._has_peers = context.state.space(f"{name} totals"), any(map(_has_peers, totals.values()))
        types = {column: self.columns[column] for column in totals}
        texts = {
            **functions,
            **{column: _continued(call, column, str(types[column])) for column, call in totals.items()},
        }
        computed = ", ".join(f"{text} AS {column}" for column, text in texts.items())
        rows = decoded({**feed.columns, **types}, "_partitions")
        rows = f"SELECT *, sum(is_first::BIGINT) OVER (ORDER BY {INDEX}) AS peers FROM {rows}"
        self._compute = (
            f"SELECT {encoded(self.columns)}, {encoded(types)} FROM (SELECT * EXCLUDE ({', '.join(totals)}), "
            f"{computed} FROM ({rows}) given) WHERE in_tail ORDER BY {INDEX}"
        )

    def _affected(self, order: SortedList, removed: Sequence[str], added: Sequence[str]) -> dict[str, bool]:
        first = min([*removed, *added])
        first = min([first, *islice(order.before(first), self._reach.after)])
        sort_key, number, _ = first.split(" ", 2)
        start = sort_key if self._has_peers else f"{sort_key} {number}"  # It is just below the tail's first entry.
        earlier = islice(order.before(start), max(1, self._reach.before))
        return dict.fromkeys(earlier, False) | dict.fromkeys(order.after(start), True)

    def _outputs(self, rows: Sequence[tuple[Member, str, bool]]) -> list[str]:
        texts = [member.value.partition(" ")[2] for member, _, _ in rows]
        keys, in_tail = [member.key for member, _, _ in rows], [is_changed for _, _, is_changed in rows]
        for at in range(1, len(rows)):
            if in_tail[at] and not in_tail[at - 1] and keys[at] == keys[at - 1]:
                totals = self._totals.get(str(number_of(rows[at - 1][1])))
                assert totals is not None
                texts[at - 1] = f"{totals[:-1]},{texts[at - 1][1:]}"
        sort_keys = [entry.partition(" ")[0] for _, entry, _ in rows]
        is_first = [not at or sort_keys[at - 1] != one for at, one in enumerate(sort_keys)]
        table = text_rows(texts, keys, in_tail=in_tail, is_first=is_first)
        outputs, found = self._context.run(self._compute, _partitions=table)
        numbers = (str(number_of(entry)) for _, entry, is_changed in rows if is_changed)
        self._totals.changes |= zip(numbers, found, strict=True)
        return outputs

    def _forget(self, ids: Sequence[str]) -> None:
        self._totals.changes |= dict.fromkeys(ids)


def _has_peers(call: Node) -> bool:
    """Returns whether rows that tie in ORDER BY count towards each other's totals."""
    return bool(call["end"] == "CURRENT_ROW_RANGE" and call["function_name"] != "row_number")


def _continued(call: Node, column: str, type: str) -> str:
    """Returns the SQL of a total, which starts from the value that one row before the tail has in `column`."""
    [value] = arguments(call) or [expression("1")]
    merge = call["function_name"]
    if is_count := merge not in ("sum", "min", "max"):
        merge, value = "sum", expression("CASE WHEN a IS NOT NULL THEN 1 END", a=value)
    counted = expression_text(
        expression("CASE WHEN a THEN b END", a=call["filter_expr"] or expression("true"), b=value)
    )
    total = (
        f"{merge}(CASE WHEN in_tail THEN CAST({counted} AS {type}) ELSE given.{column} END) "
        f"OVER (PARTITION BY {KEY} ORDER BY {'peers' if _has_peers(call) else INDEX})"
    )
    return f"CAST({f'coalesce({total}, 0)' if is_count else total} AS {type})"
