"""The conditions of a search on the properties and the fields of messages.

All conditions must match, except that a name with several `=` accepts each of its values, as in a subscription's
filter. The name of a field is its path, with dots between the names of nested fields. A message without the field
matches no condition on it. An array matches if one of its elements does, and matches `!=` if no element is equal.

`<`, `<=`, `>` and `>=` compare numbers if the condition has a number, and otherwise texts, such as ISO 8601 times.

Pure: this module does no I/O.
"""

import json
import operator
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

from magnetar.text.format import printable

_ORDERS: Mapping[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,6})?", re.ASCII)
_CONDITION = re.compile(
    r"""
    (?P<name>"[^"]+"|[^\s"'=<>!~*()\[\]]+)
    \s* (?P<operator>[<>!]?=|[<>]|(?<=")(?P<colon>:)) \s*
    (?P<value>"[^"]*"|(?![~'])[^\s"=<>,*]+|(?<![<>])(?<![<>]=)$)
    (?(colon),?)
    (?:\s+|$)
    """,
    re.VERBOSE,
)


class Condition(NamedTuple):
    """A comparison. Only `=` can have several values."""

    name: str
    operator: str
    values: tuple[str, ...]

    def accepts(self, found: Sequence[object]) -> bool:
        if self.operator in _ORDERS:
            return any(_is_ordered(one, self.operator, self.values[0]) for one in found)
        is_equal = any(_equals(one, text) for one in found for text in self.values)
        return is_equal if self.operator == "=" else bool(found) and not is_equal


type Conditions = Sequence[Condition]


def parse_conditions(text: str) -> Conditions:
    """Parses conditions that are separated by spaces. `"name": value,` stands for `=`. Raises ValueError."""
    equal: dict[str, list[str]] = {}
    others, rest = [], text.strip()
    while rest:
        if (found := _CONDITION.match(rest)) is None:
            raise ValueError(
                "a condition must be a name, one of = != < <= > >=, and a value: put a value with spaces or symbols in "
                f'double quotes, as in total>=10 name="Ann Lee" (condition=`{rest[:100]}`)'
            )
        name, value, rest = found["name"].strip('"'), found["value"].strip('"'), rest[found.end() :]
        if found["operator"] in ("=", ":"):
            equal.setdefault(name, []).append(value)
        else:
            others.append(Condition(name, found["operator"], (value,)))
    return [*(Condition(name, "=", tuple(values)) for name, values in equal.items()), *others]


def has_properties(conditions: Conditions, properties: Mapping[str, str]) -> bool:
    return all(one.accepts([properties[one.name]] if one.name in properties else []) for one in conditions)


def has_fields(conditions: Conditions, document: bytes) -> bool | None:
    """Returns whether a JSON document matches the conditions, or None if it is not JSON."""
    try:
        # Decimal keeps every digit, so that neighbouring ids differ.
        value = json.loads(document, parse_float=Decimal, parse_int=Decimal, parse_constant=str)
        return all(one.accepts(list(_at(value, one.name))) for one in conditions)
    except ValueError, ArithmeticError, RecursionError:
        return None


def _at(value: object, path: str | None) -> Iterator[object]:
    """Yields the values at a path, or the value itself for None. The name of a field may have dots of its own."""
    if isinstance(value, list):
        for element in value:
            yield from _at(element, path)
    elif path is None:
        yield value
    elif isinstance(value, dict):
        if path in value:
            yield from _at(value[path], None)
        for name, inner in value.items() if "." in path else ():
            if path.startswith(f"{name}."):
                yield from _at(inner, path[len(name) + 1 :])


def _number(value: object) -> Decimal | None:
    if isinstance(value, str) and _NUMBER.fullmatch(value):
        return Decimal(value)
    return value if isinstance(value, Decimal) else None


def _equals(value: object, text: str) -> bool:
    if isinstance(value, str):
        return text in (value, printable(value))
    if isinstance(value, Decimal):
        return value == _number(text)
    return (value is None or isinstance(value, bool)) and json.dumps(value) == text


def _is_ordered(value: object, order: str, text: str) -> bool:
    if (limit := _number(text)) is None:
        return isinstance(value, str) and _ORDERS[order](value, text)
    return (number := _number(value)) is not None and _ORDERS[order](number, limit)
