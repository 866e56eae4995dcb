"""Parses the bytes of a connection into requests, and encodes responses.

Pure: this module does no I/O.
"""

from typing import Any, NamedTuple

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.wire.kafka.codec import MalformedMessage, decode_request, encode_response, read_uvarint
from magnetar.wire.kafka.tables import MESSAGES

BUFFERS_MAX = 100_000
"""A response with more buffers is joined into one. uvloop closes the connection if a write has a million or so."""
JOINED_BYTES_MAX = 64 << 10
"""A response up to this size is joined into one buffer, which is faster than writing its many small pieces."""
FRAME_BYTES_MAX = 100 << 20
"""As in Kafka. A request can have batches for several partitions."""
HUGE_BYTES = 32 << 20
"""Only a Produce request may be larger than this."""
HEADER_TAGS_MAX = 100
HEADER_BYTES = 8
"""The minimum size of a frame: the API key, the API version and the correlation id."""


class Frame(NamedTuple):
    """A request as it was received: `data[start:end]`, without the length prefix."""

    data: bytes | bytearray
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


class Frames:
    """Splits the bytes that a connection receives into frames.

    `missing` is the number of bytes still needed to complete the next frame, and is at least 1.
    """

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.missing = 4
        self._begun = bytearray()

    @property
    def arrived_bytes(self) -> int:
        """The number of bytes of the next frame that have arrived."""
        return len(self._begun)

    def feed(self, received: bytes) -> list[Frame]:
        """Returns the frames that are complete. Raises MalformedMessage."""
        self.missing -= len(received)
        data: bytes | bytearray = received
        if self._begun or self.missing > 0:
            self._begun += received
            if self.missing > 0:
                return []
            data = self._begun  # Not copied: the frame keeps this buffer, and the next frame gets a new one.
        found, at, size = [], 0, len(data)
        while size - at >= 4:
            length = int.from_bytes(data[at : at + 4], "big", signed=True)
            if not HEADER_BYTES <= length <= self.frame_bytes_max:
                raise MalformedMessage(
                    f"the request size is out of range (bytes=`{length}` min=`{HEADER_BYTES}` "
                    f"max=`{self.frame_bytes_max}`)"
                )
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
    """Parses the request header. Raises MalformedMessage.

    `client_id` is empty and `body_at` is 0 if the broker does not support this API version.
    """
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
            raise MalformedMessage(
                f"the request header has too many tagged fields (count=`{count}` max=`{HEADER_TAGS_MAX}`)"
            )
        while count > 0 and at <= end:
            _tag, at = read_uvarint(data, at)
            size, at = read_uvarint(data, at)
            at += size
            count -= 1
    except IndexError:
        raise MalformedMessage("the header of a request is truncated") from None
    return at


def is_known(key: int, version: int) -> bool:
    """Returns whether the codec has a schema for this version of the API."""
    messages = MESSAGES.get(key)
    return messages is not None and messages.lowest <= version <= messages.highest


def read_body(frame: Frame, header: RequestHeader) -> dict[str, Any]:
    """Decodes the request body. Raises MalformedMessage."""
    return decode_request(header.key, header.version, frame.data, header.body_at, frame.end)


def written_response(header: RequestHeader, response: dict[str, Any]) -> list[Any]:
    """Encodes the response as a list of buffers, including the length prefix."""
    return _written(header, header.version, response)


def unsupported_version(header: RequestHeader) -> list[Any]:
    """Encodes the response to an unsupported ApiVersions version. Clients retry with a version that it lists."""
    messages = MESSAGES[ApiKey.API_VERSIONS]
    offered = {"api_key": ApiKey.API_VERSIONS, "min_version": messages.lowest, "max_version": messages.highest}
    return _written(header, 0, {"error_code": 35, "api_keys": [offered]})


def _written(header: RequestHeader, version: int, response: dict[str, Any]) -> list[Any]:
    pieces = encode_response(header.key, version, response)
    body_bytes = sum(map(len, pieces))
    if len(pieces) > BUFFERS_MAX or body_bytes <= JOINED_BYTES_MAX:
        pieces = [b"".join(pieces)]
    # An ApiVersions response header never has tagged fields, because the client does not know yet whether the broker
    # supports tagged fields.
    tags = b"\0" if version >= MESSAGES[header.key].flexible_from and header.key != ApiKey.API_VERSIONS else b""
    size = 4 + len(tags) + body_bytes
    return [size.to_bytes(4, "big") + header.correlation_id + tags, *pieces]
