"""Follows fields through DuckDB's plan of a query, and lists every operation that depends on their values.

DuckDB's binder has resolved all aliases, subqueries, macros and implicit casts in the plan. An operation counts as a
use unless it is known to only pass a value on, so a function that a later version of DuckDB adds is a use too. The
result of an explicit cast or of `->>` is an ordinary value, and is not followed, unless it may still have padding.

Pure: this module does no I/O.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Literal, NamedTuple, TypeAlias

from magnetar.pipelines._model.sql.padding import TextCall, have_one_width, text_call
from magnetar.pipelines._model.sql.searches import search_pattern
from magnetar.pipelines._model.sql.syntax import Node, column_path, expression, named, nodes

ORDERED_STRING = r'"[^\x00-"\\]*"'
"""The JSON strings that sort as their text does: they have no escape, and no character below the closing quote."""

_EXPLICIT = "an explicit cast"

_PASSING = re.compile(
    r"OPERATOR_(COALESCE|TRY|IS_(NOT_)?NULL)|BOUND_UNNEST|WINDOW_(LAG|LEAD|\w+_VALUE)|first|last|any_value|arbitrary"
    r"|count|list|array_agg|row|flatten|unpivot_list|cardinality|typeof|constant_or_null|map|struct_\w+"
    r"|map_(keys|values|entries|from_entries|concat)"
    r"|(list|array)_(value|pack|extract|element|slice|concat|cat|length|resize|reverse|select|where|zip)"
)
_OF_LISTS = {"len", "length", "||", "concat", "repeat"}
"""Functions that pass on the items of a list, although they read the characters of text."""

_EXTRACTING = {"json_extract", "json_extract_path", "->"}
_PARSING = re.compile(r"->>|json_\w+|from_json\w*|\w*to_json")
_EQUATING = re.compile(
    r"COMPARE_(\w*IN|EQUAL|NOTEQUAL|\w*DISTINCT_FROM)|mode|entropy|histogram\w*|approx_(count_distinct|top_k)|&&|@>|<@"
    r"|(list|array)_(contains|has\w*|position|indexof|distinct|unique|intersect)"
)
_ORDERING = re.compile(
    r"COMPARE_(LESS|GREATER|\w*BETWEEN)\w*|__between|min|max|least|greatest|median|\w*quantile\w*|\w*sort\w*|\w*grade_up"
)
_COMPARING = re.compile(r"COMPARE_\w+|__between")
_BY_ORDER = re.compile(r"arg_?m(in|ax)\w*|m(in|ax)_by")
_KEY = re.compile(r'\."([^"\\]*)"|\.(\w+)(?=[.\[]|$)|\[[-#*\d]+\]')


class Origin(NamedTuple):
    """Says that a value contains a field, or a part of it. The items of lists and maps do not count as a level.

    Attributes:
        field: The caller's number for the field.
        place: The lowercase names of the struct fields that lead to it in the value, or None if they are unknown.
        keys: The keys that were extracted from it as JSON. None stands for a key that is not constant.
        is_json: Whether DuckDB has it as JSON, as opposed to VARCHAR.
        is_part: Whether it was extracted as JSON, by keys or by positions in lists.
        calls: The functions that were applied to a padded field. None for a field without padding.
        alternatives: The texts that the value may have instead of a padded field. None stands for any text.
    """

    field: int
    place: tuple[str, ...] | None
    is_json: bool
    keys: tuple[str | None, ...] = ()
    is_part: bool = False
    calls: tuple[TextCall, ...] | None = None
    alternatives: frozenset[str | None] = frozenset()


Value: TypeAlias = frozenset[Origin]
Kind: TypeAlias = Literal["order", "equality", "literal", "mix", "cast", "call", "search", "argument", "result"]

_NONE: Value = frozenset()
_PARSED = Origin(-1, None, is_json=False)
"""Marks ordinary text that DuckDB has implicitly parsed as JSON."""


class Use(NamedTuple):
    """An operation on a field.

    Attributes:
        kind: `literal` is an equality with constant text, `mix` combines JSON with text that is parsed for the purpose,
            `cast` is an implicit cast, `search` looks for constant text anywhere in JSON, and `call` is any other
            function. A padded field also has `cast` for an explicit cast, `argument` where it is not the first operand
            of a call, and `result` in a computed result column.
        detail: The text of a literal, the serialised type of a cast, the pattern of a search, or a function's name.
        others: The fields in all operands of an equality, with None for an operand that has no field. An ordering has
            only that None, for which a constant JSON string does not count, and the padded fields. A call on a padded
            field has None unless all other operands are constant text.
        bounds: The constant numbers that the result of a cast is compared with.
        texts: The other operands of an equality, an ordering or a call, if all of them are constant text.
    """

    origin: Origin
    kind: Kind
    detail: str = ""
    others: frozenset[int | None] = frozenset()
    bounds: tuple[Decimal, ...] = ()
    texts: tuple[str, ...] = ()


def with_marked_casts(tree: Any) -> Any:
    """Marks the casts in a syntax tree. A plan omits casts to the same type, and does not show which are explicit."""
    if isinstance(tree, list):
        return list(map(with_marked_casts, tree))
    if not isinstance(tree, dict):
        return tree
    found = {field: with_marked_casts(value) for field, value in tree.items()}
    if tree.get("class") == "CAST" and any(column_path(one) or one.get("class") == "STAR" for one in nodes(tree)):
        return named(expression(f"CASE WHEN '{_EXPLICIT}' IS NOT NULL THEN a END", a=found), tree["alias"])
    return found


def uses_in(plan: Node, tables: Mapping[str, Mapping[str, Value]]) -> tuple[list[Use], list[Value]]:
    """Returns the uses and the result columns of a query with marked casts. `tables` has each table's columns."""
    tracer = _Tracer(tables)
    results = tracer.columns(plan)
    computed = [Use(one, "result") for value in results for one in sorted(value, key=str) if one.calls]
    return [*tracer.uses, *computed], results


