"""Recognises a model that is part of a topic's union, so that a service can publish only its own classes.

Pure: this module does no I/O.
"""

import json
from typing import Any

_DEFINITION = "#/$defs/"


def is_part_of_union(own_text: str, union_text: str) -> bool:
    """Returns whether every value of the first JSON Schema is read as its own class under the second.

    The union must have the same definition of each class, and a constant field must tell the class from all other
    members. Without such a field, a consumer could read the value as an instance of another class.
    """
    try:
        own, union = json.loads(own_text), json.loads(union_text)
        members, definitions = _members(union), union["$defs"]
        if any(definitions.get(name) != definition for name, definition in own.get("$defs", {}).items()):
            return False
        classes = _members(own) or [{name: part for name, part in own.items() if name != "$defs"}]
        return all(one in members and sum(not _differ(one, other) for other in members) == 1 for one in classes)
    except ValueError, KeyError, TypeError, AttributeError:  # The schema was not derived from models.
        return False


def _members(schema: Any) -> list[Any]:
    references = [schema] if "$ref" in schema else schema.get("anyOf") or schema.get("oneOf") or ()
    return [schema["$defs"][one["$ref"].removeprefix(_DEFINITION)] for one in references]


def _differ(one: Any, other: Any) -> bool:
    """Returns whether two classes require different constants for the same field."""
    theirs = other.get("properties", {})
    return any(
        "const" in field and theirs.get(name, {}).get("const", field["const"]) != field["const"]
        for name, field in one.get("properties", {}).items()
    )
