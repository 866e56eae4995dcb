"""Resolves the names in one SELECT, so that the planner can move its expressions to other queries.

Afterwards every table has an alias, every column reference starts with such an alias, every result column has a name,
and the query has no `*`, no USING, no LIMIT, no DISTINCT ON and no reference to the alias of a result column.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from magnetar.pipelines._model.columns import OWN
from magnetar.pipelines._model.sql.running_forms import distinct_on, is_distinct, unsupported
from magnetar.pipelines._model.sql.syntax import (
    Node,
    all_of,
    column,
    column_path,
    contains,
    expression,
    fingerprint,
    integer,
    is_aggregate,
    named,
    nodes,
    rewritten,
    select,
)

NamesOf = Callable[[Node], Sequence[str]]
"""Returns the names of a query's result columns."""

_Named = tuple[str, Node]


def resolved(query: Node, names_of: NamesOf, *, is_plain: bool) -> Node:
    """Returns a SELECT with its names resolved. The query must be valid. Raises InvalidArgument.

    Args:
        is_plain: Whether the query stays in one piece, so that it may keep expressions that have several columns.
    """
    names = names_of(query)
    scope = _Scope(_with_aliases(query["from_table"], "from"), names_of)
    items = scope.selected(query)
    if len(items) != len(names) or contains(items, lambda one: one.get("class") == "STAR"):
        if is_plain:
            return {**query, "from_table": scope.source}
        raise unsupported("COLUMNS() or another expression that expands to several columns here", "name each column")
    groups = [items[at - 1] if (at := integer(one)) else scope.qualified(one) for one in query["group_expressions"]]
    grouped = {".".join(column_path(one)) for one in query["group_expressions"]}
    return {
        **query,
        "select_list": [named(item, name) for item, name in zip(items, names, strict=True)],
        "from_table": scope.source,
        "where_clause": scope.qualified(query["where_clause"]),
        "group_expressions": groups,
        "having": scope.qualified(scope.with_aliases_first(query["having"], grouped)),
        "qualify": scope.qualified(query["qualify"]),
        **({} if is_distinct(query) or not query["modifiers"] else _as_ranking(query, items, scope)),
    }


def resolved_inside(query: Node, enclosing: Node, names_of: NamesOf, parameter: Callable[[Node], Node]) -> Node:
    """Resolves the names of a correlated subquery without GROUP BY. Raises InvalidArgument.

    Args:
        enclosing: The resolved FROM clause of the enclosing query.
        parameter: Returns the replacement for a column of that clause.
    """
    scope, outer = _Scope(_with_aliases(query["from_table"], "from"), names_of), _Scope(enclosing, names_of)
    scope.outer = lambda path: (found := outer.column(path)) and parameter(found)
    return {
        **query,
        "select_list": scope.selected(query),
        "from_table": scope.source,
        "where_clause": scope.qualified(query["where_clause"]),
        "having": scope.qualified(scope.with_aliases_first(query["having"], ())),
    }


def _as_ranking(query: Node, items: Sequence[Node], scope: _Scope) -> Node:
    """Returns the fields of a SELECT that replace its ORDER BY, and its LIMIT or DISTINCT ON, by QUALIFY."""
    aliases = {one["alias"].lower(): one for one in items if one["alias"]}

    def term(one: Node) -> Node:
        at = _position(one)
        return named(items[at - 1] if at else aliases.get(".".join(column_path(one))) or scope.qualified(one), "")

    keys = list(map(term, distinct_on(query)))
    orders = [{**one, "expression": term(one["expression"])} for m in query["modifiers"] for one in m.get("orders", ())]
    # The first term that can differ within a key decides which of two tied rows is kept.
    orders = [one for one in orders if fingerprint(one["expression"]) not in map(fingerprint, keys)]
    rank = {**expression("row_number() OVER ()"), "partitions": keys, "orders": orders}
    limit = expression("1") if keys else query["modifiers"][-1]["limit"]
    return {"modifiers": [], "qualify": expression("a <= b", a=rank, b=limit)}


def _position(term: Node) -> int | None:
    """Returns the number of the result column that a term such as `2` or `#2` stands for."""
    return int(term["index"]) if term["class"] == "POSITIONAL_REFERENCE" else integer(term)


def _with_aliases(source: Node, place: str) -> Node:
    if source["type"] == "JOIN":
        return {**source, **{side: _with_aliases(source[side], f"{place}_{side}") for side in ("left", "right")}}
    return named(source, source["alias"] or source.get("table_name") or place)


