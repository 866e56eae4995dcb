"""`SELECT c FROM clicks c` gives each row as one value, which must not show the pipeline's own column INDEX. Pure.

SQL takes such a name for a column first, and for a whole row if there is none.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from copy import deepcopy
from typing import Any

from magnetar.pipelines._model.columns import INDEX

_Node = dict[str, Any]

ROW = f"SELECT (SELECT _row FROM (SELECT _row.* EXCLUDE ({INDEX})) AS _row)"
"""What takes the place of a whole row, for a source named `_row`."""


def hide_index(
    query: _Node, columns: Collection[str], parsed_row: Callable[[], _Node], text_of: Callable[[_Node], str]
) -> None:
    """query: as DuckDB parses it, with INDEX as the last column of each SELECT that reads a stream.

    columns      names of those that it reads, in lower case
    parsed_row   gives the expression of `ROW`, as DuckDB parses it
    text_of      gives the text of an expression, which is the name of its column if it has no other
    """

    def hidden(source: str, alias: str) -> _Node:
        found = deepcopy(parsed_row())
        [star] = found["subquery"]["node"]["from_table"]["subquery"]["node"]["select_list"]
        star["relation_name"] = source
        return {**found, "alias": alias}

    def without_index(node: Any, source: str) -> Any:
        """The expression, where whole rows of this source have no INDEX."""
        if isinstance(node, list):
            return [without_index(one, source) for one in node]
        if not isinstance(node, dict) or node.get("class") in ("SUBQUERY", "LAMBDA"):  # The name may mean another one.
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
