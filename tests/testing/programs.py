"""Programs of other languages that a test runs beside its own event loop."""

import asyncio
import os
import signal
from contextlib import suppress

RUN_S = 90.0


async def run(*command: object, stdin: str = "", timeout_s: float = RUN_S, **environment: str) -> str:
    """What the program prints. Fails with all its output if it fails or does not end."""
    process = await asyncio.create_subprocess_exec(
        *map(str, command),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        env={**os.environ, **environment},
    )
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate(stdin.encode())
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()  # Also if this task is cancelled: its pipes have to be closed before the loop is.
    assert process.returncode == 0, (
        f"{command[0]} ended with {process.returncode}\n{errors.decode()}\n{output.decode()}"
    )
    return output.decode()
