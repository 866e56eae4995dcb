"""Rewrites a query so that its decimals stay exact, as they do in PostgreSQL.

DuckDB divides and averages decimals as DOUBLE, reads `numeric` as three places, and rounds a value to give it the type
of its neighbours in a CASE or a comparison. The right form of each such expression depends on the types of its
operands, which only DuckDB's binder knows:

1. Each operand is wrapped in a struct whose field name identifies it, and the plan of that query shows the types.
2. Rewriting an expression can change the types of those around it, so step 1 is repeated until no type changes.
3. The query is written with these types and without the structs. It is never run here.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, NamedTuple, TypeAlias

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX, OWN
from magnetar.pipelines._model.plan import query_text, syntax_tree, tables_in
from magnetar.pipelines._model.sql.syntax import (
    Node,
    called,
    column_path,
    expression,
    expression_text,
    fingerprint,
    named,
    nodes,
)
from magnetar.pipelines._model.value_types import DIGITS_MAX, quoted
from magnetar.pipelines._sql.opaque_fields import serialized_plan
from magnetar.pipelines._sql.plain_forms import written_out

PLACES = 12
"""The decimal places of a quotient, unless an operand has more. A product of two quotients can still reach 10**14."""
ROUNDS_MAX = 20
_SHORT_DIGITS, _CAST_PLACES, _TEXT_PLACES = 18, 3, 18
_SHIFT_MAX = 22
"""The number of digits by which a dividend is shifted in one step. The rest of 38 digits is left for its whole part."""

_DIVISIONS, _AVERAGES = ("/", "//", "divide"), ("avg", "mean")
_WEIGHTED, _FLOORED = ("weighted_avg", "wavg"), ("fdiv", "fmod")
_DIVIDING = (*_DIVISIONS, *_AVERAGES, *_WEIGHTED, *_FLOORED, "list_avg")
_MEDIANS = {"median": 1, "list_median": 1, "mad": 2, "list_mad": 2}
"""The places that these functions need. DuckDB truncates the mean of the two middle values to their own places."""
_UNIFYING = ("%", "mod", "greatest", "least", "list_value", "ifnull", "OPERATOR_COALESCE", "ARRAY_CONSTRUCTOR")
_EQUALITY = re.compile(r"COMPARE_((NOT_?)?(EQUAL|IN)|(NOT_)?DISTINCT_FROM)|nullif")
_ORDERING = re.compile(r"COMPARE_((LESS|GREATER)THAN(OREQUALTO)?|BETWEEN)")
_FRACTION = re.compile(r"-?(\d*)\.(\d*)")

_Slot: TypeAlias = tuple[Any, str | int]
"""The place of an operand: its parent, and its field or position there."""


class _Type(NamedTuple):
    """The type of an operand. `kind` is DECIMAL, INTEGER for all integers, or DuckDB's name of another type."""

    kind: str
    digits: int = 0
    places: int = 0

    @property
    def is_exact(self) -> bool:
        return self.kind in ("DECIMAL", "INTEGER")


_UNKNOWN, _DECIMALS = _Type(""), "DECIMAL[]"


