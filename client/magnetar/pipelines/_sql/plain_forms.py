"""Writes out the comparisons of USING and the averages of PIVOT, so that `decimals.py` can make them exact."""

import re
from contextlib import suppress
from functools import partial

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, OWN
from magnetar.pipelines._model.plan import query_text
from magnetar.pipelines._model.sql import syntax
from magnetar.pipelines._model.sql.names import resolved
from magnetar.pipelines._model.sql.syntax import Node, column, contains, expression, named, nodes, select


def written_out(connection: duckdb.DuckDBPyConnection, query: Node) -> str | None:
    """Returns the rewritten query, or None if these forms round nothing in it. Raises InvalidArgument."""

    def names_of(one: Node) -> list[str]:
        return [name for name in connection.sql(query_text(one)).columns if name != INDEX]

    if not any(_joins_by_name(one) or one.get("aggregates") for one in nodes(query)):
        return None
    tree, is_changed = syntax.inlined(query, {}), False
    try:
        names = names_of(query)
    except duckdb.Error:  # The caller reports what is wrong with the query.
        return None
    with suppress(duckdb.Error, InvalidArgument):
        for one in reversed([*nodes(tree)]):
            if one.get("aggregates") and (found := _with_lists(connection, one)):
                one.clear()
            elif contains(one.get("from_table"), lambda join: _rounds(connection, join)):
                found = resolved({**one, "modifiers": []}, names_of, is_plain=False) | {"modifiers": one["modifiers"]}
            else:
                continue
            one |= found
            is_changed = True
        if not is_changed or (names_of(tree) == names and not any(_rounds(connection, one) for one in nodes(tree))):
            return query_text(tree) if is_changed else None
    raise InvalidArgument("this join would round text to compare it with a number: write its condition with ON")


def _types(connection: duckdb.DuckDBPyConnection, source: Node) -> dict[str, str]:
    """Returns the columns of a FROM clause, or none if it depends on an enclosing query."""
    with suppress(duckdb.Error):
        found = connection.sql(query_text(select([expression("*")], source)))
        return dict(zip(found.columns, map(str, found.types), strict=True))
    return {}


def _joins_by_name(node: Node) -> bool:
    return bool(node.get("using_columns")) or node.get("ref_type") == "NATURAL"


def _rounds(connection: duckdb.DuckDBPyConnection, join: Node) -> bool:
    if not _joins_by_name(join):
        return False
    a, b = ({name.lower(): type for name, type in _types(connection, join[x]).items()} for x in ("left", "right"))
    pairs = (sorted((a[one], b[one])) for one in a.keys() & b.keys() & {*map(str.lower, join["using_columns"] or a)})
    return any(text == "VARCHAR" and re.fullmatch(r"\w*INT(EGER)?|DECIMAL\S*\)", number) for number, text in pairs)


def _with_lists(connection: duckdb.DuckDBPyConnection, pivot: Node) -> Node | None:
    """A cell may have only one aggregate, but an exact average has two. The cells therefore collect their values."""

    def is_average(node: Node) -> bool:
        return node.get("function_name") in ("avg", "mean")

    def of_list(name: str, node: Node) -> Node | None:
        return expression("list_avg(a)", a=column(name)) if is_average(node) else None

    cells, aggregates = dict[str, Node](), [*pivot["aggregates"]]
    for at, one in enumerate(aggregates):
        for call in filter(is_average, nodes(one)):
            cells[f"{OWN}{at}"], aggregates[at] = one, named(syntax.called(call, "list"), f"{OWN}{at}")
    lists = {**pivot, "alias": "", "column_name_alias": [], "aggregates": aggregates}
    types, items = _types(connection, lists) if cells else {}, []
    if not any(name.endswith((*cells,)) and "DECIMAL" in type for name, type in types.items()):
        return None
    for own, name in zip(types, _types(connection, pivot), strict=True):
        cell = next((one for mark, one in cells.items() if own.endswith(mark)), column(own))
        items.append(named(syntax.rewritten(cell, partial(of_list, own)), name))
    return syntax.subquery(select(items, lists), pivot["alias"] or f"{OWN}pivot")