class _Tracer:
    def __init__(self, tables: Mapping[str, Mapping[str, Value]]) -> None:
        self._tables = tables
        self._common: dict[int, list[Value]] = {}
        """The columns of each WITH clause."""
        self._outputs: dict[int, list[Value]] = {}
        """The columns of the operators that have a table index."""
        self.uses: list[Use] = []

    # --- operators ---

    def columns(self, operator: Node) -> list[Value]:
        """Returns the output columns of an operator."""
        children = operator["children"]
        if operator["type"].endswith("_CTE"):
            return self._with_clause(operator)
        inputs = [self.columns(one) for one in children]
        if "join_type" in operator:
            return self._join(operator, *inputs)
        found = _projected(self._own_columns(operator, inputs), operator.get("projection_map"))
        self._outputs[operator.get("table_index", -1)] = found
        return found

    def _with_clause(self, operator: Node) -> list[Value]:
        (first, second), index, count = operator["children"], operator["table_index"], len(self.uses)
        self._common[index] = self.columns(first)
        if operator["ctename"].startswith("__duckdb_delim_dedup"):  # These groups only save DuckDB repeated work.
            del self.uses[count:]
        if operator["type"] != "LOGICAL_RECURSIVE_CTE":
            return self.columns(second)
        for _ in range(len(self._common[index]) + 1):  # A round can move a field to one more column.
            self._common[index] = list(map(self._merged, zip(self._common[index], self.columns(second), strict=False)))
        return self._common[index]

    def _own_columns(self, operator: Node, inputs: list[list[Value]]) -> list[Value]:
        row, kind = [one for some in inputs for one in some], operator["type"].removeprefix("LOGICAL_")
        if kind == "EXPRESSION_GET":
            listed = ([self._value(one, row) for one in some] for some in operator["expressions"])
            return list(map(self._merged, zip(*listed, strict=True)))
        own = [self._value(one, row) for one in operator.get("expressions", ())]
        groups = self._keys(operator, row)
        match kind:
            case "GET":
                return self._scan(operator, row)
            case "PROJECTION":
                return own
            case "AGGREGATE_AND_GROUP_BY":
                return [*groups, *own, *[_NONE] * len(operator.get("grouping_functions", ()))]
            case "PIVOT":
                count, types = operator["bound_pivot"]["group_count"], operator["bound_pivot"]["types"]
                return [*row[:count], *[_NONE.union(*row[count:-1])] * (len(types) - count)]
            case "WINDOW" | "UNNEST":
                return [*row, *own]
            case "CTE_REF" if operator["cte_index"] in self._common:
                return self._common[operator["cte_index"]]
            case "UNION" | "EXCEPT" | "INTERSECT":
                pairs = list(zip(*inputs, strict=False))
                for pair in pairs if kind != "UNION" or not operator["setop_all"] else ():
                    self._equate(pair)
                return [_or_texts(self._merged(pair), [None for one in pair if not one]) for pair in pairs]
        return row if inputs else [_NONE] * len(operator.get("chunk_types", [None]))

    def _scan(self, operator: Node, row: list[Value]) -> list[Value]:
        """Returns the columns of a table, or of a table function whose arguments are `row`."""
        table = self._tables.get((operator.get("function_data") or {}).get("table", ""), {})
        given = _anywhere(_NONE.union(*row[: len(operator["input_table_types"])]))
        found = {}
        for at, (name, type) in enumerate(zip(operator["names"], operator["returned_types"], strict=True)):
            if _name(operator) == "unnest" and row:
                found[at] = row[0] if _has_text(type) else _NONE
            else:
                found[at] = table.get(name, _extracted(given, None) if _has_json(type) else _NONE)
        own = [found.get(one["index"], _NONE) for one in operator["column_indexes"]] or [_NONE]
        return [*own, *(row[at] for at in operator["projected_input"])]

    def _join(self, join: Node, left: list[Value], right: list[Value]) -> list[Value]:
        for one in join.get("conditions", ()):
            if one.get("right") is None:
                self._value(one["left"], [*left, *right])
            else:
                values = [self._value(one["left"], left), self._value(one["right"], right)]
                self._apply(one["comparison"], [one["left"], one["right"]], values)
        for one in filter(None, (join.get("condition"), join.get("predicate"))):
            self._value(one, [*left, *right])
        left, right = _projected(left, join["left_projection_map"]), _projected(right, join["right_projection_map"])
        sides = {"SEMI": left, "ANTI": left, "MARK": [*left, _NONE], "RIGHT_SEMI": right, "RIGHT_ANTI": right}
        return sides.get(join["join_type"], [*left, *right])

    def _keys(self, node: Node, row: Sequence[Value]) -> list[Value]:
        """Records what an operator, aggregate or window sorts, filters and groups by. Returns the latter."""
        for holder in (node, node.get("order_bys") or {}, node.get("order_by") or {}):
            for one in (*holder.get("orders", ()), *holder.get("arg_orders", ())):
                self._use(self._value(one["expression"], row), "order")
        for one in filter(None, (node.get("filter"), node.get("filters"))):
            self._value(one, row)
        listed = (one for field in ("groups", "distinct_targets", "partitions") for one in node.get(field, ()))
        found = [self._value(one, row) for one in listed]
        for value in found:
            self._equate([value])
        return found

    # --- expressions ---

    def _value(self, node: Node, row: Sequence[Value]) -> Value:
        found = self._computed(node, row)
        if not found or not _has_text(type := node.get("return_type")):
            return _NONE
        # Text that a function selects from a nested value, such as the key of a map, is not the JSON beside it.
        is_selected = node["type"] == "BOUND_FUNCTION" and _PASSING.fullmatch(_name(node)) and not _has_json(type)
        is_beside = is_selected and any(_has_json(one.get("return_type")) for one in node["children"])
        return frozenset(one for one in found if not one.is_json) if is_beside else found

    def _computed(self, node: Node, row: Sequence[Value]) -> Value:
        if node["type"] == "BOUND_REF":
            return _column(row, node["index"])
        if node["type"] == "BOUND_COLUMN_REF":
            output = self._outputs.get(node["binding"]["table_index"])
            return _column(output, node["binding"]["column_index"]) if output else _column(row, len(row))
        if node["type"] == "CASE_EXPR":
            return self._case(node, row)
        children = node.get("children") or ([node["child"]] if "child" in node else [])
        if _name(node) in ("array_extract", "list_extract") and _name(children[0]) == "string_split":
            operands = [*children[0]["children"], children[1]]  # The macro split_part expands to this.
            return self._apply("split_part", operands, [self._value(one, row) for one in operands])
        if len(children) == 2 and self._is_search(_name(node), children[0], _literal(children[1]), row):
            return _NONE
        others = [one for one in children if _number(one) is None]
        if _COMPARING.fullmatch(_name(node)) and [*map(_name, others)] == ["__cast"] and len(children) > 1:
            bounds = tuple(number for one in children if (number := _number(one)) is not None)
            if not _has_text(others[0]["return_type"]):
                return self._implicit_cast(others[0], self._value(others[0]["children"][0], row), bounds)
        values = [self._value(one, row) for one in children]
        self._keys(node, row)
        if node.get("aggregate_type") == "DISTINCT" or node.get("distinct"):
            self._equate(values[:1])
        if _name(node) == "__cast":
            return self._implicit_cast(node, values[0])
        return self._call(node, children, values) if any(values) else _NONE

    def _is_search(self, function: str, operand: Node, text: str | None, row: Sequence[Value]) -> bool:
        """Records the use if the call searches a JSON value, which may have been converted to one case first."""
        if text is None or operand.get("return_type", {}).get("id") != "VARCHAR":
            return False
        ignores_case = _name(operand) in ("lower", "upper", "lcase", "ucase")
        if (pattern := search_pattern(function, text, ignores_case=ignores_case)) is None:
            return False
        value = self._value(operand["children"][0] if ignores_case else operand, row)
        if is_json := all(one.is_json for one in value):
            self._use(value, "search", pattern)
        return is_json

    def _case(self, node: Node, row: Sequence[Value]) -> Value:
        checks = node["case_checks"]
        if _EXPLICIT in map(_literal, checks[0]["when_expr"].get("children", ())):
            operand = checks[0]["then_expr"]
            while _name(operand) == "__cast":
                [operand] = operand["children"]
            found = self._value(operand, row)
            if (padded := _padded(found)) and not _has_json(node["return_type"]):
                if node["return_type"]["id"] == "VARCHAR" == operand["return_type"]["id"]:
                    return _with_call(padded, "cast", ())
                self._use(padded, "cast", json.dumps(node["return_type"]))
            if node["return_type"]["id"] == "INTERVAL" and any(one.get("try_cast") for one in nodes(checks)):
                self._use(found, "cast", json.dumps(node["return_type"]))  # Text that DuckDB cannot parse gives NULL.
            if node["return_type"]["id"] != "VARCHAR" == operand["return_type"]["id"]:  # This takes a document apart.
                found = _extracted(found, None)
            return frozenset(
                one._replace(is_json=True) for one in found if _has_json(node["return_type"]) and not one.calls
            )
        for one in checks:
            self._value(one["when_expr"], row)
        branches = [*(one["then_expr"] for one in checks), node["else_expr"]]
        return self._one_of(branches, [self._value(one, row) for one in branches])

    def _one_of(self, branches: Sequence[Node], values: Sequence[Value]) -> Value:
        plain = (one for one, value in zip(branches, values, strict=True) if not value and _may_have_value(one))
        return _or_texts(self._merged(values), map(_literal, plain))

    def _implicit_cast(self, cast: Node, value: Value, bounds: tuple[Decimal, ...] = ()) -> Value:
        source, target = cast["children"][0].get("return_type"), cast["return_type"]
        if _has_json(target):
            is_parsed = _has_text(source) and not _has_json(source) and not value and _literal(cast) is None
            return frozenset([_PARSED]) if is_parsed else value
        if _has_text(target):  # The function that receives the text is the use.
            return value
        self._use(value, "cast", json.dumps(target), bounds=bounds)
        return _NONE

    def _call(self, call: Node, children: Sequence[Node], values: list[Value]) -> Value:
        name, last = _name(call), _literal(children[-1])
        if lambdas := [one for one in children if one["type"] == "LAMBDA"]:
            captured = values[children.index(lambdas[0]) + 1 :]
            result = self._value(lambdas[0]["lambda_expr"], [values[0]] * lambdas[0]["parameter_count"] + captured)
            return values[0] if "filter" in name else result
        if children[0].get("return_type", {}).get("id") == "STRUCT" and "extract" in name and last is not None:
            kept = (one for one in values[0] if not one.place or one.place[0] == last.lower())
            return frozenset(one._replace(place=one.place and one.place[1:]) for one in kept)
        if name == "struct_pack":
            names = [one["first"].lower() for one in call["return_type"]["type_info"]["child_types"]]
            pairs = ((key, one) for key, value in zip(names, values, strict=True) for one in value)
            return frozenset(one._replace(place=None if one.place is None else (key, *one.place)) for key, one in pairs)
        if name.startswith(("map_extract", "map_contains", "element_at")) and name != "map_contains_value":
            self._equate([values[1], _NONE])
            return values[0]
        if name in _EXTRACTING:
            is_index = "INT" in children[-1].get("return_type", {}).get("id", "")
            return _extracted(values[0], "$[0]" if is_index else last)
        if re.fullmatch(r"((list|array)_)?aggr(egate)?", name):
            name = _literal(children[1]) or name
        return self._apply(name, children, values)

    def _apply(self, name: str, children: Sequence[Node], values: list[Value]) -> Value:
        """Records the uses of a function or comparison, and returns what its result may contain."""
        if _PARSING.fullmatch(name):
            self._use(frozenset(one for value in values for one in value if one.calls), "result")
            return _NONE
        if name == "OPERATOR_COALESCE":
            return self._one_of(children, values)
        if _BY_ORDER.fullmatch(name):
            self._use(values[1], "order")
            return values[0]
        merged, type = self._merged(values), children[0].get("return_type", {}).get("id")
        operands = [_literal(one) for one, value in zip(children, values, strict=True) if not value]
        texts = () if None in operands else tuple(map(str, operands))
        if _ORDERING.fullmatch(name):
            pairs = zip(children, values, strict=True)
            is_alike = all(value or re.fullmatch(ORDERED_STRING, _literal(one) or "") for one, value in pairs)
            padded = _padded(merged)
            is_alike = is_alike and have_one_width([one.calls or () for one in padded])
            others: list[int | None] = [one.field for one in padded] if is_alike else [None]
            self._use(merged, "order", others=frozenset(others), texts=texts)
        elif _EQUATING.fullmatch(name) or (name == "contains" and type == "LIST"):
            self._equate(values, texts)
            for text in filter(None, map(_literal, children)):
                self._use(merged, "literal", text)
        elif not (_PASSING.fullmatch(name) or (name in _OF_LISTS and type == "LIST")):
            self._use(merged - _padded(merged), "call", name, texts=texts)
            self._use(_padded(_NONE.union(*values[1:])), "argument", name)
            if not (followed := _with_call(values[0], name, children[1:])):
                others = [] if len(texts) == len(children) - 1 else [None]
                self._use(_padded(values[0]), "call", name, frozenset(others), texts=texts)
            return followed
        return _anywhere(merged) if re.search("^struct_|^row$|entries|zip", name) else merged

    def _merged(self, values: Iterable[Value]) -> Value:
        if _PARSED in (found := _NONE.union(*values)):
            self._use(found, "mix")
        return found

    def _equate(self, values: Sequence[Value], texts: tuple[str, ...] = ()) -> None:
        fields: set[int | None] = set() if all(value - {_PARSED} for value in values) else {None}
        merged = _NONE.union(*values) - {_PARSED}
        if not have_one_width([one.calls or () for one in merged]):
            fields.add(None)
        self._use(merged, "equality", others=frozenset(fields.union(one.field for one in merged)), texts=texts)
        for one in () if texts else sorted(merged, key=str):
            for text in one.alternatives:
                self.uses.append(Use(one, "equality", others=frozenset([None]), texts=() if text is None else (text,)))

    def _use(
        self,
        value: Value,
        kind: Kind,
        detail: str = "",
        others: frozenset[int | None] = frozenset(),
        bounds: tuple[Decimal, ...] = (),
        texts: tuple[str, ...] = (),
    ) -> None:
        self.uses += [Use(one, kind, detail, others, bounds, texts) for one in sorted(value - {_PARSED}, key=str)]