def exact_query(connection: duckdb.DuckDBPyConnection, query: str, *, is_mirrored: bool, widens: bool = True) -> str:
    """Returns the query for the tables that a connection has now. A query that needs no change is returned as it is.

    Args:
        is_mirrored: Whether the query reads a mirrored table. Elsewhere, `n / 60.0` is the usual way to ask for a
            DOUBLE, so constants alone do not make a division decimal.
        widens: Whether to make the changes that only prevent overflows.

    Raises:
        InvalidArgument: The query divides decimals in a way that cannot be rewritten.
    """
    tree = syntax_tree(query)
    if shown := [one for one in nodes(tree) if one.get("type") == "SHOW_REF" and one["query"]]:
        for one in shown:  # The plan of DESCRIBE does not contain its query.
            one["query"] = syntax_tree(exact_query(connection, query_text(one["query"]), is_mirrored=is_mirrored))
        return query_text(tree)
    try:
        relations = {name: connection.sql(f"FROM {quoted(name)}") for name in tables_in(tree)}
    except duckdb.CatalogException:
        return query
    tables = {name: dict(zip(one.columns, map(str, one.types), strict=True)) for name, one in relations.items()}
    counts_constants = is_mirrored or not tables
    if plain := written_out(connection, tree):
        tree = syntax_tree(query := plain)
    has_decimals = counts_constants or bool(re.search(r"(?i)DECIMAL|NUMERIC|\bDEC\b|read_\w+\(", f"{query} {tables}"))
    rewriter = _Rewriter(tree, has_decimals=has_decimals, widens=widens)
    divides_columns = has_decimals and any(map(_divides_columns, nodes(tree)))
    groups = [[parent[field] for parent, field in group] for one in nodes(tree) for group in rewriter.operands(one)]
    if not divides_columns and (not groups or (not has_decimals and _are_alike(groups, tree, tables))):
        return query
    with connection.cursor() as cursor:
        try:
            create_views(cursor, tables)
            cursor.sql(query)
        except duckdb.Error:  # The caller reports what is wrong with the query.
            return query
        if divides_columns:
            _check_columns(cursor, deepcopy(tree))
        if has_decimals and not counts_constants and any(one.get("kind") == "NUMERIC" for one in nodes(tree)):
            rewriter.find_constant_divisions(cursor)
        rewriter.find_types(cursor)
    return query if (rewritten := rewriter.built(marks=False)) == tree else query_text(rewritten)


def create_views(cursor: duckdb.DuckDBPyConnection, tables: Mapping[str, Mapping[str, str]]) -> None:
    """Lets a cursor plan queries of tables with these columns."""
    for name, types in tables.items():
        nulls = ", ".join(f"NULL::{type} AS {quoted(column)}" for column, type in types.items() if column != INDEX)
        cursor.execute(f"CREATE TEMP VIEW {quoted(name)} AS SELECT {nulls}")


def _are_alike(groups: Sequence[Sequence[Node]], tree: Node, tables: Mapping[str, Mapping[str, str]]) -> bool:
    """Returns whether the names alone show that no text is compared with a number, which saves planning the query."""
    parts = [one for one in nodes(tree) if "sample" in one or "modifiers" in one][1:]  # Tables and nested queries.
    if any(one["type"] not in ("BASE_TABLE", "JOIN") or one.get("column_name_alias") for one in parts):
        return False
    aliases = {one["alias"].lower() for one in tree["select_list"]}
    typed = [(name.lower(), type) for types in tables.values() for name, type in types.items()]

    def kinds(operand: Node) -> set[str]:
        *owner, name = column_path(operand) or [""]
        found = {type for own, type in typed if own == name and name not in aliases and not dict(typed).keys() & owner}
        return {"BIGINT"} if _constant_type(operand).is_exact else found or {"VARCHAR", "unknown"}

    return all(len({kind == "VARCHAR" for one in group for kind in kinds(one)}) == 1 for group in groups)


def _divides_columns(node: Node) -> bool:
    return _name(node) in _DIVIDING and _has_columns(node)


def _check_columns(cursor: duckdb.DuckDBPyConnection, tree: Node) -> None:
    """Refuses to divide decimals with COLUMNS(), whose columns would each need their own form. It changes the tree."""
    for node in list(filter(_divides_columns, nodes(tree))):
        for one in (one for one in node["arguments"] if one["expression"]["class"] != "CONSTANT"):
            _replace((one, "expression"), f"struct_extract(struct_pack({OWN}0 := a, p := $1::INT), '{OWN}0')")
    if any("DECIMAL" in type.kind for _, type in _marked_types(serialized_plan(cursor, tree))):
        raise InvalidArgument(
            "COLUMNS() would divide or average decimals as floats: name each column, or cast the operands to DOUBLE"
        )


