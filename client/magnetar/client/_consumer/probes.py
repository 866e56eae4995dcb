"""The health port of a process that runs workers.

The client's event loop responds to the probes, so a handler that blocks that loop also fails them.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

from magnetar.client.errors import InvalidArgument

REQUEST_S = 10.0
REQUEST_BYTES_MAX = 16 << 10
CONNECTIONS_MAX = 64

Probe = Callable[[], str]
"""Returns the reason why a probe fails, or an empty string if it succeeds."""


@asynccontextmanager
async def serving_probes(host: str, port: int, probes: Mapping[str, Probe]) -> AsyncIterator[None]:
    """Serves each probe at its path while the block runs. Raises InvalidArgument if the port cannot be used."""
    writers: set[asyncio.StreamWriter] = set()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.add(writer)
        try:
            if len(writers) <= CONNECTIONS_MAX:
                with suppress(OSError, EOFError, asyncio.LimitOverrunError):
                    async with asyncio.timeout(REQUEST_S):
                        writer.write(_response(await reader.readuntil(b"\r\n\r\n"), probes))
        finally:
            writers.discard(writer)
            writer.close()

    try:
        server = await asyncio.start_server(respond, host, port, limit=REQUEST_BYTES_MAX)
    except (OSError, OverflowError) as error:
        raise InvalidArgument(
            f"the health port cannot be opened: choose another health_port or health_host (host=`{host}` "
            f"port=`{port}` error=`{error}`)"
        ) from None
    try:
        yield
    finally:
        server.close()
        for writer in writers:
            writer.close()


def _response(request: bytes, probes: Mapping[str, Probe]) -> bytes:
    method, _, rest = request.decode("latin-1").partition(" ")
    probe = probes.get(rest.partition(" ")[0].partition("?")[0])
    if probe is None:
        status, text = HTTPStatus.NOT_FOUND, f"use {' or '.join(probes)}"
    elif text := probe():
        status = HTTPStatus.SERVICE_UNAVAILABLE
    else:
        status, text = HTTPStatus.OK, "ok"
    body = f"{text}\n".encode()
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain; charset=utf-8\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (b"" if method == "HEAD" else body)