def _padded(value: Value) -> Value:
    return frozenset(one for one in value if one.calls is not None and not one.is_json)


def _or_texts(value: Value, texts: Iterable[str | None]) -> Value:
    if not (padded := _padded(value)):
        return value
    added = frozenset(texts)
    return (value - padded) | {one._replace(alternatives=one.alternatives | added) for one in padded}


def _may_have_value(node: Node) -> bool:
    if _name(node) == "__cast":
        return _may_have_value(node["children"][0])
    return _literal(node) is not None or _name(node) not in ("VALUE_CONSTANT", "error")


def _with_call(value: Value, name: str, arguments: Sequence[Node]) -> Value:
    """Returns the padded fields whose padding may remain in the result of a function."""
    padded = _padded(value)
    if not padded or (call := text_call(name, list(map(_constant, arguments)))) is None:
        return _NONE
    return frozenset(one._replace(calls=(*(one.calls or ()), call)) for one in padded)


def _constant(node: Node) -> str | int | None:
    if (number := _number(node)) is not None:
        return int(number)
    return _literal(node) if _has_text(node.get("return_type") or node.get("value")) else None


def _column(row: Sequence[Value], index: int) -> Value:
    """Returns a column of a row. A column that an unknown operator has added may contain any of the row's fields."""
    return row[index] if index < len(row) else _anywhere(_NONE.union(*row))