class _Rewriter:
    """Builds a query from its tree and the types that are known so far.

    Attributes:
        _marks: The field name for each operand. Equal operands of one SELECT share it, because DuckDB must still
            recognize the expressions of GROUP BY.
        _floats: The types that the operands would have if all constants were integers, or None if constants count.
    """

    def __init__(self, tree: Node, *, has_decimals: bool, widens: bool) -> None:
        self._tree, self._has_decimals, self._widens = tree, has_decimals, widens
        self._marks: dict[tuple[int, str], str] = {}
        self._types: dict[str, _Type] = {}
        self._floats: dict[str, _Type] | None = None
        self._hides_constants = self._is_lenient = False

    def find_constant_divisions(self, cursor: duckdb.DuckDBPyConnection) -> None:
        self._hides_constants = True
        self.find_types(cursor)
        self._hides_constants, self._floats, self._types = False, self._types, {}

    def find_types(self, cursor: duckdb.DuckDBPyConnection) -> None:
        for _ in range(ROUNDS_MAX):
            plan = serialized_plan(cursor, syntax_tree(query_text(self.built(marks=True))))
            if plan["error"] and not self._is_lenient:
                # GROUP BY may write `t.price` for `price`, and the argument of `round(x, 4 / 2)` must stay constant.
                self._is_lenient = True
                continue
            if plan["error"]:
                break
            before, self._types = self._types, dict(_marked_types(plan))
            if before == self._types or not self._has_decimals:
                return
        if self._has_decimals and any(_name(one) in _DIVIDING for one in nodes(self._tree)):
            cause = plan.get("error_message", "the divisions are nested too deeply").partition("\n")[0]
            raise InvalidArgument(
                f"cannot keep the query's divisions and averages exact: compute them in a subquery, or cast their "
                f"operands to DOUBLE ({cause})"
            )

    def operands(self, node: Node) -> list[list[_Slot]]:
        """Returns the groups of operands whose types decide the form of an expression or a set operation."""
        name, groups = _name(node), list[list[_Slot]]()
        given: list[_Slot] = [(one, "expression") for one in node.get("arguments") or ()]
        given += [(node["children"], at) for at in range(len(node.get("children") or ()))]
        if node.get("class") == "SUBQUERY" and node.get("child"):
            groups = [[(node, "child"), *one] for one in _result_columns(node["subquery"]["node"])[:1]]
        elif _EQUALITY.fullmatch(name):
            groups = [given or [(node, "left"), (node, "right")]]
        elif _ORDERING.fullmatch(name):  # DuckDB refuses to order a number and text that is not a constant.
            sides: list[_Slot] = [(node, one) for one in ("left", "right", "input", "lower", "upper") if one in node]
            groups = [sides] if _has_quoted_fraction(sides) else []
        elif not self._has_decimals:
            return []
        elif name == "quantile_cont":
            ordered = node.get("order_bys", {}).get("orders")
            groups = [[(ordered[0], "expression")] if ordered else given[:1]]
        elif name in ("list_avg", *_MEDIANS):
            groups = [given[:1]]
        elif name in (*_DIVIDING, *_UNIFYING) or (name == "*" and self._widens):
            groups = [given]
        elif name == "CASE_EXPR":
            groups = [[*((one, "then_expr") for one in node["case_checks"]), (node, "else_expr")]]
        elif name == "OPERATOR_CAST" and node["type_expr"]["type_name"].upper() == "DECIMAL":
            groups = [] if node["type_expr"]["children"] else [[(node, "child")]]
        elif name == "SET_OPERATION_NODE" and node["setop_type"] != "UNION_BY_NAME":
            groups = _result_columns(node)
        return [one for one in groups if one and not _is_opaque(one)]

    def built(self, *, marks: bool) -> Node:
        return dict(self._built(self._tree, 0, marks))

    def _built(self, tree: Any, scope: int, marks: bool) -> Any:
        if not isinstance(tree, dict):
            return [self._built(one, scope, marks) for one in tree] if isinstance(tree, list) else tree
        if self._hides_constants and _constant_type(tree).kind == "DECIMAL":
            return named(expression("1"), tree["alias"])
        scope = id(tree) if "modifiers" in tree else scope
        node = {field: self._built(value, scope, marks) for field, value in tree.items()}
        listed = "aggregates" if len(tree.get("aggregates", ())) > 1 else "select_list"  # Both name result columns.
        for item, before in zip(node.get(listed, ()), tree.get(listed, ()), strict=True):
            if item != before:
                item["alias"] = _column_name(before)
        for originals, slots in zip(self.operands(tree), self.operands(node), strict=False):
            operands = [parent[field] for parent, field in originals]
            is_marked = marks and not (self._is_lenient and _is_constant(tree))
            is_listed = _name(tree) in ("SET_OPERATION_NODE", "SUBQUERY")
            names = [self._mark(one, id(one) if is_listed else scope) for one in operands]
            types = [self._type(one, name) for one, name in zip(operands, names, strict=True)]
            for (parent, field), original, name in zip(slots, operands, names, strict=True):
                if is_marked and original["class"] != "CONSTANT":  # The parameter keeps `1 + 1` from being folded.
                    _replace((parent, field), f"struct_extract(struct_pack({name} := a, p := $1::INT), '{name}')")
            is_decimal = self._floats is None or any("DECIMAL" in self._floats.get(x, _UNKNOWN).kind for x in names)
            if found := _rewritten(node, slots, types, may_divide=is_decimal, widens=self._widens):
                return named(found, tree["alias"])
            for (parent, field), original in zip(slots, operands, strict=True):
                if is_listed and parent[field] != original and field != "child":
                    parent[field] = named(parent[field], _column_name(original))
        return node

    def _mark(self, operand: Node, scope: int) -> str:
        text = fingerprint(operand)
        text = re.sub(r'\[(?:"[^"]*", )+("[^"]*")\]', r"[\1]", text) if self._is_lenient else text
        return self._marks.setdefault((scope, text), f"{OWN}{len(self._marks)}")

    def _type(self, operand: Node, mark: str) -> _Type:
        found = self._types.get(mark) or _constant_type(operand)
        return _Type("INTEGER") if self._hides_constants and operand["class"] == "CONSTANT" else found


