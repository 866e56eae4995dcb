"""Support for HTTP paths other than metrics and probes, which a server role handles in its event loop."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from email.message import Message
from io import BufferedIOBase
from typing import Protocol, TypeAlias
from urllib.parse import parse_qsl, unquote

RESPONSE_S = 9.0
"""The handler timeout. It is shorter than the connection's deadline, so that the client gets a response."""
PIECE_BYTES = 64 << 10

HttpResponse: TypeAlias = tuple[int, str, bytes]
"""Status, content type and body."""


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """An HTTP request.

    Attributes:
        path: The decoded path segments.
        authorization: The value of the Authorization header.
    """

    method: str
    path: tuple[str, ...]
    query: Mapping[str, str]
    body: bytes
    authorization: str
    peer: str
    is_encrypted: bool


class HttpApi(Protocol):
    """A handler for additional HTTP paths. `words` holds the first segment of each path that it serves."""

    words: frozenset[str]
    body_bytes_max: int

    async def response(self, request: HttpRequest) -> HttpResponse: ...


class HttpRequestError(Exception):
    """An error before the request was fully read. `unread` is the number of bytes that the client will still send."""

    def __init__(self, status: int, message: str, unread: int = 0) -> None:
        super().__init__(message)
        self.response = status, "application/json", json.dumps({"error_code": status, "message": message}).encode()
        self.unread = unread


def read_body(headers: Message[str, str], source: BufferedIOBase, bytes_max: int) -> bytes:
    """Raises HttpRequestError."""
    if headers.get("Transfer-Encoding"):
        raise HttpRequestError(411, "send the length of the body: chunks are not supported")
    length = headers.get("Content-Length", "0")
    if not length.isdecimal() or len(length) > 18:
        raise HttpRequestError(400, "the length of the body is not a number")
    if int(length) > bytes_max:
        raise HttpRequestError(
            413, f"the body is too large: it may have {bytes_max} bytes, and has {length}", int(length)
        )
    kind = headers.get_content_type()
    if int(length) and not kind.endswith("json") and kind != "application/octet-stream":
        # Any web page can make its visitors' browsers send forms and plain text, but not the accepted types.
        raise HttpRequestError(
            415, "send the body as JSON, with the header Content-Type: application/json", int(length)
        )
    return source.read(int(length))


def discard(source: BufferedIOBase, length: int) -> None:
    """Discards the rest of a body, because clients read the response only after sending everything.

    The connection's deadline limits how long this takes.
    """
    while length > 0 and (piece := source.read(min(length, PIECE_BYTES))):
        length -= len(piece)


def split_target(target: str) -> tuple[tuple[str, ...], dict[str, str]]:
    """Returns the path segments and the query parameters."""
    path, _, query = target.partition("?")
    return tuple(unquote(part) for part in path.split("/") if part), dict(parse_qsl(query))


def respond_in(loop: asyncio.AbstractEventLoop, api: HttpApi, request: HttpRequest) -> HttpResponse:
    """Runs the handler in the event loop and waits for its response. Called from an HTTP server thread."""
    answering: Future[HttpResponse] = asyncio.run_coroutine_threadsafe(api.response(request), loop)
    try:
        return answering.result(RESPONSE_S)
    except TimeoutError:
        answering.cancel()
        return HttpRequestError(503, "there was no answer in time: try again").response
