"""Reads and builds the syntax trees of DuckDB's parser.

No function changes the tree that it receives, so trees may share their subtrees.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, TypeAlias

from magnetar.pipelines._model.plan import aggregate_names, common_tables, query_text, syntax_tree

Node: TypeAlias = dict[str, Any]


def nodes(tree: Any, *, subqueries: bool = True) -> Iterator[Node]:
    """Yields the nodes of a tree, parents first. Without `subqueries`, it does not enter nested queries."""
    if isinstance(tree, list):
        for one in tree:
            yield from nodes(one, subqueries=subqueries)
    elif isinstance(tree, dict):
        yield tree
        for field, value in tree.items():
            if subqueries or field != "subquery":
                yield from nodes(value, subqueries=subqueries)


def rewritten(tree: Any, replace: Callable[[Node], Node | None]) -> Any:
    """Returns a tree in which each expression is replaced by `replace(expression)`, unless that is None.

    A replacement keeps the alias of the expression. Nested queries stay as they are.
    """
    if isinstance(tree, list):
        return [rewritten(one, replace) for one in tree]
    if not isinstance(tree, dict):
        return tree
    if "class" in tree and (found := replace(tree)) is not None:
        return named(found, tree["alias"])
    return {field: value if field == "subquery" else rewritten(value, replace) for field, value in tree.items()}


def named(node: Node, alias: str) -> Node:
    return {**node, "alias": alias}


def column(*names: str) -> Node:
    """Returns a reference to a column."""
    return {"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": list(names)}


def column_path(node: Node) -> list[str]:
    """Returns the lowercase parts of a column reference, or an empty list for any other node."""
    return [name.lower() for name in node["column_names"]] if node.get("class") == "COLUMN_REF" else []


@lru_cache(256)
def _template(text: str) -> Node:
    return syntax_tree(text)


def expression(template: str, **parts: Node) -> Node:
    """Returns the expression with this text, in which the names of `parts` stand for other expressions."""
    [found] = _template(f"SELECT {template}")["select_list"]
    return dict(rewritten(found, lambda one: parts.get(".".join(column_path(one)))))


def select(items: Sequence[Node], source: Node, where: Node | None = None) -> Node:
    """Returns the query `SELECT items FROM source WHERE where`. Without items, it selects a constant."""
    query = _template("SELECT 1 AS one")
    return {**query, "select_list": list(items) or query["select_list"], "from_table": source, "where_clause": where}


def table(name: str, alias: str = "") -> Node:
    """Returns the FROM clause that reads a table."""
    found = _template("FROM t")["from_table"]
    return {**found, "table_name": name, "qualified_name": {"path": [name]}, "alias": alias}


def subquery(query: Node, alias: str, columns: Sequence[str] = ()) -> Node:
    """Returns the FROM clause that reads a query."""
    found = _template("FROM (SELECT 1)")["from_table"]
    return {**found, "subquery": {**found["subquery"], "node": query}, "alias": alias, "column_name_alias": [*columns]}


def joined(left: Node, type: str, right: Node, conditions: Iterable[Node]) -> Node:
    """Returns the FROM clause that joins two others. `type` is INNER or LEFT."""
    found = _template(f"FROM a {type} JOIN b ON true")["from_table"]
    return {**found, "left": left, "right": right, "condition": all_of(conditions) or found["condition"]}


def leaves(source: Node) -> Iterator[Node]:
    """Yields the tables, subqueries and table functions of a FROM clause whose columns a query can read."""
    if source["type"] != "JOIN":
        yield source
        return
    yield from leaves(source["left"])
    if source["join_type"] not in ("SEMI", "ANTI"):
        yield from leaves(source["right"])


def expression_text(node: Node) -> str:
    return query_text(select([named(node, "")], _template("SELECT 1")["from_table"])).removeprefix("SELECT ")


def fingerprint(tree: Any) -> str:
    """Returns text that is equal for expressions that differ only in their aliases and their place in the query."""

    def plain(one: Any) -> Any:
        if isinstance(one, list):
            return list(map(plain, one))
        if not isinstance(one, dict):
            return one
        kept = (field for field in one if field != "alias" and not field.startswith("query_location"))
        return column_path(one) or {field: plain(one[field]) for field in kept}

    return json.dumps(plain(tree), sort_keys=True)


def arguments(call: Node) -> list[Node]:
    return [one["expression"] for one in call["arguments"]]


def called(call: Node, function: str) -> Node:
    """Returns a call of another function with the same arguments, DISTINCT, FILTER and OVER."""
    return {**call, "alias": "", "function_name": function, "qualified_name": {"path": [function]}}


def integer(node: Node) -> int | None:
    """Returns the value of an integer constant, or None for any other expression."""
    is_integer = node["class"] == "CONSTANT" and node["literal"]["kind"] == "INTEGER"
    return int(node["literal"]["text"]) if is_integer else None


def conjuncts(condition: Node | None) -> list[Node]:
    """Returns the conditions that a condition joins with AND."""
    if condition is not None and condition["type"] == "CONJUNCTION_AND":
        return [part for one in condition["children"] for part in conjuncts(one)]
    return [] if condition is None else [condition]


def all_of(conditions: Iterable[Node]) -> Node | None:
    found = None
    for one in conditions:
        found = one if found is None else expression("a AND b", a=found, b=one)
    return found


def is_aggregate(node: Node) -> bool:
    return node.get("class") == "FUNCTION" and node["function_name"] in aggregate_names()


def is_subquery(node: Node) -> bool:
    """Returns whether a node is a subquery in an expression, as opposed to one in FROM."""
    return node.get("class") == "SUBQUERY"


def is_window(node: Node) -> bool:
    return node.get("class") == "WINDOW"


def contains(tree: Any, test: Callable[[Node], object]) -> bool:
    """Returns whether some node outside of nested queries passes a test."""
    return any(map(test, nodes(tree, subqueries=False)))


def inlined(tree: Any, defined: Mapping[str, tuple[Node, Sequence[str]]]) -> Any:
    """Returns a query in which each name from a WITH clause is replaced by its query.

    Args:
        defined: The query and the column aliases of each name that is already defined.
    """
    if isinstance(tree, list):
        return [inlined(one, defined) for one in tree]
    if not isinstance(tree, dict):
        return tree
    if tree.get("type") == "BASE_TABLE" and (known := defined.get(tree["table_name"].lower())):
        own = tree["column_name_alias"]
        found = subquery(known[0], tree["alias"] or tree["table_name"], [*own, *known[1][len(own) :]])
        return {**found, "sample": tree["sample"]}
    if not tree.get("cte_map"):
        return {field: inlined(value, defined) for field, value in tree.items()}
    scope = dict(defined)
    for (name, query), entry in zip(common_tables(tree), tree["cte_map"]["map"], strict=True):
        scope[name] = inlined(query, scope), entry["value"]["aliases"]
    return {field: {"map": []} if field == "cte_map" else inlined(value, scope) for field, value in tree.items()}


def may_drop_rows(query: str) -> bool:
    """Returns whether a query that handles each row by itself may have no result for a row."""
    return any(
        one.get("where_clause") or one.get("type") == "JOIN" or one.get("function_name") in ("unnest", "unlist")
        for one in nodes(syntax_tree(query))
    )
