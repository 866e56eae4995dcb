"""Serializes Pydantic models that have only numbers, texts and booleans, without decoding each value again.

If no validator, serializer, alias, constraint or setting takes part, consumers read back unchanged every value that has
exactly the type of its field. The exceptions are NaN and infinity, which become null, and very long integers.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from functools import lru_cache
from operator import contains, itemgetter
from types import NoneType
from typing import Any

COMBINATIONS_MAX = 1024
"""The number of combinations of types that are cached for one model. Each optional field doubles them."""

DIGITS_MAX = 4000
"""A shorter payload cannot hold an integer that Pydantic refuses to parse."""

_TYPES = {"str": str, "int": int, "float": float, "bool": bool}
_HARMLESS_KEYS = {
    *("type", "schema", "metadata", "ref", "cls", "config", "fields", "model_name", "frozen"),
    *("default", "default_factory", "default_factory_takes_data"),
}
"""The keys of Pydantic's core schemas that change no value. Any other key rules a model out, unless it is unused."""
_UNUSED: tuple[tuple[str, object], ...] = ("custom_init", False), ("root_model", False), ("computed_fields", [])
_HARMLESS_SETTINGS = {"title", "extra_fields_behavior", "strict", "from_attributes"}


class PlainModel:
    """Serializes the values of one model. `fields` has the types that each field accepts without a conversion."""

    def __init__(self, model: Any, fields: Mapping[str, set[type]]) -> None:
        self._model = model
        self._to_json = model.__pydantic_serializer__.to_json
        self._count = len(fields)
        self._values_of = itemgetter(*fields) if len(fields) > 1 else lambda values: (values[next(iter(fields))],)
        in_names = sum(name.count("null") for name in fields)

        @lru_cache(COMBINATIONS_MAX)
        def nulls_of(*types: type) -> int | None:
            return in_names + types.count(NoneType) if all(map(contains, fields.values(), types)) else None

        self._nulls_of = nulls_of
        """Returns how often "null" occurs in a payload whose values have these types, or None if a type is wrong."""

    def encoded(self, value: Any) -> bytes | None:
        """Returns the payload, or None unless consumers will certainly read the same value."""
        if type(value) is not self._model or len(fields := value.__dict__) != self._count or value.__pydantic_extra__:
            return None
        try:
            if (nulls := self._nulls_of(*map(type, self._values_of(fields)))) is None:
                return None
            data: bytes = self._to_json(value)
        except KeyError, ValueError:
            return None
        return data if len(data) < DIGITS_MAX and data.count(b"null") == nulls else None


def plain_model(model: Any) -> PlainModel | None:
    """Returns the serializer of a plain model, or None for any other model."""
    schema = getattr(model, "__pydantic_core_schema__", None)
    if (
        not isinstance(schema, dict)
        or not _is_plain(schema, "model")
        or not _is_plain(schema["schema"], "model-fields")
    ):
        return None
    is_overridden = {model.model_dump_json.__module__, model.model_validate_json.__module__} != {"pydantic.main"}
    if is_overridden or not _HARMLESS_SETTINGS.issuperset(schema.get("config", ())):
        return None
    fields = {name: _types_of(field) for name, field in schema["schema"]["fields"].items()}
    return PlainModel(model, fields) if fields and all(fields.values()) else None


def _types_of(schema: Mapping[str, Any]) -> set[type]:
    """Returns the types that a field accepts without a conversion, or no types if the field is not plain."""
    if _is_plain(schema, "model-field", "default"):
        return _types_of(schema["schema"])
    if _is_plain(schema, "nullable"):
        return (types := _types_of(schema["schema"])) and types | {NoneType}
    return {_TYPES[schema["type"]]} if _is_plain(schema, *_TYPES) else set()


def _is_plain(schema: Mapping[str, Any], *kinds: str) -> bool:
    return schema["type"] in kinds and all(item[0] in _HARMLESS_KEYS or item in _UNUSED for item in schema.items())
