"""Finds out how a query uses a field, by comparing DuckDB's plans of the query for two types of that field.

A call whose argument types differ between the two plans receives a value that is computed from the field. DuckDB's
binder thus resolves all aliases, subqueries and implicit casts. The query is never run.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._model.field_paths import FieldPath, path_text, with_types
from magnetar.pipelines._model.guards import Guard
from magnetar.pipelines._model.sql.syntax import nodes
from magnetar.pipelines._model.steps import SqlStep, TableInput
from magnetar.pipelines._model.value_types import ValueType
from magnetar.pipelines._sql.decimals import create_views, exact_query
from magnetar.pipelines._sql.opaque_fields import QueryInput, checked_guards

_UNKNOWN = "unknown"
"""Stands for the calls of a query whose plan is not available."""

_TYPE_DEPENDENT = {"//", "divide", "hash", "create_sort_key", _UNKNOWN}
"""Functions that return different values for 10 and 10.0, although they do not return text."""

_SELECTING = re.compile(r"(struct|array|list|map)_(extract\w*|element|transform|apply|keys)|element_at|arg_?m(in|ax).*")
"""Functions that return a part of an argument, and do not format the other parts."""

_COMPARISONS = {"=", "!=", "<>", "<", "<=", ">", ">=", "IS DISTINCT FROM", "IS NOT DISTINCT FROM", "__between"}
_PLACEHOLDERS = {"printf": re.compile(r"%[^%a-zA-Z]*[a-zA-Z]"), "format": re.compile(r"\{(?::[^{}]*)?\}")}


class Call(NamedTuple):
    """A call of a function or operator. Types are given as the JSON text that DuckDB serialises them to.

    Attributes:
        follows_aggregate: Whether the call processes the output of an aggregation instead of input rows.
    """

    name: str
    arguments: tuple[str, ...]
    returns: str
    follows_aggregate: bool


class Plan(NamedTuple):
    """The types of a query's results, and the calls that compute them."""

    results: list[str]
    calls: Counter[Call]


class Difference(NamedTuple):
    """What differs between two plans: the calls that only one of them has, and possibly the types of the results."""

    first: Counter[Call]
    second: Counter[Call]
    changes_results: bool

    @property
    def type_dependent(self) -> list[Call]:
        """The calls of the second plan that compute something else for another type, such as `//`."""
        return [call for call in self.second if call.name in _TYPE_DEPENDENT]

    @property
    def revealing(self) -> list[Call]:
        """The calls of the second plan that show the type in their value, which includes all conversions to text."""
        texts = {(call.name, call.returns) for call in self.first if re.search('"id": "(VARCHAR|BLOB)"', call.returns)}
        formatting = [call for call in self.second if (call.name, call.returns) in texts]
        return self.type_dependent + [call for call in formatting if not _SELECTING.fullmatch(call.name)]

    @property
    def computes(self) -> bool:
        """Whether the query does more than compare and copy the field. Arithmetic is exact for integers only."""
        names = {call.name for call in self.first} - _COMPARISONS - {"__cast"}
        return bool(self.revealing) or not all(map(_SELECTING.fullmatch, names))


