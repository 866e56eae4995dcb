"""Prepares the text of an ad hoc query: finds its topics and the message columns that it names.

Message columns, such as `_offset`, behave like hidden columns: a query can name them, but `*` leaves them out.

Pure: DuckDB only parses the query and does not run it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.plan import common_tables, query_text, row_by_row, syntax_tree, tables_in

_Node = dict[str, Any]


class Statement:
    """A parsed query.

    Attributes:
        text: The query, in which a name with dots, such as `shop.public.items`, has become one table name.
        tables: The names of the tables that the query reads.
        names: The lowercase column names that occur in the query.
        describes: Whether the query asks for columns instead of rows, as DESCRIBE does.
        summarizes: Whether the query has SUMMARIZE.
    """

    def __init__(self, query: str) -> None:
        """Raises InvalidArgument if the query is not a single SELECT statement."""
        try:
            tree = syntax_tree(query)
        except InvalidArgument as error:
            if unquoted := re.search(r"(?i)\b(?:FROM|JOIN)\s+([\w.]+[-/][\w./-]+)", query):
                raise InvalidArgument(f'this name needs double quotes: write "{unquoted[1]}" ({error})') from None
            raise
        if any(node.get("type") == "SHOW_REF" and not node.get("query") for node in _nodes(tree)):
            raise InvalidArgument("SHOW is not supported: `magnetar topics list` lists the topics")
        dotted = [node for node in _nodes(tree) if node.get("type") == "BASE_TABLE" and node["schema_name"]]
        for node in dotted:
            name = ".".join(node["qualified_name"]["path"])
            node["alias"] = node["alias"] or node["table_name"]
            node.update(catalog_name="", schema_name="", table_name=name, qualified_name={"path": [name]})
        self.text = query_text(tree) if dotted else query
        self.tables = tables_in(self.text)
        listed = (node.get("column_names") or node.get("using_columns") or () for node in _nodes(tree))
        self.names = frozenset(name.lower() for names in listed for name in names)
        self.describes = any(node.get("show_type") == "DESCRIBE" for node in _nodes(tree))
        self.summarizes = any(node.get("show_type") == "SUMMARY" for node in _nodes(tree))

    def hiding(self, hidden: Mapping[str, Collection[str]]) -> str:
        """Returns the query with these columns left out of each `*`. `hidden` is keyed by lowercase table name."""
        if not any(hidden.values()):
            return self.text
        tree = syntax_tree(self.text)
        before = json.dumps(tree)
        for select, defined in list(_selects(tree, frozenset())):
            tables = [one for one in _tables_of(select["from_table"]) if one[0] not in defined]
            for star in _stars(select["select_list"]):
                wanted = star["relation_name"].lower()
                named = [name for name, alias in tables if wanted in ("", alias)]
                columns = {column for name in named for column in hidden.get(name, ())}
                star["exclude_list"] += sorted(columns - {name.lower() for name in star["exclude_list"]})
        if any(node.get("ref_type") == "NATURAL" for node in _nodes(tree)):
            raise InvalidArgument("a NATURAL JOIN would also compare the message columns: join with USING instead")
        return self.text if json.dumps(tree) == before else query_text(tree)

    def is_row_by_row(self, streams: Collection[str]) -> bool:
        """Returns whether each result depends on only one row of these tables, whose names are in lowercase."""
        try:
            row_by_row(self.text, lambda name: name.lower() in streams)
        except InvalidArgument:
            return False
        return True


def _nodes(node: Any) -> Iterator[_Node]:
    if isinstance(node, dict):
        yield node
    for one in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _nodes(one)


def _selects(node: Any, defined: frozenset[str]) -> Iterator[tuple[_Node, frozenset[str]]]:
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


def _tables_of(source: _Node) -> Iterator[tuple[str, str]]:
    """Yields the lowercase name and alias of each table that a FROM clause reads without a subquery."""
    if source["type"] == "BASE_TABLE":
        yield source["table_name"].lower(), (source["alias"] or source["table_name"]).lower()
    elif source["type"] == "JOIN":
        yield from _tables_of(source["left"])
        if source["join_type"] not in ("SEMI", "ANTI"):
            yield from _tables_of(source["right"])


def _stars(node: Any) -> Iterator[_Node]:
    """Yields each `*` of a select list, but not those of its subqueries."""
    if isinstance(node, dict) and node.get("class") == "STAR":
        if node["expr"] is None:
            yield node
        else:
            yield from _stars(node["expr"])
    elif isinstance(node, list) or (isinstance(node, dict) and node.get("class") != "SUBQUERY"):
        for one in node.values() if isinstance(node, dict) else node:
            yield from _stars(one)
