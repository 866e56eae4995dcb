"""Rewrites a query with windows over a table as a running query.

A row of a table can change at any time, so its windows never close. The table gets the window columns, and the query
keeps its results up to date like any other query of tables.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

from collections.abc import Collection, Sequence

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.calendar_windows import CalendarSize
from magnetar.pipelines._model.event_time import DAY_US, WindowSize
from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.running_forms import is_distinct, is_grouped
from magnetar.pipelines._model.sql.syntax import Node, column_path, inlined, integer, is_window, nodes, subquery
from magnetar.pipelines._model.steps import TableInput
from magnetar.pipelines._model.value_types import quoted


def windowed_table(tables: Sequence[TableInput]) -> TableInput:
    """Returns the table that is divided into windows. Raises InvalidArgument."""
    timed = [one for one in tables if one.time is not None]
    if len(timed) != 1:
        example = (timed or tables)[0].topic.removeprefix("public/default/")
        raise InvalidArgument(
            "the query reads no stream, so exactly one of its tables needs a time column by which it is divided into "
            f'windows: declare it before the query, as in pipeline.table("{example}", time="created_at")'
        )
    return timed[0]


def window_columns(size: WindowSize) -> list[str]:
    """Returns the names of the columns that windows add to a table."""
    return ["window_start", "window_end", *(["window_date"] if isinstance(size, CalendarSize) else [])]


def with_table_windows(query: str, table: TableInput, size: WindowSize) -> str:
    """Returns a query in which the table has a row for each window of each of its rows. Raises InvalidArgument."""
    tree = inlined(syntax_tree(query), {})
    uses = [one for one in nodes(tree) if _is_table(one, table)]
    if len(uses) > 1:
        raise InvalidArgument(f"a query with windows can read the table {table.name} only once: use two steps")
    names = {*window_columns(size)}
    for select in reversed([one for one in nodes(tree) if one.get("type") == "SELECT_NODE"]):
        if any(_is_table(one, table) for one in nodes(select["from_table"])):
            names |= {one["alias"].lower() for one in select["select_list"] if one["alias"] and _has([one], names)}
            _check_by_window(select, names)
    [use] = uses
    source = subquery(syntax_tree(_rows(table, size)), use["alias"] or use["table_name"], use["column_name_alias"])
    use.clear()
    use.update(source)
    return query_text(tree)


def _is_table(node: Node, table: TableInput) -> bool:
    return node.get("type") == "BASE_TABLE" and node["table_name"].lower() == table.name.lower()


def _has(expressions: Sequence[Node], names: Collection[str]) -> bool:
    return any(name in names for one in expressions for name in column_path(one)[-1:])


def _check_by_window(select: Node, names: Collection[str]) -> None:
    """Raises InvalidArgument if a SELECT would combine the rows of different windows."""
    items = select["select_list"]
    groups = [
        items[at - 1] if 0 < (at := integer(one) or 0) <= len(items) else one for one in select["group_expressions"]
    ]
    is_all = select["aggregate_handling"] == "FORCE_AGGREGATES"
    calls = [one for one in nodes([items, select["qualify"]], subqueries=False) if is_window(one)]
    if (is_grouped(select) and not _has(items if is_all else groups, names)) or (
        is_distinct(select) and not _has(items, names)
    ):
        raise InvalidArgument("the results for the windows of a table need a key: select window_start, and group by it")
    if len(select["modifiers"]) > is_distinct(select) or not all(_has(one["partitions"], names) for one in calls):
        raise InvalidArgument(
            "the windows of a table are sorted and ranked only with PARTITION BY window_start, as in "
            "QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY total DESC) <= 10"
        )


def _rows(table: TableInput, size: WindowSize) -> str:
    """Returns the query for the rows of a table with their window columns. A row without a time is in no window."""
    time, count = f"t.{quoted(table.time or '')}", size.over_us // size.every_us
    earlier, source = ("w.n", f", range({count}) w(n)") if count > 1 else ("0", "")
    if isinstance(size, CalendarSize):
        units, zone = size.every_us // size.unit_us, size.zone.key.replace("'", "''")
        span = "to_days" if size.unit_us == DAY_US else "to_months"
        origin = "1970-01-05" if size.unit_us == DAY_US and not units % 7 else "1970-01-01"
        period = f"time_bucket({span}({units}), timezone('{zone}', {time}::TIMESTAMPTZ)::DATE, DATE '{origin}')"
        first, last = (f"({period} + {span}((({at} - {earlier}) * {units})::INTEGER))" for at in (0, count))
        start, end = (f"timezone('{zone}', {day})::TIMESTAMP" for day in (first, last))
        columns = f"{start} AS window_start, {end} AS window_end, {first}::DATE AS window_date"
    else:
        every = f"{size.every_us}::BIGINT"
        period = f"time_bucket(to_microseconds({every}), {time}::TIMESTAMP, TIMESTAMP '1970-01-01')"
        start, end = (f"{period} + to_microseconds(({at} - {earlier}) * {every})" for at in (0, count))
        columns = f"{start} AS window_start, {end} AS window_end"
    return f"SELECT t.*, {columns} FROM {quoted(table.name)} t{source} WHERE {time} IS NOT NULL"
