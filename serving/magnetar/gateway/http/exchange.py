"""One HTTP request and its response."""

import asyncio
import json
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, TypeVar

from starlette.datastructures import Headers
from starlette.types import Receive, Scope, Send

from magnetar.client import MagnetarError, MessageTooLarge
from magnetar.gateway.core.errors import UnsupportedBody, shown
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.core.waits import Waits
from magnetar.gateway.settings import REQUEST_BYTES_MAX

T = TypeVar("T")

HEADERS: Mapping[str, str] = {
    "content-security-policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "x-content-type-options": "nosniff",
    "cache-control": "no-store",
    "vary": "origin",
}
"""Every response has these headers.

Payloads appear only inside JSON strings, and the headers keep browsers from guessing another content type.
"""

_encode_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), check_circular=False).encode


class Disconnected(Exception):
    """The caller has closed the connection."""


def json_text(value: object) -> str:
    """Returns JSON on one line, even for clients that also split lines at Unicode's line separators."""
    return _on_one_line(_encode_json(value))


def message_text(fields: Mapping[str, object], value: str | None) -> str:
    """Like `json_text`, with the field `value`. That is JSON already, because parsing it would round its numbers."""
    return json_text(fields) if value is None else f'{json_text(fields)[:-1]},"value":{_on_one_line(value)}}}'


def _on_one_line(text: str) -> str:
    return text.replace("\x85", r"\u0085").replace("\u2028", r"\u2028").replace("\u2029", r"\u2029")


def error_body(code: str, message: str, **details: object) -> dict[str, object]:
    return {"error": {"code": code, "message": message, **details}}


class Exchange:
    """Reads a request and writes its response.

    Attributes:
        code: The outcome, for the metrics: `ok` or an error code.
        reservations: Holds the body's share of the limit on requests in flight until the response is sent.
    """

    def __init__(self, gateway: Gateway, scope: Scope, receive: Receive, send: Send) -> None:
        self.gateway = gateway
        self.scope = scope
        self.headers = Headers(scope=scope)
        self.response_headers = dict(HEADERS)
        self.is_started = False
        self.code = "ok"
        self.reservations = ExitStack()
        self._receive = receive
        self._send = send

    @property
    def token(self) -> str:
        return self.gateway.callers.token_of(self.headers.get("authorization", ""))

    async def body(self, topic: str = "") -> bytes:
        """Reads the whole body. Raises MessageTooLarge, Overloaded, UnsupportedBody or Disconnected.

        Args:
            topic: The topic to which the body is published. Its policy may allow a larger body.
        """
        if (encoding := self.headers.get("content-encoding", "identity")).lower() != "identity":
            raise UnsupportedBody(f"send the body without compression (content_encoding=`{shown(encoding)}`)")
        pieces: list[bytes] = []
        size_bytes, size_bytes_max, is_incomplete = 0, REQUEST_BYTES_MAX, True
        problem: MagnetarError | None = None
        # Many clients read the response only after they have sent everything, so a rejected body is read to its end.
        # The connection's deadline limits how long that takes.
        while is_incomplete:
            event = await self._receive()
            if event["type"] == "http.disconnect":
                raise Disconnected
            size_bytes, is_incomplete = size_bytes + len(event["body"]), event["more_body"]
            try:
                if size_bytes > size_bytes_max and topic and problem is None:
                    size_bytes_max = await self.gateway.request_bytes_max(self.token, topic)
                if size_bytes > size_bytes_max and (problem is None or not topic):
                    raise MessageTooLarge(f"a request body may have at most {size_bytes_max} bytes: split it")
                if problem is None:
                    self.reservations.enter_context(self.gateway.reserved(len(event["body"])))
                    pieces.append(event["body"])
            except MagnetarError as error:
                problem = error
                pieces.clear()
                self.reservations.close()
        if problem is not None:
            raise problem
        return b"".join(pieces)

    async def while_connected(self, waits: Waits, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work` under one of the gateway's limits.

        Cancels it and raises Disconnected if the caller disconnects.
        """
        watching = asyncio.create_task(self._disconnection())
        try:
            return await waits.run(work, watching)
        finally:
            watching.cancel()

    async def _disconnection(self) -> Exception:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        return Disconnected()

    async def start(self, status: int, headers: Mapping[str, str]) -> None:
        self.is_started = True
        pairs = [(name.encode(), value.encode()) for name, value in {**self.response_headers, **headers}.items()]
        await self._send({"type": "http.response.start", "status": status, "headers": pairs})

    async def write(self, data: bytes, *, is_last: bool = False) -> None:
        """Sends part of the body. Waits while the caller is not reading."""
        await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})

    async def respond(self, status: int, data: bytes = b"", content_type: str = "") -> None:
        await self.start(status, {"content-type": content_type, "content-length": str(len(data))} if data else {})
        await self.write(data, is_last=True)

    async def respond_json(self, value: object, status: int = 200) -> None:
        await self.respond(status, f"{json_text(value)}\n".encode(errors="replace"), "application/json")

    async def respond_messages(
        self, messages: Sequence[Mapping[str, object]], values: Sequence[str | None], **others: object
    ) -> None:
        """Responds with the field `messages`, followed by other fields."""
        if not any(values):
            await self.respond_json({"messages": messages, **others})
            return
        rest = f",{json_text(others)[1:]}" if others else "}"
        text = f'{{"messages":[{",".join(map(message_text, messages, values))}]{rest}\n'
        await self.respond(200, text.encode(errors="replace"), "application/json")

    async def refuse(self, status: int, code: str, message: str, **details: object) -> None:
        """Responds with an error."""
        self.code = code
        if status == 401:
            self.response_headers["www-authenticate"] = "Bearer"
        elif status in (429, 503):
            self.response_headers["retry-after"] = "1"
        await self.respond_json(error_body(code, message, **details), status)