def _rewritten(
    node: Node, slots: Sequence[_Slot], types: Sequence[_Type], *, may_divide: bool, widens: bool
) -> Node | None:
    """Returns the replacement of an expression, or casts its operands in place."""
    name, operands = _name(node), [parent[field] for parent, field in slots]
    is_decimal = all(one.is_exact for one in types) and any(one.kind == "DECIMAL" for one in types)
    is_decimal |= name in ("list_avg", *_MEDIANS) and types[0].kind == _DECIMALS
    if name == "OPERATOR_CAST":
        return _as_decimal(node, types[0], widens=widens)
    if name == "quantile_cont":  # DuckDB would truncate the result to the operand's places. PostgreSQL gives a float.
        if is_decimal:
            _replace(slots[0], "a::DOUBLE")
        return None
    if name in _DIVIDING:
        return _divided(node, operands, [one.places for one in types]) if is_decimal and may_divide else None
    if name in _MEDIANS:
        if is_decimal and may_divide:
            places = types[0].places + _MEDIANS[name]
            _replace(slots[0], f"a::DECIMAL({DIGITS_MAX}, {places}){'[]' * name.startswith('list')}")
        return None
    if name == "*":
        if is_decimal and max(one.digits for one in types) <= _SHORT_DIGITS < sum(one.digits for one in types):
            _replace(slots[0], f"a::DECIMAL({DIGITS_MAX}, {types[0].places})")
        return None
    compares = name == "SUBQUERY" or _EQUALITY.fullmatch(name) or _ORDERING.fullmatch(name)
    exact, places = [one for one in types if one.is_exact], max(one.places for one in types)
    rounds = (name == "SUBQUERY" or not compares) and any(
        one.digits - one.places + places > DIGITS_MAX for one in exact
    )
    for slot, type, operand in zip(slots, types, operands, strict=True):
        if compares and exact and type.kind == "VARCHAR":
            text = operand["literal"]["text"] if operand["class"] == "CONSTANT" else ""
            if text and not widens and len(text.partition(".")[2].rstrip("0")) <= places:
                continue
            _replace(slot, f"a::DECIMAL({DIGITS_MAX}, {_TEXT_PLACES})")
        elif rounds and type.kind == "DECIMAL" and type.places < places and "DOUBLE" not in (one.kind for one in types):
            _replace(slot, f"a::DECIMAL({DIGITS_MAX}, {places})")
    return None


