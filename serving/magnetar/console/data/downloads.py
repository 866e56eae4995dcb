"""File downloads. A file stays in memory until the browser has received it, so only a few may run at a time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

DOWNLOADS_AT_ONCE = 4
"""Maximum number of concurrent downloads across all users."""

LINES_AT_ONCE = 100
PIECE_BYTES = 64 << 10


def limit_downloads(
    places: asyncio.Semaphore, file_of: Callable[[Request], Awaitable[Response]]
) -> Callable[[Request], Awaitable[ASGIApp]]:
    """Returns a handler that builds and sends a file, or responds with 503 if all download slots are taken."""

    async def response(request: Request) -> ASGIApp:
        async def send_file(scope: Scope, receive: Receive, send: Send) -> None:
            async with places:
                await (await file_of(request))(scope, receive, send)

        busy = f"{DOWNLOADS_AT_ONCE} downloads are already running: try again when one has finished\n"
        return PlainTextResponse(busy, 503) if places.locked() else send_file

    return response


def file(lines: Sequence[bytes], name: str) -> Response:
    """Returns a response that browsers save as a file instead of displaying it."""
    headers = {
        "Content-Disposition": f'attachment; filename="{name}"',
        "Content-Length": str(sum(map(len, lines))),
    }
    return StreamingResponse(_pieces(lines), media_type="application/octet-stream", headers=headers)


async def _pieces(lines: Sequence[bytes]) -> AsyncIterator[bytes]:
    """Yields the file in chunks. Sending it all at once to a slow browser would hold it in memory twice."""
    for start in range(0, len(lines), LINES_AT_ONCE):
        joined = b"".join(lines[start : start + LINES_AT_ONCE])
        for begin in range(0, len(joined), PIECE_BYTES):
            yield joined[begin : begin + PIECE_BYTES]
