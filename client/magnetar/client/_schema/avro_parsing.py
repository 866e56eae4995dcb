"""Parses Avro schemas with fastavro, including valid schemas that some of its versions refuse.

Avro allows a `fixed` type of size 0, and stored messages may have one. fastavro 1.15 can read it, but not parse it.

Pure: this module does no I/O.
"""

from typing import Any

_EMPTY = "magnetar-empty"
"""Marks a `fixed` type of size 0, which has another size while fastavro parses it."""


def parse_avro(fastavro: Any, schema: Any, named: dict[str, Any], *, check_defaults: bool = True) -> Any:
    """Returns the parsed schema, and adds its named types to `named`. fastavro's exceptions propagate."""
    parsed = fastavro.parse_schema(_marked(schema), named_schemas=named, _ignore_default_error=not check_defaults)
    for definition in named.values():
        if definition.get(_EMPTY) is _EMPTY:
            del definition[_EMPTY]
            definition["size"] = 0
    return parsed


def _marked(part: Any) -> Any:
    if isinstance(part, list):
        return list(map(_marked, part))
    if not isinstance(part, dict):
        return part
    if part.get("type") == "fixed" and part.get("size") == 0:
        return {**part, "size": 1, _EMPTY: _EMPTY}
    marked = dict(part)
    for key in part.keys() & {"type", "fields", "items", "values"}:
        marked[key] = _marked(part[key])
    return marked
