"""Files that the console sends. Each is in memory until the browser has it, so only a few are under way."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

DOWNLOADS_AT_ONCE = 4
"""Downloads of all people together."""

LINES_AT_ONCE = 100
PIECE_BYTES = 64 << 10


def in_turn(
    places: asyncio.Semaphore, file_of: Callable[[Request], Awaitable[Response]]
) -> Callable[[Request], Awaitable[ASGIApp]]:
    """Makes the file and sends it, unless all places are taken."""

    async def response(request: Request) -> ASGIApp:
        async def send_file(scope: Scope, receive: Receive, send: Send) -> None:
            async with places:
                await (await file_of(request))(scope, receive, send)

        busy = f"{DOWNLOADS_AT_ONCE} downloads run already: try again when one has ended\n"
        return PlainTextResponse(busy, 503) if places.locked() else send_file

    return response


def file(lines: Sequence[bytes], name: str) -> Response:
    """That no browser opens by itself."""
    headers = {
        "Content-Disposition": f'attachment; filename="{name}"',
        "Content-Length": str(sum(map(len, lines))),
    }
    return StreamingResponse(_pieces(lines), media_type="application/octet-stream", headers=headers)


async def _pieces(lines: Sequence[bytes]) -> AsyncIterator[bytes]:
    """A slow browser gets one after the other: all at once would be in memory twice."""
    for start in range(0, len(lines), LINES_AT_ONCE):
        joined = b"".join(lines[start : start + LINES_AT_ONCE])
        for begin in range(0, len(joined), PIECE_BYTES):
            yield joined[begin : begin + PIECE_BYTES]
