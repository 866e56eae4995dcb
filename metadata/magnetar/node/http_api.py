"""Paths beside those for metrics and probes, which a role answers in its event loop."""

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
"""Less than the connection has, so that the client gets an answer."""
PIECE_BYTES = 64 << 10

HttpResponse: TypeAlias = tuple[int, str, bytes]
"""Status, content type and body."""


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """path: its parts, decoded. authorization: the header."""

    method: str
    path: tuple[str, ...]
    query: Mapping[str, str]
    body: bytes
    authorization: str
    peer: str
    is_encrypted: bool


class HttpApi(Protocol):
    """`words`: the first part of each of its paths."""

    words: frozenset[str]
    body_bytes_max: int

    async def response(self, request: HttpRequest) -> HttpResponse: ...


class HttpRequestError(Exception):
    """Before the request was read as a whole. `unread`: bytes that the client still sends."""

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
        # A page of any web site can have its visitors' browsers send forms and text, but not these types.
        raise HttpRequestError(
            415, "send the body as JSON, with the header Content-Type: application/json", int(length)
        )
    return source.read(int(length))


def discard(source: BufferedIOBase, length: int) -> None:
    """Clients read an answer only after they have sent all. The connection's deadline ends this."""
    while length > 0 and (piece := source.read(min(length, PIECE_BYTES))):
        length -= len(piece)


def split_target(target: str) -> tuple[tuple[str, ...], dict[str, str]]:
    """The parts of the path, and the query."""
    path, _, query = target.partition("?")
    return tuple(unquote(part) for part in path.split("/") if part), dict(parse_qsl(query))


def respond_in(loop: asyncio.AbstractEventLoop, api: HttpApi, request: HttpRequest) -> HttpResponse:
    """For a thread of the HTTP server."""
    answering: Future[HttpResponse] = asyncio.run_coroutine_threadsafe(api.response(request), loop)
    try:
        return answering.result(RESPONSE_S)
    except TimeoutError:
        answering.cancel()
        return HttpRequestError(503, "there was no answer in time: try again").response
