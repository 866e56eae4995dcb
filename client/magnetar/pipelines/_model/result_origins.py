"""Finds out from the text of a query which of its result columns may be unchanged fields of the input.

Pure: DuckDB only parses the query and does not run it.
"""

from collections.abc import Iterator, Sequence
from typing import Any, TypeAlias

from magnetar.pipelines._model.plan import syntax_tree
from magnetar.pipelines._model.sql.syntax import nodes

FieldPath: TypeAlias = tuple[str, ...]
"""The lowercase parts of a reference such as `orders.buyer.age`. It is empty for a computed value."""


def named_columns(query: str) -> dict[str, FieldPath]:
    """Returns the origin of each column named in a select list, by lowercase name. Other columns come from a `*`."""
    found: dict[str, FieldPath] = {}
    for name, expression in _selected(syntax_tree(query)):
        path = tuple(part.lower() for part in expression.get("column_names", ()))
        if name := name.lower() or "".join(path[-1:]):
            found[name] = found.get(path[-1], path) if path else ()
    return found


def renamed_columns(query: str, names: Sequence[str]) -> dict[str, str]:
    """Returns those of the result columns that are a field under another name, by the field's lowercase name."""
    origins = named_columns(query) if names else {}
    paths = {name: origins.get(name.lower(), ()) for name in names}
    return {path[-1]: name for name, path in paths.items() if path and path[-1] != name.lower()}


def _selected(node: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the alias and the expression of each item of a select list, innermost queries first."""
    for one in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _selected(one)
    if isinstance(node, dict):
        yield from ((one.get("alias") or "", one) for one in node.get("select_list", ()))
        yield from ((one["key"], one["value"]) for one in node.get("replace_list", ()))


def reads_whole_rows(query: str) -> bool:
    """Returns whether a query may read columns without naming them: with `*`, or with a table's name as a value."""
    return reads_rows_as_values(query) or any(one.get("class") == "STAR" for one in nodes(syntax_tree(query)))


def reads_by_position(query: str) -> bool:
    """Returns whether a query may refer to columns as `#2`, or renames them by position, as in `orders AS o(a, b)`."""
    found = nodes(syntax_tree(query))
    return any(one.get("class") == "POSITIONAL_REFERENCE" or one.get("column_name_alias") for one in found)


def reads_rows_as_values(query: str) -> bool:
    """Returns whether a query may use a table's name as a value."""
    found = list(nodes(syntax_tree(query)))
    tables = {(one["alias"] or one["table_name"]).lower() for one in found if one.get("type") == "BASE_TABLE"}
    names = {one["column_names"][-1].lower() for one in found if one.get("class") == "COLUMN_REF"}
    return bool(tables & names)
