"""Parses request bodies into messages and receipts.

Pure: this module does no I/O.
"""

import base64
import json
from codecs import BOM_UTF8
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import repeat
from operator import itemgetter
from typing import Any, NoReturn

from magnetar.client import InvalidArgument, MessageTooLarge
from magnetar.client._tooling.values import checked_idempotency_key
from magnetar.gateway.core.errors import shown
from magnetar.gateway.core.properties import combined
from magnetar.gateway.core.publishing import NewMessages
from magnetar.gateway.settings import PUBLISHED_MAX
from magnetar.text.position import parse_time
from magnetar.wire.idempotency import key_at, with_idempotency_key

JSON_LINES = frozenset(
    f"application/{prefix}{name}" for prefix in ("", "x-") for name in ("jsonl", "ndjson", "jsonlines", "json-lines")
)
"""JSON Lines has no registered media type, so programs use all of these."""
ENVELOPE_FIELDS = (
    "payload",
    "payload_base64",
    "key",
    "key_base64",
    "properties",
    "properties_base64",
    "event_time",
    "idempotency_key",
)
_KNOWN_FIELDS = frozenset(
    (*ENVELOPE_FIELDS, "id", "original_id", "publish_time", "redelivery_count", "failed_attempts", "receipt", "value")
)
"""The additional fields are ignored, so that a message that was read can be published again."""


def _reject_constant(name: str) -> NoReturn:
    """Rejects NaN and Infinity.

    Python reads and writes these values, but the JSON parsers of most consumers would fail on such a message.
    """
    raise InvalidArgument(f"JSON has no {name}: write null or a string instead")


_decode = json.JSONDecoder(parse_constant=_reject_constant).raw_decode
_scan = json.JSONDecoder(parse_constant=_reject_constant).scan_once  # type: ignore[attr-defined]
"""Returns a JSON value and the index of its end.

If there is no value, it raises StopIteration, which ends a `map` early.
"""


def messages_in(body: bytes, content_type: str, query: Mapping[str, Any]) -> NewMessages:
    """Returns the messages of a publish request. Raises InvalidArgument or MessageTooLarge."""
    key = None if query["key"] is None else query["key"].encode()
    properties, time = _properties(query["property"]), _time(query["event_time"])
    field = query["key_field"]
    if content_type.partition(";")[0].strip().lower() not in JSON_LINES:
        if query["envelope"] or field is not None:
            raise InvalidArgument("`envelope` and `key_field` need the header Content-Type: application/jsonl")
        payloads, keys = [body], None
    elif query["envelope"]:
        if key is not None or field is not None or properties or time:
            raise InvalidArgument("with `envelope`, each line has its own key, properties and event time")
        payloads, keys, *others = map(list, zip(*_parsed_lines(body, _envelope)[1], strict=True))
        own, times, idempotency_keys = (column if any(column) else None for column in others)
        return NewMessages(payloads, keys, own, times, idempotency_keys)
    elif field is None:
        payloads, keys = _parsed_lines(body, None)[0], None
    elif key is None:
        payloads, keys = _parsed_lines(body, lambda value: _key_in(value, field))
    else:
        raise InvalidArgument("set either `key` or `key_field`")
    count = len(payloads)
    return NewMessages(
        payloads,
        keys if key is None else [key] * count,
        [properties] * count if properties else None,
        [time] * count if time else None,
    )


def with_idempotency_header(new: NewMessages, values: Sequence[str]) -> NewMessages:
    """Applies the request's Idempotency-Key header, whose value may be in quotes. Raises InvalidArgument."""
    if not values:
        return new
    if len(values) > 1 or new.idempotency_keys:
        raise InvalidArgument("set either one Idempotency-Key header, or `idempotency_key` in the envelopes")
    [text] = values
    if not text.isascii():
        raise InvalidArgument(f"the header Idempotency-Key must be ASCII, such as a UUID (key=`{shown(text)}`)")
    text = text[1:-1] if len(text) > 1 and text[0] == text[-1] == '"' else text
    return replace(new, idempotency_keys=[key_at(text, index) for index in range(len(new.payloads))])


def receipts_in(body: bytes, field: str = "receipts") -> list[str]:
    """Returns the receipts in a body such as `{"receipts": ["..."]}`. Raises InvalidArgument."""
    try:
        value = json.loads(body)
    except ValueError, RecursionError:
        value = None
    receipts = value.get(field) if isinstance(value, dict) and len(value) == 1 else None
    if not isinstance(receipts, list) or not all(isinstance(receipt, str) for receipt in receipts):
        raise InvalidArgument(f'the body must be {{"{field}": ["RECEIPT", ...]}}, and options belong in the query')
    return receipts


