"""Parses the properties that users give to a message.

Pure: this module does no I/O.
"""

from collections.abc import Iterable


def parse_properties(assignments: Iterable[str]) -> dict[str, str]:
    """Parses texts of the form NAME=VALUE. Raises ValueError."""
    properties: dict[str, str] = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not name or not equals:
            raise ValueError(f"{assignment[:100]!r} is not a property: use NAME=VALUE, such as type=paid")
        if name in properties:
            raise ValueError(f"the property {name[:100]!r} is given twice: a message has one value for each name")
        properties[name] = value
    return properties
