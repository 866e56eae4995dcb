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
        aliases = ((one["table_name"].lower(), (one["alias"] or one["table_name"]).lower()) for one in read)
        tables = [one for one in aliases if one[0] not in defined]
        for star in _stars(select["select_list"]):
            wanted = star["relation_name"].lower()
            named = [name for name, alias in tables if wanted in ("", alias)]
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


def _stars(node: Any) -> Iterator[Node]:
    """Yields each `*` of a select list, but not those of its subqueries."""
    if isinstance(node, dict) and node.get("class") == "STAR":
        if node["expr"] is None:
            yield node
        else:
            yield from _stars(node["expr"])
    elif isinstance(node, list) or (isinstance(node, dict) and node.get("class") != "SUBQUERY"):
        for one in node.values() if isinstance(node, dict) else node:
            yield from _stars(one)
