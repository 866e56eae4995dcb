"""Text handling that is common to all schema languages.

Pure: this module does no I/O.
"""

import json
import math
from dataclasses import dataclass
from typing import Any

from magnetar.metadata.model.schema_records import SchemaType

SCHEMA_BYTES_MAX = 512 << 10
REASON_CHARACTERS_MAX = 300


class InvalidSchema(ValueError):
    """The text is not a schema of its type. The message is one line."""


@dataclass(frozen=True, slots=True)
class SchemaText:
    """The text of a schema.

    Attributes:
        named: The name and text of each referenced schema, listed after the schemas that it references in turn.
    """

    type: SchemaType
    text: str
    named: tuple[tuple[str, str], ...] = ()
    may_rename: bool = False
    """Whether a comparison ignores the names of Avro records outside unions, as Pulsar does."""


@dataclass(frozen=True, slots=True)
class Canonical:
    """A valid schema in the forms that the registry stores and compares.

    Attributes:
        text: The text to store.
        identity: Schemas with the same identity get the same id.
        normalized: Schemas with the same normalized form count as equal in requests with `normalize`.
        descriptor: The serialized FileDescriptorProto of a Protobuf schema.
        lookup_form: The normalized form of a Protobuf schema, without the positions of its maps.
    """

    text: str
    identity: str
    normalized: str
    descriptor: bytes = b""
    lookup_form: str = ""

    @property
    def size_bytes(self) -> int:
        return sum(map(len, (self.text, self.identity, self.normalized, self.descriptor, self.lookup_form)))


def invalid(type: SchemaType, why: object) -> InvalidSchema:
    """Returns an InvalidSchema error. The reason is truncated, because it may quote the schema's text."""
    return InvalidSchema(f"this is not a valid {type.value} schema: {one_line(str(why), REASON_CHARACTERS_MAX)}")


def one_line(text: str, characters_max: int) -> str:
    """Truncates text to one line and escapes control characters, because names in schemas are user input."""
    line = " ".join(text.split())
    shown = "".join(one if one.isprintable() else ascii(one)[1:-1] for one in line[:characters_max])
    return f"{shown}..." if len(line) > characters_max else shown


def parsed_json(type: SchemaType, text: str) -> Any:
    """Parses the text of a schema as JSON. Raises InvalidSchema."""
    try:
        return json.loads(text, parse_constant=_reject_constant, parse_float=_finite)
    except RecursionError:
        raise invalid(type, "it is nested too deeply") from None
    except ValueError as error:
        raise invalid(type, error) from None


def compact_json(type: SchemaType, value: Any, *, sort_keys: bool = False) -> str:
    """Returns compact JSON, which is identical for schemas that differ only in whitespace. Raises InvalidSchema."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, sort_keys=sort_keys)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise invalid(type, "it contains an unpaired surrogate, which is not valid Unicode") from None
    return text


def _reject_constant(constant: str) -> Any:
    raise ValueError(f"{constant} is not a JSON number")


def _finite(text: str) -> float:
    value = float(text)
    if not math.isfinite(value):
        raise ValueError(f"a number is too large: {text[:40]}")
    return value
