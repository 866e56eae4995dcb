"""Builds the SQL that converts the rows of open windows to wider types.

The converted rows equal the rows that a restart would read from the topic with the wider types.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Mapping

import pyarrow as pa

from magnetar.pipelines._model.converters import to_array
from magnetar.pipelines._model.json_values import from_json, json_text
from magnetar.pipelines._model.topic_schema import NO_RULES, Shape
from magnetar.pipelines._model.value_types import BLOB, JSON, NULL, ValueType, fields_of, quoted, type_name


def retyped_rows(old: pa.Schema, new: pa.Schema, shape: Shape, skipped: Collection[str]) -> list[str]:
    """Returns a select list that computes the columns of `new`, except the skipped ones, from the columns of `old`."""
    known = {field.name: field.type for field in old}
    return [
        f"{_field('', known, field, shape, 0)} AS {quoted(field.name)}" for field in new if field.name not in skipped
    ]


def _field(prefix: str, known: Mapping[str, ValueType], field: pa.Field, shape: Shape, depth: int) -> str:
    rules = shape.fields.get(field.name, NO_RULES)
    for name in (field.name, *(alias for alias in rules.aliases if alias not in shape.fields)):
        if name in known:
            return _retyped(prefix + quoted(name), known[name], field.type, rules, depth)
    default = from_json(json_text(rules.default[0])) if rules.default else None
    fits = not to_array(field.type, [default], field.name)[1]
    return _literal(default if fits else None, field.type)


def _retyped(value: str, old: ValueType, new: ValueType, shape: Shape, depth: int) -> str:
    item, inner = f"_item{depth}", shape.items or NO_RULES
    if old == new:
        return value
    if old == NULL:
        return _literal(None, new)
    if new == JSON:
        return f"to_json({value})"
    if pa.types.is_struct(new) and (known := fields_of(old)) is not None:
        fields = (f"{quoted(one.name)} := {_field(f'({value}).', known, one, shape, depth)}" for one in new)
        return f"CASE WHEN {value} IS NOT NULL THEN struct_pack({', '.join(fields)}) END"
    if pa.types.is_list(new):
        converted = _retyped(item, old.value_type, new.value_type, inner, depth + 1)
        return f"list_transform({value}, lambda {item}: {converted})"
    if pa.types.is_map(new):
        converted = _retyped(item, old.item_type, new.item_type, inner, depth + 1)
        return f"map(map_keys({value}), list_transform(map_values({value}), lambda {item}: {converted}))"
    return f"CAST({value} AS {type_name(new)})"


def _literal(value: object, type: ValueType) -> str:
    """Returns an expression for a value in its JSON form.

    The value is written in hexadecimal, which rules out SQL injection.
    """
    if value is None:
        return f"CAST(NULL AS {type_name(type)})"
    if type == BLOB:
        return f"unhex('{bytes.fromhex(str(value)).hex()}')"
    text = value if isinstance(value, str) and type != JSON else json_text(value)
    source = f"decode(unhex('{text.encode().hex()}'))"
    return f"CAST({source}{'::JSON' if pa.types.is_nested(type) else ''} AS {type_name(type)})"