def _divided(node: Node, operands: Sequence[Node], places: Sequence[int]) -> Node:
    """Returns the exact form of a function in `_DIVIDING`."""
    name, parts = _name(node), dict(zip("ab", operands, strict=False))
    a, b = (f"{one}::DECIMAL({DIGITS_MAX}, {max(places)})" for one in "ab")

    def call(function: str, argument: str) -> Node:
        return {**called(node, function), "arguments": [{"name": "", "expression": expression(argument, **parts)}]}

    if name in _WEIGHTED:
        total = call("sum", f"a::DECIMAL({DIGITS_MAX}, {places[0]}) * b")
        return _quotient(total, call("sum", "CASE WHEN a IS NOT NULL THEN b END"), sum(places), places[1])
    if name in _FLOORED:
        rest = expression(f"({a} % {b} + {b}) % {b}", **parts)
        whole = _quotient(expression(f"{a} - r", **parts, r=rest), operands[1], max(places), places[1])
        return rest if name == "fmod" else whole
    if name in _DIVISIONS:
        return _quotient(operands[0], operands[1], *places)
    prefix = "list_" * (name == "list_avg")
    return _quotient(call(f"{prefix}sum", "a"), call(f"{prefix}count", "a"), places[0], 0)


def _quotient(dividend: Node, divisor: Node, dividend_places: int, divisor_places: int) -> Node:
    """Divides the digits as integers, to one place more than the result has. The cast rounds halves away from zero."""
    places = max(PLACES, dividend_places, divisor_places)
    a, b = (
        f"replace({name}::DECIMAL({DIGITS_MAX}, {own})::VARCHAR, '.', '')::HUGEINT" if own else f"{name}::HUGEINT"
        for name, own in (("a", dividend_places), ("b", divisor_places))
    )
    shift = places + 1 + divisor_places - dividend_places
    digits = f"{a} * {10**shift}::HUGEINT // {b}"
    if shift + dividend_places > _SHIFT_MAX:  # This is long division, which is slower but needs no wider integers.
        q, r, d = (f"struct_extract({OWN}s, '{one}')" for one in "qrd")
        digits = (
            f"struct_extract(list_reduce(list_resize([{{'q': 0::HUGEINT, 'r': {a}, 'd': {b}}}], {shift + 2}), "
            f"lambda {OWN}s, {OWN}n: {{'q': {q} * 10 + {r} // {d}, 'r': {r} % {d} * 10, 'd': {d}}}), 'q')"
        )
    return expression(f"(({digits}) * .{'1':0>{places + 1}})::DECIMAL({DIGITS_MAX}, {places})", a=dividend, b=divisor)


def _as_decimal(cast: Node, type: _Type, *, widens: bool) -> Node | None:
    """Returns a cast to `numeric` that keeps all places of a decimal. A float is read as it is printed."""
    if type.is_exact and type.places <= _CAST_PLACES and not widens:
        return None
    places = max(type.places, _CAST_PLACES) if type.is_exact else PLACES
    value = "a::VARCHAR" if type.kind in ("DOUBLE", "FLOAT") else "a"
    return expression(f"{'TRY_' * cast['try_cast']}CAST({value} AS DECIMAL({DIGITS_MAX}, {places}))", a=cast["child"])