def _parsed_lines[T](body: bytes, convert: Callable[[Any], T] | None) -> tuple[list[bytes], list[T]]:
    """Returns the lines that are not blank, and the converted JSON value of each."""
    lines = body.removeprefix(BOM_UTF8).rstrip(b"\n").split(b"\n", PUBLISHED_MAX)
    if b"\r" in body:
        lines = [line.removesuffix(b"\r") for line in lines]
    if len(lines) > PUBLISHED_MAX:
        raise MessageTooLarge(f"a request may have at most {PUBLISHED_MAX} lines: split it")
    if convert is None and _are_plain_json(lines):
        return lines, []
    kept, values = [], []
    for number, line in enumerate(lines, 1):
        if not line or line.isspace():
            continue
        try:
            text = line.decode().strip(" \t\r")
            value, end = _decode(text)
            if end < len(text):
                raise ValueError("the line has more than one value")
            if convert is not None:
                values.append(convert(value))
        except InvalidArgument as error:
            raise InvalidArgument(f"line {number}: {error}") from None
        except RecursionError:
            raise InvalidArgument(
                f"line {number} has too many levels of nested arrays or objects: flatten the value, or use another "
                "Content-Type to publish the body as one message"
            ) from None
        except ValueError:
            raise InvalidArgument(
                f"line {number} is not JSON in UTF-8: put one complete JSON value on each line, or use another "
                "Content-Type to publish the body as one message"
            ) from None
        kept.append(line)
    if not kept:
        raise InvalidArgument("the request has no messages")
    return kept, values


def _are_plain_json(lines: Sequence[bytes]) -> bool:
    """Returns whether each line is one JSON value without surrounding whitespace.

    This is the usual case, and checking it without a Python statement for each line takes half the time.
    """
    try:
        texts = list(map(bytes.decode, lines))
        return list(map(itemgetter(1), map(_scan, texts, repeat(0)))) == list(map(len, texts))
    except ValueError, RecursionError:
        return False


def _key_in(value: Any, field: str) -> bytes | None:
    key = value.get(field) if isinstance(value, dict) else None
    if type(key) not in (str, int):
        raise InvalidArgument(f"the key field must be a string or an integer (key_field=`{shown(field)}`)")
    return str(key).encode()


def _envelope(value: Any) -> tuple[Any, ...]:
    """Returns the payload, key, properties, event time and idempotency key in an envelope."""
    if not isinstance(value, dict) or not _KNOWN_FIELDS.issuperset(value):
        if isinstance(value, dict) and value.get("deleted") is True:
            raise InvalidArgument("the gateway cannot publish a tombstone: use the Python client or a Kafka client")
        raise InvalidArgument(f"an envelope must be an object with some of the fields {', '.join(ENVELOPE_FIELDS)}")
    if "value" in value and "id" not in value:
        raise InvalidArgument(f"an envelope must be an object with some of the fields {', '.join(ENVELOPE_FIELDS)}")
    payload, properties = _bytes_in(value, "payload"), value.get("properties")
    if payload is None:
        raise InvalidArgument("an envelope needs `payload` or `payload_base64`")
    if properties is None:
        properties = {}
    if not isinstance(properties, dict) or not all(isinstance(text, str) for text in properties.values()):
        raise InvalidArgument("`properties` must be an object whose values are strings")
    if (encoded := value.get("properties_base64")) is not None:
        properties = combined(properties, _decoded_values(encoded))
    if (idempotency_key := value.get("idempotency_key")) is not None:
        idempotency_key = checked_idempotency_key(idempotency_key).decode()
        if "id" in value:  # A message that was read and is published again is a copy, and never a repeat.
            properties, idempotency_key = with_idempotency_key(properties, idempotency_key), None
    return payload, _bytes_in(value, "key"), properties, _time(value.get("event_time")), idempotency_key


def _decoded_values(encoded: Any) -> dict[str, bytes]:
    try:
        return {name: base64.b64decode(text, validate=True) for name, text in encoded.items()}
    except AttributeError, TypeError, ValueError:
        raise InvalidArgument("`properties_base64` must be an object whose values are base64") from None


def _bytes_in(envelope: Mapping[str, Any], name: str) -> bytes | None:
    text, encoded = envelope.get(name), envelope.get(f"{name}_base64")
    if text is None and encoded is None:
        return None
    if isinstance(text, str) and encoded is None:
        return text.encode()
    if isinstance(encoded, str) and text is None:
        try:
            return base64.b64decode(encoded, validate=True)
        except ValueError:
            raise InvalidArgument(f"`{name}_base64` is not base64") from None
    raise InvalidArgument(f"set either `{name}` or `{name}_base64`, as a string")


def _properties(assignments: Sequence[str]) -> dict[str, str]:
    properties = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not equals or name in properties:
            raise InvalidArgument(f"a property must be NAME=VALUE, with a unique name (property=`{shown(assignment)}`)")
        properties[name] = value
    return properties


def _time(text: Any) -> datetime | None:
    if text is None:
        return None
    if not isinstance(text, str) or (time := parse_time(text)) is None:
        raise InvalidArgument(
            "an event time must look like 2026-12-20T13:00:00Z, with any + in a URL written as %2B "
            f"(event_time=`{shown(str(text))}`)"
        )
    return time
