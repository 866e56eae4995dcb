"""Converts between the registry's records and the JSON of Confluent's API. Parsers raise SchemaProblem.

Pure: this module does no I/O.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from magnetar.metadata.model.schema_records import (
    SCHEMA_ID_MAX,
    Compatibility,
    RegistryMode,
    SchemaRecord,
    SchemaReference,
    SchemaType,
    SubjectSettings,
)
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.identity import checked_guid, checked_metadata, guid_of
from magnetar.schema_registry.schema_text import one_line

ITEMS_MAX = 10_000
"""Maximum number of items in one response."""
UNSUPPORTED_CONFIG = (
    "alias", "compatibilityGroup", "defaultMetadata", "overrideMetadata", "defaultRuleSet", "overrideRuleSet",
    "validateFields", "validateRules",
)  # fmt: skip

_INTEGER = re.compile(r"-?[0-9]{1,10}")


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """A request whose body has been read.

    Attributes:
        parameters: The decoded variables of the path.
        repeated: All values of the query parameters that may be repeated.
    """

    method: str
    path: str
    parameters: Mapping[str, str]
    query: Mapping[str, str]
    repeated: Mapping[str, Sequence[str]]
    body: bytes
    authorization: str
    peer: str
    is_encrypted: bool

    def is_set(self, name: str) -> bool:
        return self.query.get(name, "").lower() == "true"

    @property
    def subject(self) -> str:
        return self.parameters.get("subject", "")

    @property
    def version(self) -> int:
        """The version in the path, or 0 for the latest."""
        text = self.parameters["version"].strip().lower()
        if text in ("latest", "-1"):
            return 0
        if not _INTEGER.fullmatch(text) or not 0 < int(text) <= SCHEMA_ID_MAX:
            raise SchemaProblem(
                RegistryCode.INVALID_VERSION, f"the version must be `latest` or a number from 1 to {SCHEMA_ID_MAX}"
            )
        return int(text)

    @property
    def schema_id(self) -> int:
        return _integer(self.parameters["id"], RegistryCode.NO_SCHEMA)

    @property
    def pinned_ids(self) -> list[int]:
        return [_integer(one, RegistryCode.NO_SCHEMA) for one in self.parameters["pinned"].split("-")]

    @property
    def page(self) -> slice:
        """The items that `offset` and `limit` select. A negative limit means the maximum."""
        offset = max(_integer(self.query.get("offset") or "0", RegistryCode.NO_PATH), 0)
        limit = _integer(self.query.get("limit") or "-1", RegistryCode.NO_PATH)
        return slice(offset, offset + (limit if 0 < limit < ITEMS_MAX else ITEMS_MAX))

    def fields(self) -> Mapping[str, Any]:
        try:
            parsed = json.loads(self.body)
        except ValueError, RecursionError:
            parsed = None
        if not isinstance(parsed, dict):
            raise SchemaProblem(RegistryCode.INVALID_SCHEMA, "the body of the request is not a JSON object")
        return parsed


def _integer(text: str, code: RegistryCode) -> int:
    if not _INTEGER.fullmatch(text):
        raise SchemaProblem(code, f"an integer is expected (value=`{one_line(text, 40)}`)")
    return int(text)


def parse_schema(fields: Mapping[str, Any]) -> SchemaRecord:
    text, rules = fields.get("schema"), fields.get("ruleSet")
    if not isinstance(text, str):
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, 'the request needs `schema`, as a string: {"schema": "..."}')
    if any(rules.values()) if isinstance(rules, dict) else rules:
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, "schema rules are not supported: omit `ruleSet`")
    try:
        type = SchemaType(str(fields.get("schemaType") or "AVRO").upper())
        references = tuple(map(_reference, fields.get("references") or ()))
    except ValueError, TypeError, KeyError, OverflowError:
        raise SchemaProblem(
            RegistryCode.INVALID_SCHEMA,
            "`schemaType` must be AVRO, JSON or PROTOBUF, and each of `references` needs name, subject and version",
        ) from None
    metadata = checked_metadata(json.dumps(fields["metadata"]) if fields.get("metadata") else "")
    return SchemaRecord(type, text, references, metadata, checked_guid(str(fields.get("guid") or "")))


def _reference(fields: Mapping[str, Any]) -> SchemaReference:
    """Parses a schema reference.

    Raises ValueError if its name has a lone surrogate, which JSON allows but the store does not.
    """
    version = int(fields["version"])
    return SchemaReference(
        str(fields["name"]).encode().decode(), str(fields["subject"]), 0 if version == -1 else version
    )


def parse_wanted(fields: Mapping[str, Any], name: str) -> int:
    """Returns the `id` or `version` that a registration asks for, or 0. Some clients send -1 or 0 for none."""
    return max(_integer(str(fields.get(name) or 0), RegistryCode.INVALID_SCHEMA), 0)


def parse_config(fields: Mapping[str, Any]) -> tuple[SubjectSettings, list[str]]:
    """Returns the requested settings and their names. Settings that the request omits stay as they are."""
    if unsupported := [name for name in UNSUPPORTED_CONFIG if fields.get(name)]:
        raise SchemaProblem(RegistryCode.NOT_PERMITTED, f"`{unsupported[0]}` is not supported: omit it")
    level, normalize = fields.get("compatibility"), fields.get("normalize")
    if normalize is not None and not isinstance(normalize, bool):
        raise SchemaProblem(RegistryCode.INVALID_COMPATIBILITY, "`normalize` must be true or false")
    names = [name for name in ("compatibility", "normalize") if fields.get(name) is not None]
    if not names or (level is not None and str(level).upper() not in Compatibility.__members__):
        known = ", ".join(Compatibility.__members__)
        raise SchemaProblem(RegistryCode.INVALID_COMPATIBILITY, f"`compatibility` must be one of {known}")
    return SubjectSettings(None if level is None else Compatibility(level.upper()), normalize), names


def parse_mode(fields: Mapping[str, Any]) -> RegistryMode:
    name = str(fields.get("mode")).upper()
    if name not in RegistryMode.__members__:
        raise SchemaProblem(RegistryCode.INVALID_MODE, f"`mode` must be one of {', '.join(RegistryMode.__members__)}")
    return RegistryMode(name)


def schema_json(schema_id: int, schema: SchemaRecord, text: str) -> dict[str, Any]:
    """Formats a schema. The type is omitted for Avro: it is the default, and some clients do not know the field."""
    result: dict[str, Any] = {"schema": text, "guid": guid_of(schema_id, schema)}
    if schema.type is not SchemaType.AVRO:
        result["schemaType"] = schema.type.value
    if schema.references:
        result["references"] = [
            {"name": one.name, "subject": one.subject, "version": one.version} for one in schema.references
        ]
    if schema.metadata:
        result["metadata"] = json.loads(schema.metadata)
    return result


def config_json(compatibility: Compatibility | None, normalize: bool | None, level_name: str) -> dict[str, Any]:
    fields = {level_name: compatibility and compatibility.value, "normalize": normalize}
    return {name: value for name, value in fields.items() if value is not None}


def error_body(code: int, message: str) -> bytes:
    return json.dumps({"error_code": code, "message": message}).encode()
