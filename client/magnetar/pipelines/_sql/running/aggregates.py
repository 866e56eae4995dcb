"""Splits the aggregates of a query into the partials that `grouping.py` keeps, and an expression over these partials.

A *partial* is a sum, minimum or maximum from which an aggregate is computed. Partials are named by their position in
the query. The names are stored in the state, so they must not depend on anything but the text of the query.

Pure: this module does no I/O.
"""

from typing import Literal

from magnetar.pipelines._model.sql.running_forms import unsupported
from magnetar.pipelines._model.sql.syntax import Node, arguments, column, expression, fingerprint, named
from magnetar.pipelines._sql.running.grouping import ROWS, Partial


class Aggregates:
    """Collects the partials of one query.

    Args:
        operator: The name under which the partials are visible.

    Attributes:
        inputs: The select list that computes the values of the partials, and the distinct columns, from an input row.
    """

    def __init__(self, operator: str) -> None:
        self._operator = operator
        self.inputs = [named(expression("1"), ROWS)]
        self.partials = [Partial(ROWS, "sum")]
        self.distinct: list[str] = []
        self._names = {f"sum None {fingerprint(self.inputs[0])}": ROWS}

    def final(self, call: Node) -> Node:
        """Returns the expression over partials that equals an aggregate. Raises InvalidArgument."""
        name, given = call["function_name"], arguments(call)
        is_extreme = name not in ("count", "count_star", "count_if", "countif", "sum", "avg", "mean")
        has_two = name.startswith("arg") or name.endswith("_by")
        if len(given) > 1 + has_two or (call["order_bys"]["orders"] and (has_two or name == "any_value")):
            raise unsupported(f"this form of {name}()", "use arg_min(value, order), or QUALIFY for the top rows")
        value = given[0] if given else expression("1")
        if has_two:
            value = expression(
                "CASE WHEN a IS NOT NULL AND b IS NOT NULL THEN {'by': b, 'of': a} END", a=value, b=given[1]
            )
        if name in ("count_if", "countif", "bool_and", "bool_or"):
            value = expression("a::BOOLEAN", a=value)
        if call["filter"] is not None:
            value = expression("CASE WHEN b THEN a END", a=value, b=call["filter"])
        if is_extreme:
            found = self._partial("max" if "max" in name or name == "bool_or" else "min", value, None)
            return expression("struct_extract(a, 'of')", a=found) if has_two else found
        distinct = self._distinct(value) if call["distinct"] else None
        is_all = not given and call["filter"] is None
        count = self._partial("sum", value if is_all else expression("(a IS NOT NULL)::INTEGER", a=value), distinct)
        if name in ("count", "count_star"):
            return expression("coalesce(n, 0)::BIGINT", n=count)
        total = "s::DOUBLE / n::DOUBLE" if name in ("avg", "mean") else "s"
        return expression(f"CASE WHEN n > 0 THEN {total} END", n=count, s=self._partial("sum", value, distinct))

    def _partial(self, merge: Literal["sum", "min", "max"], value: Node, distinct: int | None) -> Node:
        id = f"{merge} {distinct} {fingerprint(value)}"
        if id not in self._names:
            self._names[id] = f"{merge}{len(self.partials)}"
            self.partials.append(Partial(self._names[id], merge, distinct))
            self.inputs.append(named(value, self._names[id]))
        return column(self._operator, self._names[id])

    def _distinct(self, value: Node) -> int:
        id = f"distinct {fingerprint(value)}"
        if id not in self._names:
            self._names[id] = f"distinct{len(self.distinct)}"
            self.distinct.append(self._names[id])
            self.inputs.append(named(value, self._names[id]))
        return self.distinct.index(self._names[id])
