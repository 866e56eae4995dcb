"""How the HTTP listener accepts connections."""

import asyncio
import socket
from contextlib import ExitStack

from magnetar.rpc.http_listener import HttpLimits, HttpListener


async def test_waiting_connections_are_served_within_a_few_turns_of_the_event_loop():
    requests, turns = [], 0

    async def app(scope, receive, send):
        requests.append(scope)
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    listener = HttpListener(app, None, HttpLimits(60, 60, 1000, 1000))
    with socket.create_server(("127.0.0.1", 0), backlog=100) as listening, ExitStack() as callers:
        for _ in range(100):
            caller = callers.enter_context(socket.create_connection(listening.getsockname()))
            caller.sendall(b"GET / HTTP/1.0\r\n\r\n")
        serving = asyncio.create_task(listener.serve(listening))
        while len(requests) < 100 and turns < 50:
            turns += 1
            await asyncio.sleep(0)
        serving.cancel()
        await asyncio.wait([serving])
        await listener.close(1)
    assert len(requests) == 100