class QueryPlans:
    """Compares the plans of one query for different types of one topic's fields.

    Args:
        columns: The columns of all topics that the query reads.
    """

    def __init__(
        self, connection: duckdb.DuckDBPyConnection, step: SqlStep, columns: Mapping[str, TopicColumns], topic: str
    ) -> None:
        self._connection, self._step, self._columns, self._topic = connection, step, columns, topic

    def fields(
        self, types: Mapping[FieldPath, tuple[ValueType, ValueType]], matters: Callable[[Difference], object]
    ) -> dict[FieldPath, Difference]:
        """Returns the fields for whose two types the plans have a difference that matters.

        All fields are tried at once, and then each half. Most queries have no such field, and need only two plans. A
        field is left out if the query is invalid for one of its types, because that is reported as an error.
        """
        if not types:
            return {}
        first, second = (self._plan({path: pair[at] for path, pair in types.items()}) for at in (0, 1))
        if first is not None and second is not None:
            found = Difference(first.calls - second.calls, second.calls - first.calls, first.results != second.results)
            if not matters(found):
                return {}
            if len(types) == 1:
                return dict.fromkeys(types, found)
        elif len(types) == 1:
            return {}
        items, middle = list(types.items()), len(types) // 2
        return self.fields(dict(items[:middle]), matters) | self.fields(dict(items[middle:]), matters)

    def rounding(self, types: Mapping[FieldPath, ValueType]) -> list[tuple[FieldPath | None, Guard]]:
        """Returns the JSON fields that the query rounds only with these types. The path is None in another topic."""
        if (changed := self._with_types(types))[self._topic].types == self._columns[self._topic].types:
            return []
        try:
            usual, found = (
                checked_guards(self._connection, self._step.query, list(inputs_of(self._step, columns)))
                for columns in (self._columns, changed)
            )
        except InvalidArgument:  # The field may hold decimals, or is text. No guard describes which values are rounded.
            return [(None, Guard(""))]
        fields = (one for declared in (False, True) for one in changed[self._topic].nested_fields(declared=declared))
        paths = {(self._topic, path_text(one.path)): one.path for one in fields}
        return [
            (paths.get((topic, guard.path)), guard)
            for topic, guards in found.items()
            for guard in guards - usual[topic]
            if guard.places is not None
        ]

    def _with_types(self, types: Mapping[FieldPath, ValueType]) -> Mapping[str, TopicColumns]:
        known = self._columns[self._topic]
        return {**self._columns, self._topic: replace(known, types=with_types(known.types, types))}

    def _plan(self, types: Mapping[FieldPath, ValueType]) -> Plan | None:
        columns = self._with_types(types)
        with self._connection.cursor() as cursor:
            try:
                tables = {one.name: one.types for one in inputs_of(self._step, columns)}
                create_views(cursor, tables)
                query, is_mirrored = self._step.query, reads_mirror(self._step, columns)
                has_decimals = is_mirrored or re.search("(?i)DECIMAL|NUMERIC", f"{query} {tables}")
                # An exact quotient is computed from text, which must not keep the integers of a file from widening.
                if has_decimals and not columns[self._topic].schema.has_decimals:
                    query = exact_query(cursor, query, is_mirrored=is_mirrored, widens=False)
                results = list(map(str, cursor.sql(query).types))
                [[text]] = cursor.execute("SELECT json_serialize_plan(?)", [query]).fetchall()
            except duckdb.Error:
                return None
        if (plans := json.loads(text).get("plans")) is None:  # Some table functions cannot be serialised.
            named = [str(type) for path, type in types.items() if path[0].lower() in self._step.query.lower()]
            return Plan(results, Counter([Call(_UNKNOWN, tuple(named), "", follows_aggregate=True)]))
        return Plan(results, Counter(call for plan in plans for call in _calls(plan)[0]))


def reads_mirror(step: SqlStep, columns: Mapping[str, TopicColumns]) -> bool:
    return any(columns[topic].is_mirrored for topic in step.topics if topic in columns)


def inputs_of(step: SqlStep, columns: Mapping[str, TopicColumns]) -> Iterator[QueryInput]:
    """Yields the name and the columns of each table that a query can read."""
    for one in step.inputs:
        types = columns[one.topic].types
        bounds = step.window_columns(one.name)
        types = {name: type for name, type in types.items() if name.lower() not in bounds} | bounds
        yield QueryInput(one.name, one.topic, columns[one.topic], types)
        if isinstance(one, TableInput) and one in step.histories:
            yield QueryInput(one.history, one.topic, columns[one.topic], types)


def _calls(operator: Mapping[str, Any]) -> tuple[list[Call], bool]:
    """Returns the calls of an operator and its inputs, and whether one of these operators aggregates rows."""
    inputs = [_calls(one) for one in operator.get("children", ())]
    follows = any(aggregates for _, aggregates in inputs)
    own = [call for one in nodes({**operator, "children": None}) for call in _expressions(one)]
    calls = [Call(*call, follows) for call in own] + [call for some, _ in inputs for call in some]
    return calls, follows or operator["type"] == "LOGICAL_AGGREGATE_AND_GROUP_BY"


def _expressions(node: Any) -> Iterator[tuple[str, tuple[str, ...], str]]:
    """Yields the name, the argument types and the return type of a node of a plan, if it is a call."""
    if "null_order" in node and "expression" in node:
        yield "ORDER BY", (_type_of(node["expression"]),), ""
    elif node.get("expression_class") == "BOUND_CONSTANT" and isinstance(text := node["value"].get("value"), str):
        yield "constant", (text,), _type_of(node)  # DuckDB replaces typeof() by a constant.
    elif "expression_class" in node and (name := "".join(node.get("qname", {}).get("path", ())[-1:])):
        arguments = tuple(map(_type_of, _formatted(name, node.get("children") or ())))
        if not all(one.startswith('{"id": "NULL"') for one in arguments):  # The views consist of casts of NULL.
            yield name, arguments, _type_of(node)


def _formatted(name: str, arguments: Sequence[Any]) -> Sequence[Any]:
    """Leaves out the arguments of `printf` and `format` whose placeholders, such as `%.2f`, require a fraction type."""
    if name not in _PLACEHOLDERS or not isinstance(text := arguments[0].get("value", {}).get("value"), str):
        return arguments
    placeholders = _PLACEHOLDERS[name].findall(text.replace("%%", ""))
    fixed = {at for at, one in enumerate(placeholders, 1) if one.rstrip("}")[-1] in "eEfFgG"}
    return [one for at, one in enumerate(arguments) if at not in fixed]


def _type_of(expression: Mapping[str, Any]) -> str:
    return json.dumps(expression.get("return_type") or expression.get("value", {}).get("type"))