def _replace(slot: _Slot, template: str) -> None:
    parent, field = slot
    parent[field] = named(expression(template, a=named(parent[field], "")), parent[field]["alias"])


def _name(node: Node) -> str:
    name = str(node.get("function_name") or node.get("type"))
    if re.fullmatch("(list|array)_aggr(egate)?|aggregate", name) and len(node["arguments"]) == 2:
        inner = node["arguments"][1]["expression"].get("literal", {}).get("text", "").lower()
        return f"list_{inner.replace('mean', 'avg')}" if inner in (*_AVERAGES, *_MEDIANS) else name
    return name


def _column_name(item: Node) -> str:
    """Returns the name that DuckDB gives to a result column, or "" for an item that stands for several."""
    if item["alias"] or _has_star(item):
        return str(item["alias"])
    return str(item["column_names"][-1]) if item["class"] == "COLUMN_REF" else expression_text(item)


def _has_star(node: Node) -> bool:
    return any(one.get("class") == "STAR" for one in nodes(node, subqueries=False))


def _is_constant(node: Node) -> bool:
    return not any(column_path(one) or _name(one) == "count_star" for one in nodes(node))


def _has_columns(node: Node) -> bool:
    return any(one.get("class") == "STAR" and one["columns"] for one in nodes(node, subqueries=False))


def _has_quoted_fraction(group: Sequence[_Slot]) -> bool:
    return any(_constant_type(parent[field]).kind == "VARCHAR" for parent, field in group)


def _is_opaque(group: Sequence[_Slot]) -> bool:
    """Returns whether the operands show that they need no change, or cannot be marked."""
    operands = [parent[field] for parent, field in group]
    if any(one["class"] == "STAR" or _name(one) == "row" or _has_columns(one) for one in operands):
        return True
    has_text = any(one["class"] == "CONSTANT" and one["literal"]["kind"] == "STRING" for one in operands)
    return has_text and not _has_quoted_fraction(group)


def _result_columns(query: Node) -> list[list[_Slot]]:
    """Returns the items of a query, or of the branches of a set operation, by their position."""

    def lists(one: Node) -> list[list[Node]]:
        branches = one["children"] if one["type"] == "SET_OPERATION_NODE" else ()
        return [items for branch in branches for items in lists(branch)] or [one.get("select_list", [])]

    found = lists(query)
    return [] if _has_star({"items": found}) else [[(one, at) for one in found] for at in range(min(map(len, found)))]


def _constant_type(node: Node) -> _Type:
    """Text counts only if it is a number with a fraction, which DuckDB would round to compare it with an integer."""
    kind, text = (node["literal"]["kind"], node["literal"]["text"]) if node.get("class") == "CONSTANT" else ("", "")
    if kind == "INTEGER":
        return _Type(kind, 10 if len(text) < 10 else 19)
    if not (parts := _FRACTION.fullmatch(text.replace("_", ""))) or len(text) > DIGITS_MAX:
        return _Type("DOUBLE") if kind == "NUMERIC" else _UNKNOWN
    return _Type("DECIMAL", len(parts[1] + parts[2]), len(parts[2])) if kind == "NUMERIC" else _Type("VARCHAR")


def _marked_types(plan: Node) -> Iterator[tuple[str, _Type]]:
    for one in nodes(plan):
        if isinstance(mark := one.get("first"), str) and mark.startswith(OWN) and "id" in (type := one["second"]):
            details = type.get("type_info") or {}
            if type["id"] in ("LIST", "ARRAY") and details["child_type"]["id"] == "DECIMAL":
                details = {**details["child_type"]["type_info"], "alias": _DECIMALS}
            if re.fullmatch(r"\w*INT(EGER)?", type["id"]):
                yield mark, _Type("INTEGER", 19 if "BIG" in type["id"] else DIGITS_MAX if "HUGE" in type["id"] else 10)
            else:
                yield mark, _Type(details.get("alias") or type["id"], details.get("width", 0), details.get("scale", 0))
