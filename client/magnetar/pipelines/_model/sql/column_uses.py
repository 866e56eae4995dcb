"""Finds out from the text of a query whether it can do without a column of a mirrored table.

Pure: DuckDB only parses the query and does not run it.
"""

from collections.abc import Collection
from typing import Any

from magnetar.pipelines._model.plan import syntax_tree
from magnetar.pipelines._model.sql.syntax import column_path, nodes

_NOT_READ = ("alias", "exclude_list", "qualified_exclude_list", "type", "class", "id", "function_name")
"""The fields of a node in which the name of a column does not mean that the column is read."""


def needs_values(query: str, name: str, current: Collection[str], *, may_copy: bool) -> bool:
    """Returns whether a query relies on the values of a dropped column, which are NULL from now on.

    It does not if it only excludes the column, or combines it with one of the `current` columns in COALESCE.

    Args:
        may_copy: Whether the query may also return the column under its own name, as `SELECT *` does.
    """
    name, others = name.lower(), {one.lower() for one in current}

    def reads(part: Any) -> bool:
        if isinstance(part, list):
            return any(map(reads, part))
        if not isinstance(part, dict):
            return isinstance(part, str) and part.lower() == name
        if part.get("type") == "OPERATOR_COALESCE" and others & {*map(_column, part["children"])}:
            return reads([one for one in part["children"] if _column(one) != name])
        return bool(part.get("columns")) or reads([one for key, one in part.items() if key not in _NOT_READ])

    tree = syntax_tree(query)
    if may_copy:
        tree["select_list"] = [one for one in tree.get("select_list", ()) if _column(one) != name or one["alias"]]
    return reads(tree)


def spells(query: str, name: str) -> bool:
    """Returns whether a query refers to a column in exactly this spelling."""
    return any(one["column_names"][-1] == name for one in nodes(syntax_tree(query)) if column_path(one))


def _column(node: dict[str, Any]) -> str:
    return "".join(column_path(node)[-1:])
