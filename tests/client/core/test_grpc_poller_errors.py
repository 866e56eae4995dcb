"""The blocking client hides the harmless errors of gRPC's poller, and no others."""

import subprocess
import sys

import pytest

# The program leaves a call behind in a closed event loop, so it runs in a process of its own.
PROGRAM = """
import asyncio, os, socket
import grpc.aio
from magnetar.client._core import portal

async def start_call(address):
    channel = grpc.aio.insecure_channel(address)
    return channel, channel.unary_unary("/a/b")(b"")

def call_and_close_loop(address):
    loop = asyncio.new_event_loop()
    call = loop.run_until_complete(start_call(address))
    loop.close()
    return call

async def main():
    loop, errors = asyncio.get_running_loop(), asyncio.Queue()
    loop.set_exception_handler(lambda _, context: errors.put_nowait(context["exception"]))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        channel = grpc.aio.insecure_channel(address)
        call = await asyncio.to_thread(call_and_close_loop, address)
    portal._report(loop, {"message": "Exception in callback None()", "exception": await errors.get()})
    portal._report(loop, {"message": "another callback", "exception": RuntimeError("Event loop is closed")})
    os._exit(0)

asyncio.run(main())
"""


@pytest.mark.process
def test_an_error_of_the_poller_is_not_logged_even_if_its_callback_was_cancelled():
    logged = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60).stderr
    assert "another callback" in logged
    assert "None()" not in logged
