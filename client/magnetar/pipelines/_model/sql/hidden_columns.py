"""Leaves columns out of `*`, so that only the queries that name them see them. Message columns are hidden in this way.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.plan import common_tables, query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import Node, leaves, nodes


def hiding(query: str, hidden: Mapping[str, Collection[str]]) -> str:
    """Returns a query with these columns left out of each `*`. `hidden` is keyed by lowercase table name."""
    if not any(hidden.values()):
        return query
    tree = syntax_tree(query)
    before = json.dumps(tree)
    for select, defined in list(_selects(tree, frozenset())):
        read = (one for one in leaves(select["from_table"]) if one["type"] == "BASE_TABLE")
        tables = [(one["table_name"].lower(), (one["alias"] or one["table_name"]).lower()) for one in read]
        stars = (one for one in nodes(select["select_list"], subqueries=False) if one.get("class") == "STAR")
        for star in [one for one in stars if one["expr"] is None]:
            wanted = star["relation_name"].lower()
            named = [name for name, alias in tables if wanted in ("", alias) and name not in defined]
            columns = {column for name in named for column in hidden.get(name, ())}
            star["exclude_list"] += sorted(columns - {name.lower() for name in star["exclude_list"]})
    if any(node.get("ref_type") == "NATURAL" for node in nodes(tree)):
        raise InvalidArgument("a NATURAL JOIN would also compare the message columns: join with USING instead")
    return query if json.dumps(tree) == before else query_text(tree)


def _selects(node: Any, defined: frozenset[str]) -> Iterator[tuple[Node, frozenset[str]]]:
    """Yields each SELECT, with the names that refer to common table expressions in it instead of to topics."""
    if isinstance(node, dict):
        for name, query in common_tables(node):
            yield from _selects(query, defined)
            defined |= {name}
        if node.get("type") == "SELECT_NODE":
            yield node, defined
        node = [one for field, one in node.items() if field != "cte_map"]
    for one in node if isinstance(node, list) else ():
        yield from _selects(one, defined)