def _projected(row: list[Value], indexes: Sequence[int] | None) -> list[Value]:
    return [_column(row, at) for at in indexes] if indexes else row


def _anywhere(value: Value) -> Value:
    return frozenset(one._replace(place=None) for one in value)


def _extracted(value: Value, path: str | None) -> Value:
    return frozenset(
        Origin(one.field, (), True, (*one.keys, *_keys_in(path)), is_part=True)
        for one in value - {_PARSED}
        if not one.calls
    )


def _keys_in(path: str | None) -> Iterator[str | None]:
    """Yields the keys of a JSON path or pointer, and None for a rest that is not understood."""
    if path is None or not path.startswith(("$", "/")):
        yield path
    elif path.startswith("/"):
        yield from (None if one.isdigit() or "~" in one else one for one in path.split("/")[1:])
    else:
        at = 1
        while found := _KEY.match(path, at):
            at = found.end()
            yield from (one for one in found.groups() if one is not None)
        if at < len(path):
            yield None


def _name(node: Node) -> str:
    is_named = "qname" in node and not node["type"].startswith("COMPARE_")
    return str(node["qname"]["path"][-1] if is_named else node["type"])


def _literal(node: Node) -> str | None:
    """Returns the text of a constant, or None for any other expression."""
    if _name(node) == "__cast":
        return _literal(node["children"][0])
    found = node["value"].get("value") if node["type"] == "VALUE_CONSTANT" else None
    return found if isinstance(found, str) else None


def _number(node: Node) -> Decimal | None:
    """Returns the value of a constant integer or decimal, or None for any other expression."""
    is_cast = _name(node) == "__cast"
    if not is_cast and node["type"] != "VALUE_CONSTANT":
        return None
    kind = node["return_type"] if is_cast else node["value"]["type"]
    if not re.fullmatch(r"\w*INT(EGER)?|DECIMAL", kind["id"]):
        return None
    scale = (kind.get("type_info") or {}).get("scale", 0)
    if is_cast:
        number = _number(node["children"][0])
        return number if number is not None and number.scaleb(scale) == int(number.scaleb(scale)) else None
    return Decimal(digits).scaleb(-scale) if type(digits := node["value"].get("value")) is int else None


def _has_text(type: Node | None) -> bool:
    return any(one.get("id") == "VARCHAR" for one in nodes(type))


def _has_json(type: Node | None) -> bool:
    return any(one.get("alias") == "JSON" for one in nodes(type))
