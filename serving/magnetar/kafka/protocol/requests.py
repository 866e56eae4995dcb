"""Bytes of a connection as requests, and answers as bytes. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.wire.kafka.codec import MalformedMessage, decode_request, encode_response, read_uvarint
from magnetar.wire.kafka.tables import MESSAGES

FRAME_BYTES_MAX = 32 << 20
HEADER_TAGS_MAX = 100
HEADER_BYTES = 8
"""API key, version and correlation id: the least that a frame has."""


class Frame(NamedTuple):
    """A request as it came: `data[start:end]`, without its length."""

    data: bytes | bytearray
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


class Frames:
    """Cuts what a connection receives into frames. `missing`: bytes until the next frame is whole, at least 1."""

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.missing = 4
        self._begun = bytearray()

    @property
    def arrived_bytes(self) -> int:
        """How much of the next frame has arrived."""
        return len(self._begun)

    def feed(self, received: bytes) -> list[Frame]:
        """Returns the frames that are complete. Raises MalformedMessage."""
        self.missing -= len(received)
        data: bytes | bytearray = received
        if self._begun or self.missing > 0:
            self._begun += received
            if self.missing > 0:
                return []
            data = self._begun  # Not copied: the frame keeps it, and the next one begins another.
        found, at, size = [], 0, len(data)
        while size - at >= 4:
            length = int.from_bytes(data[at : at + 4], "big", signed=True)
            if not HEADER_BYTES <= length <= self.frame_bytes_max:
                raise MalformedMessage(f"a request has {length} bytes, not {HEADER_BYTES} to {self.frame_bytes_max}")
            if size - at < 4 + length:
                self.missing = 4 + length - (size - at)
                break
            found.append(Frame(data, at + 4, at + 4 + length))
            at += 4 + length
        else:
            self.missing = 4 - (size - at)
        self._begun = bytearray(memoryview(data)[at:])
        return found


class RequestHeader(NamedTuple):
    key: int
    version: int
    correlation_id: bytes
    client_id: str
    body_at: int


def read_header(frame: Frame) -> RequestHeader:
    """`client_id` and `body_at` are empty if we do not have this API and version. Raises MalformedMessage."""
    data, at, end = frame
    key, version = int.from_bytes(data[at : at + 2], "big"), int.from_bytes(data[at + 2 : at + 4], "big")
    correlation_id = bytes(data[at + 4 : at + 8])
    if not is_known(key, version):
        return RequestHeader(key, version, correlation_id, "", 0)
    at += 10
    length = int.from_bytes(data[at - 2 : at], "big", signed=True)
    client_id = data[at : at + max(length, 0)].decode(errors="replace")
    at += max(length, 0)
    if version >= MESSAGES[key].flexible_from:
        at = _after_tags(data, at, end)
    if at > end:
        raise MalformedMessage("the header of a request is truncated")
    return RequestHeader(key, version, correlation_id, client_id, at)


def _after_tags(data: bytes | bytearray, at: int, end: int) -> int:
    try:
        count, at = read_uvarint(data, at)
        if count > HEADER_TAGS_MAX:
            raise MalformedMessage(f"the header of a request has {count} tagged fields, not 0 to {HEADER_TAGS_MAX}")
        while count > 0 and at <= end:
            _tag, at = read_uvarint(data, at)
            size, at = read_uvarint(data, at)
            at += size
            count -= 1
    except IndexError:
        raise MalformedMessage("the header of a request is truncated") from None
    return at


def is_known(key: int, version: int) -> bool:
    """Whether there are tables for this API in this version."""
    messages = MESSAGES.get(key)
    return messages is not None and messages.lowest <= version <= messages.highest


def read_body(frame: Frame, header: RequestHeader) -> dict[str, Any]:
    """Raises MalformedMessage."""
    return decode_request(header.key, header.version, frame.data, header.body_at, frame.end)


def written_response(header: RequestHeader, response: dict[str, Any]) -> list[Any]:
    """The answer as buffers, with its length before it."""
    return _written(header, header.version, response)


def unsupported_version(header: RequestHeader) -> list[Any]:
    """The answer to ApiVersions in a version that we do not have: clients then ask in one that we name."""
    messages = MESSAGES[ApiKey.API_VERSIONS]
    offered = {"api_key": ApiKey.API_VERSIONS, "min_version": messages.lowest, "max_version": messages.highest}
    return _written(header, 0, {"error_code": 35, "api_keys": [offered]})


def _written(header: RequestHeader, version: int, response: dict[str, Any]) -> list[Any]:
    pieces = encode_response(header.key, version, response)
    # The header of this one answer never has tags, since the client may not know that the broker understands them.
    tags = b"\0" if version >= MESSAGES[header.key].flexible_from and header.key != ApiKey.API_VERSIONS else b""
    size = 4 + len(tags) + sum(map(len, pieces))
    return [size.to_bytes(4, "big") + header.correlation_id + tags, *pieces]
