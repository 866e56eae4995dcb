"""Hides the internal column INDEX from queries such as `SELECT c FROM clicks c`, which return a row as one value.

INDEX is the column that links each result to its input row (see `plan.py`). SQL resolves a name such as `c` as a column
first, and as a whole row only if there is no such column.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Iterator
from copy import deepcopy
from typing import Any

from magnetar.pipelines._model.columns import INDEX

_Node = dict[str, Any]

ROW = f"SELECT (SELECT _row FROM (SELECT _row.* EXCLUDE ({INDEX})) AS _row)"
"""The expression that replaces a whole-row reference, for a source named `_row`."""


def hide_index(
    query: _Node, columns: Collection[str], parsed_row: Callable[[], _Node], text_of: Callable[[_Node], str]
) -> None:
    """Rewrites the whole-row references of a query in place, so that they exclude INDEX.

    Args:
        query: The parsed query, with INDEX as the last column of each SELECT that reads a stream.
        columns: The lowercase names of the columns that the query reads.
        parsed_row: Returns the parsed expression of `ROW`.
        text_of: Returns the text of an expression, which is its column name unless it has an alias.
    """

    def hidden(source: str, alias: str) -> _Node:
        found = deepcopy(parsed_row())
        [star] = found["subquery"]["node"]["from_table"]["subquery"]["node"]["select_list"]
        star["relation_name"] = source
        return {**found, "alias": alias}

    def without_index(node: Any, source: str) -> Any:
        """Returns the expression with INDEX removed from the whole-row references to this source."""
        if isinstance(node, list):
            return [without_index(one, source) for one in node]
        # Inside these nodes, the name may refer to something else.
        if not isinstance(node, dict) or node.get("class") in ("SUBQUERY", "LAMBDA"):
            return node
        if "class" in node and _is_row(node, source):
            return hidden(source, node["alias"])
        return {key: without_index(value, source) for key, value in node.items()}

    def selected(node: _Node, source: str) -> _Node:
        if _is_row(node, source):
            return hidden(source, node["alias"] or source)
        found: _Node = without_index(node, source)
        return found if node["alias"] or found == node else {**found, "alias": text_of(node)}

    named = {*columns, *_named(query)}
    for select in list(_selects(query)):
        source = select["select_list"][-1]["column_names"][0]
        if source.lower() not in named:
            select["select_list"] = [selected(one, source) for one in select["select_list"]]
            select["where_clause"] = without_index(select["where_clause"], source)


def _selects(node: Any) -> Iterator[_Node]:
    if isinstance(node, dict) and node.get("type") == "SELECT_NODE":
        last = node["select_list"][-1]
        if last["class"] == "COLUMN_REF" and last["alias"] == INDEX:
            yield node
    for one in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _selects(one)


def _named(node: Any) -> Iterator[str]:
    """Names that a query gives to columns, in lower case."""
    if isinstance(node, dict):
        alias = str(node.get("alias") or "").lower()
        if alias and "class" in node and not _is_row(node, alias):
            yield alias
        yield from (name.lower() for name in node.get("column_name_alias") or ())
    for one in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _named(one)


def _is_row(node: _Node, source: str) -> bool:
    return node["class"] == "COLUMN_REF" and [name.lower() for name in node["column_names"]] == [source.lower()]