class _Scope:
    """The names that the expressions of a SELECT can refer to."""

    def __init__(self, source: Node, names_of: NamesOf) -> None:
        self._names_of, self._whole = names_of, source
        self._aliases: dict[str, Node] = {}
        self._columns: list[_Named] = []
        """The columns of `*`. A column of USING occurs once."""
        self.outer: Callable[[Sequence[str]], Node | None] = lambda _path: None
        """Resolves the names that this SELECT does not define."""
        self._tables: dict[str, set[str]] = {}
        self.source, self._columns = self._entered(source, source)

    def _entered(self, source: Node, visible: Node) -> tuple[Node, list[_Named]]:
        """Returns a FROM clause with resolved names, and its columns. `visible` is a valid clause that contains it."""
        if source["type"] != "JOIN":
            found = [(name, column(source["alias"], name)) for name in self._names_in(source["alias"], visible)]
            self._tables[source["alias"].lower()] = {name.lower() for name, _ in found}
            return self.qualified(source), found
        left, self._columns = self._entered(source["left"], visible)
        lefts, is_filter = self._columns, source["join_type"] in ("SEMI", "ANTI")
        right, rights = self._entered(source["right"], source["right"] if is_filter else visible)
        self._columns = [*lefts, *rights]
        first, second = ({name.lower(): one for name, one in reversed(some)} for some in (lefts, rights))
        is_natural = source["ref_type"] == "NATURAL"
        shared = [name.lower() for name in (sorted(first.keys() & second) if is_natural else source["using_columns"])]
        join = {**source, "left": left, "right": right, "condition": self.qualified(source["condition"])}
        if shared and source["ref_type"] != "ASOF":
            condition = all_of(expression("a = b", a=first[name], b=second[name]) for name in shared)
            join |= {"condition": condition, "using_columns": [], "ref_type": "REGULAR"}
        merge = {"RIGHT": "b", "FULL": "coalesce(a, b)"}.get(source["join_type"], "a")
        merged = {name: expression(merge, a=first[name], b=second[name]) for name in shared}
        found = [(name, merged.get(name.lower(), one)) for name, one in lefts]
        return join, found + [one for one in rights if one[0].lower() not in merged and not is_filter]

    def _names_in(self, relation: str, source: Node) -> list[str]:
        star = {**expression("t.*"), "relation_name": relation}
        return [name for name in self._names_of(select([star], source)) if not name.startswith(OWN)]

    def selected(self, query: Node) -> list[Node]:
        """Resolves a select list, and makes each alias known to the expressions that follow it."""
        items: list[Node] = []
        for item in query["select_list"]:
            items += self.expanded(item) if item["class"] == "STAR" else [self.qualified(item)]
            if items[-1]["alias"]:
                self._aliases[items[-1]["alias"].lower()] = items[-1]
        return items

    def expanded(self, star: Node) -> list[Node]:
        """Returns the result columns that a `*` stands for."""
        if star["columns"] or star["expr"]:
            return [star]
        relation, found = star["relation_name"], self._columns
        if relation:
            found = [(name, self.qualified(column(relation, name))) for name in self._names_in(relation, self._whole)]
        excluded = {name.lower() for name in star["exclude_list"]}
        paths = [[one["table"].lower(), one["column"].lower()] for one in star["qualified_exclude_list"]]
        replaced = {one["key"].lower(): self.qualified(one["value"]) for one in star["replace_list"]}
        kept = [(name, one) for name, one in found if name.lower() not in excluded and column_path(one) not in paths]
        return [named(replaced.get(name.lower(), one), "") for name, one in kept]

    def with_aliases_first(self, condition: Node | None, grouped: Collection[str]) -> Any:
        """Resolves the aliases in a HAVING clause, where they hide the columns that are not grouped."""

        def replace(node: Node) -> Node | None:
            name = ".".join(column_path(node))
            return node if is_aggregate(node) or name in grouped else self._aliases.get(name)

        return rewritten(condition, replace)

    def qualified(self, tree: Any, parameters: Collection[str] = ()) -> Any:
        """Resolves the names in a tree, except the `parameters` of the lambda functions around it."""

        def replace(node: Node) -> Node | None:
            if node["class"] == "LAMBDA" and node["syntax_type"] == "LAMBDA_KEYWORD":
                own = [name for one in nodes(node["lhs"]) for name in column_path(one)]
                return {**node, "expr": self.qualified(node["expr"], [*parameters, *own])}
            if node["class"] == "FUNCTION" and (receiver := self.column(node["qualified_name"]["path"][:-1])):
                called = {"schema": "", "catalog": "", "qualified_name": {"path": [node["function_name"]]}}
                listed = [{"name": "", "expression": receiver}, *self.qualified(node["arguments"], parameters)]
                return {**node, **called, "arguments": listed}  # The call was written as `name.upper()`.
            path = column_path(node)
            if not path or path[0] in parameters:
                return None
            return self.column(names := node["column_names"]) or self._aliases.get(".".join(path)) or self.outer(names)

        return rewritten(tree, replace)

    def column(self, path: Sequence[str]) -> Node | None:
        """Returns the expression for a column of the FROM clause or one of its fields, or None if there is none."""
        if not path:
            return None
        if len(path) > 1 and path[1].lower() in self._tables.get(path[0].lower(), ()):
            return column(*path)
        found = next((one for name, one in self._columns if name.lower() == path[0].lower()), None)
        if (
            found is None
            and len(path) == 1
            and path[0].lower() in self._tables
            and path[0].lower() not in self._aliases
        ):
            raise unsupported(
                f"the whole row {path[0]} as one value if the query combines rows or reads only tables",
                "name its columns",
            )
        if found is None or len(path) == 1:
            return found
        return column(*found["column_names"], *path[1:]) if column_path(found) else None
