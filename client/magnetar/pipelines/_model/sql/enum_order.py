"""Sorts the enums of a mirrored table as PostgreSQL does, although DuckDB holds them as text.

The original type of such a column is `enum`, its name, and its labels in their order as a JSON array.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress

from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import Node, column_path, expression, integer, named, nodes


def enum_type(source_type: str) -> str | None:
    """Returns DuckDB's type for an original type, or None unless that is an enum whose labels are known."""
    with suppress(ValueError):
        if found := re.fullmatch(r'enum .*? (\[".*\])', source_type, re.DOTALL):
            labels = (str(one).replace("'", "''") for one in json.loads(found[1]))
            return "ENUM('" + "', '".join(labels) + "')"
    return None


def with_enum_order(query: str, enums: Mapping[str, str]) -> str:
    """Returns a query whose ORDER BY terms are cast to these types if they are plain references to these columns.

    Args:
        enums: DuckDB's types by the lowercase names that no other column of the query's topics has.
    """
    if not enums:
        return query
    tree, is_changed = syntax_tree(query), False
    own = {name.lower() for one in nodes(tree) for name in (*one.get("column_name_alias", ()), *one.get("aliases", ()))}
    own |= {one["alias"].lower() for one in nodes(tree) if "class" in one and one["alias"].lower() != _name(one)}
    own |= {entry["key"].lower() for one in nodes(tree) for entry in one.get("replace_list", ())}
    if any(
        one.get("type") in ("SET_OPERATION_NODE", "TABLE_FUNCTION") or one.get("rename_list") for one in nodes(tree)
    ):
        return query
    for select in [one for one in nodes(tree) if one.get("type") == "SELECT_NODE"]:
        items = select["select_list"]
        for term in (term for one in select["modifiers"] for term in one.get("orders", ())):
            at = integer(term["expression"]) or 0
            if 0 < at <= len(items) and _name(items[at - 1]) in enums and all(one["class"] != "STAR" for one in items):
                term["expression"] = named(items[at - 1], "")
    for term in [one for one in nodes(tree) if "null_order" in one]:
        if (name := _name(term["expression"])) in enums and name not in own:
            term["expression"], is_changed = expression(f"a::{enums[name]}", a=term["expression"]), True
    return query_text(tree) if is_changed else query


def _name(node: Node) -> str:
    return "".join(column_path(node)[-1:])
