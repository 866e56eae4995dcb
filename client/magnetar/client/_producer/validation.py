"""Validates messages before they are sent, and converts them to bytes."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeAlias, cast
from uuid import UUID

from magnetar.client.errors import InvalidArgument, MessageTooLarge
from magnetar.wire.columns import encode_properties
from magnetar.wire.idempotency import KEY_BYTES_MAX

MESSAGE_BYTES_MAX = 5 << 20
"""Maximum total size of one message's payload, key and properties, unless its topic's policy allows more."""

Key: TypeAlias = str | bytes | int | UUID
"""A message key. An integer or a UUID is sent as its text."""

IdempotencyKey: TypeAlias = str | int | UUID
"""An idempotency key. An integer or a UUID is the same key as its text."""

_BYTES = {bytes}
_BYTES_OR_NONE = {bytes, type(None)}

PROPERTIES_MAX = 0xFFFF
"""Maximum number of properties in a message, and maximum length of a property name in bytes."""

_NOT_TEXT = "properties must map str to str, both encodable as UTF-8"


def payload_bytes(payload: object) -> bytes:
    """Converts a bytes-like payload to bytes. Raises InvalidArgument for other types."""
    if isinstance(payload, bytes | bytearray | memoryview):
        return bytes(payload)
    if isinstance(payload, str):
        raise InvalidArgument("a payload must be bytes, not str: use text.encode()")
    if isinstance(payload, Mapping):
        raise InvalidArgument("a payload must be bytes, not a dict: create the producer with schema=dict or a model")
    raise InvalidArgument(f"a payload must be bytes (type=`{type(payload).__name__}`)")


def key_to_bytes(key: object) -> bytes:
    """Converts a key to the bytes that are sent. Raises InvalidArgument."""
    if isinstance(key, str):
        try:
            return key.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"a key cannot be encoded as UTF-8: {error.reason}") from None
    if isinstance(key, bytes | bytearray | memoryview):
        return bytes(key)
    if type(key) is int or isinstance(key, UUID):
        return str(key).encode()
    raise InvalidArgument(f"a key must be str or bytes, or an int or UUID (type=`{type(key).__name__}`)")


def checked_idempotency_key(idempotency_key: object, sequence: int | None = None) -> bytes:
    """Returns the encoded idempotency key of a message with this sequence. Raises InvalidArgument."""
    if not isinstance(idempotency_key, str | UUID) and type(idempotency_key) is not int:
        raise InvalidArgument(
            f"an idempotency key must be a str, an int or a UUID (type=`{type(idempotency_key).__name__}`)"
        )
    if sequence is not None:
        raise InvalidArgument("a message cannot have both a sequence and an idempotency key: pass one of them")
    if not 0 < len(encoded := key_to_bytes(idempotency_key)) <= KEY_BYTES_MAX:
        raise InvalidArgument(f"an idempotency key must have 1 to {KEY_BYTES_MAX} bytes (bytes=`{len(encoded)}`)")
    return encoded


def checked_properties(properties: Mapping[str, str]) -> dict[str, str]:
    """Returns a validated copy, so that the caller's later changes have no effect. Raises InvalidArgument."""
    encoded_properties(pairs := copied_properties(properties))
    return pairs


def copied_properties(properties: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy whose pairs are not validated yet. Raises InvalidArgument."""
    try:
        return dict(properties)
    except AttributeError, TypeError, ValueError:
        raise InvalidArgument(_NOT_TEXT) from None


def encoded_properties(properties: Mapping[str, str]) -> bytes:
    """Validates properties by encoding them. Returns b"" if there are none. Raises InvalidArgument."""
    pairs: dict[str, str] = {}
    try:
        pairs = dict(properties)  # Another thread could change the original between its count and its pairs.
        return encode_properties(pairs) if pairs else b""
    except AttributeError, TypeError, UnicodeError:
        problem = _NOT_TEXT
    except ValueError:
        if len(pairs) > PROPERTIES_MAX:
            problem = f"a message can have at most {PROPERTIES_MAX} properties (properties=`{len(pairs)}`)"
        else:
            problem = f"the name of a property must have at most {PROPERTIES_MAX} bytes" if pairs else _NOT_TEXT
    raise InvalidArgument(problem)


def property_column(properties: Mapping[str, str] | Iterable[Mapping[str, str] | None], count: int) -> list[bytes]:
    """Returns the encoded properties of `count` messages, given one mapping for all or one for each.

    Raises InvalidArgument.
    """
    if isinstance(properties, Mapping):
        return [encoded_properties(properties)] * count
    if not isinstance(properties, Iterable):
        raise InvalidArgument(f"properties must be a dict or a list of dicts (type=`{type(properties).__name__}`)")
    column = [b"" if own is None else encoded_properties(own) for own in properties]
    if len(column) != count:
        raise InvalidArgument(
            "properties must be one dict for all payloads, or have one entry for each payload "
            f"(properties=`{len(column)}` payloads=`{count}`)"
        )
    return column


def payload_column(payloads: Iterable[object]) -> list[bytes]:
    """Converts payloads to the bytes that are sent. Raises InvalidArgument."""
    values = list(payloads)
    # Most columns have one type, and checking that in C is faster than a Python call for each value.
    if _BYTES.issuperset(map(type, values)):
        return cast("list[bytes]", values)
    return [payload_bytes(payload) for payload in values]


def key_column(keys: Iterable[Key | None], payloads: Sequence[bytes]) -> list[bytes | None]:
    """Converts the keys of these payloads to the bytes that are sent. Raises InvalidArgument."""
    values = list(keys)
    try:
        as_they_are = _BYTES_OR_NONE.issuperset(map(type, values))
        column = cast("list[bytes | None]", values) if as_they_are else _encoded_keys(values)
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"a key cannot be encoded as UTF-8: {error.reason}") from None
    if len(column) != len(payloads):
        raise InvalidArgument(
            f"keys must have one entry for each payload (keys=`{len(column)}` payloads=`{len(payloads)}`)"
        )
    return column


def _encoded_keys(keys: Iterable[Key | None]) -> list[bytes | None]:
    return [None if key is None else key.encode() if type(key) is str else key_to_bytes(key) for key in keys]


def check_sizes(payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, check: Callable[[int], None]) -> None:
    """Calls `check` with the size of each payload and key that together exceed MESSAGE_BYTES_MAX."""
    longest = max(map(len, payloads), default=0)
    longest_key = max(map(len, filter(None, keys)), default=0) if keys is not None else 0
    if longest + longest_key <= MESSAGE_BYTES_MAX:
        return
    for payload, key in zip(payloads, keys or [None] * len(payloads), strict=True):
        if len(payload) + len(key or b"") > MESSAGE_BYTES_MAX:
            check(len(payload) + len(key or b""))


def too_large(size: int, limit: int = MESSAGE_BYTES_MAX, remedy: str = "") -> MessageTooLarge:
    return MessageTooLarge(
        f"payload, key and properties are too large together: split the message{remedy} (bytes=`{size}` "
        f"max_message_bytes=`{limit}`)"
    )
