"""Runs several brokers on one host, one per process, and starts, restarts and stops them together.

1. Worker i is the broker `<id>-<i>`. It listens on port + 2i, serves HTTP on that port + 1, and serves Kafka clients on
   the Kafka port + i, and likewise Pulsar clients. With port 0, each worker uses free ports.
2. If a worker exits before it has started serving, all workers are stopped, and the command exits with that worker's
   error message.
3. A worker that exits after it has started serving is restarted after an increasing delay, at most RESTARTS_MAX times
   in RESTART_WINDOW_S seconds. After that, all workers are stopped.
4. SIGINT and SIGTERM stop every worker in the same way as a single broker. A second signal is also forwarded.

Workers are newly executed processes, because forking does not work once gRPC has started. Each has its own session
(setsid), so Ctrl-C reaches only the supervisor. Workers exit when the supervisor is killed.
"""

import asyncio
import os
import signal
import sys
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import TextIO

import structlog

from magnetar.node.logs import configure_server_logging
from magnetar.node.memory_limit import WORKERS
from magnetar.node.named_listeners import named_addresses
from magnetar.node.settings import BrokerSettings
from magnetar.roles.child import MAGNETAR, child_environment
from magnetar.roles.process import RoleError
from magnetar.roles.systemd import notify_ready
from magnetar.rpc.address import PORT_MAX, split_address

RESTARTS_MAX = 5
RESTART_WINDOW_S = 120.0
PAUSE_FIRST_S = 0.5
PAUSE_MAX_S = 10.0
PORTS_PER_WORKER = 2
LINE_BYTES_MAX = 1 << 16
LINE_START = b"magnetar: "
"""The prefix of a human-readable message. If a process prints such a line last, it says why startup failed."""

log = structlog.get_logger("magnetar.workers")


def worker_assignments(settings: BrokerSettings, number: int) -> list[str]:
    """Returns the settings in which worker `number` differs from the configured broker. Raises RoleError."""
    assignments = [f"id={settings.id}-{number}"]
    for key in (
        "listen", "http_listen", "advertised_address", "tls_listen", "tls_advertised_address", "internal_listen",
        "certificate_listen", "certificate_advertised_address",
    ):  # fmt: skip
        address = getattr(settings, key)
        if address:
            assignments.append(f"{key}={_shifted(address, number)}")
    for key in (
        "kafka_listen",
        "kafka_advertised_address",
        "pulsar_listen",
        "pulsar_advertised_address",
        "pulsar_relay_listen",
    ):
        address = getattr(settings, key)
        if address:
            assignments.append(f"{key}={_shifted(address, number, ports=1)}")
    for key in ("kafka_listeners", "kafka_advertised_listeners"):
        if addresses := named_addresses(getattr(settings, key)):
            shifted = (f"{name}://{_shifted(address, number, ports=1)}" for name, address in addresses.items())
            assignments.append(f"{key}={','.join(shifted)}")
    return assignments


def _shifted(address: str, number: int, ports: int = PORTS_PER_WORKER) -> str:
    host, port = split_address(address)
    shifted = port + ports * number if port else 0
    if shifted > PORT_MAX:
        raise RoleError(
            f"the workers need ports above {PORT_MAX}: choose a lower port or fewer workers (address=`{address}`)"
        )
    return f"{host}:{shifted}"


def run_workers(settings: BrokerSettings, workers: int, arguments: Sequence[str]) -> None:
    """Runs the workers until SIGINT or SIGTERM. Each worker gets `arguments` as its `magnetar broker` arguments.

    Raises RoleError, with all workers stopped, if a worker fails to start, keeps exiting, or does not stop cleanly.
    """
    configure_server_logging()
    os.environ[WORKERS] = str(workers)
    # A worker's own settings come last, so they override the other arguments and the environment.
    commands = [[*MAGNETAR, "broker", *arguments, *_options(worker_assignments(settings, i))] for i in range(workers)]
    asyncio.run(_supervise([Worker(f"{settings.id}-{i}", command) for i, command in enumerate(commands)]))


def _options(assignments: Sequence[str]) -> list[str]:
    return [word for assignment in assignments for word in ("--set", assignment)]


async def _supervise(workers: Sequence[Worker]) -> None:
    loop = asyncio.get_running_loop()
    received: list[signal.Signals] = []

    def stop(number: signal.Signals) -> None:
        received.append(number)
        for worker in workers:
            worker.stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop, number)
    tasks = [asyncio.create_task(worker.run(), name=worker.id) for worker in workers]
    notifying = asyncio.create_task(_notify_when_serving(workers), name="notify systemd")
    await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    notifying.cancel()
    for worker in workers:
        if not received:
            worker.stop()
    ends = await asyncio.gather(*tasks, return_exceptions=True)
    for end in ends:
        if isinstance(end, BaseException):
            raise end
    if len(received) > 1:
        # Exit by the second signal, as a single broker does.
        loop.remove_signal_handler(received[-1])
        signal.raise_signal(received[-1])


async def _notify_when_serving(workers: Sequence[Worker]) -> None:
    for worker in workers:
        await worker.served.wait()
    notify_ready()


class Worker:
    """Runs and restarts one worker process. Call `run` once; `stop` may be called at any time."""

    def __init__(self, id: str, command: Sequence[str]) -> None:
        self.id = id
        self._command = command
        self._process: asyncio.subprocess.Process | None = None
        self._stopping = asyncio.Event()
        self.served = asyncio.Event()
        """Set once the worker has started serving for the first time."""
        self._startup_error = b""
        """The last message that a worker printed before it began to serve.

        If the worker exits now, this is the reason.
        """
        self._ends: deque[float] = deque(maxlen=RESTARTS_MAX + 1)

    def stop(self) -> None:
        self._stopping.set()
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGTERM)

    async def run(self) -> None:
        """Returns when the worker was stopped. Raises RoleError."""
        while not self._stopping.is_set():
            code = await self._run_once()
            if self._stopping.is_set() and code in (0, -signal.SIGTERM):
                return
            if not self.served.is_set():
                reason = self._startup_error.removeprefix(LINE_START).decode(errors="replace").strip()
                raise RoleError(f"worker {self.id} did not start: {reason or 'see its log'}")
            if self._stopping.is_set():
                raise RoleError(f"worker {self.id} did not stop cleanly: see its log (exit_code=`{code}`)")
            await self._pause(code)

    async def _pause(self, code: int) -> None:
        now = asyncio.get_running_loop().time()
        self._ends.append(now)
        recent = sum(1 for end in self._ends if end > now - RESTART_WINDOW_S)
        if recent > RESTARTS_MAX:
            raise RoleError(
                f"worker {self.id} exited {recent} times within {RESTART_WINDOW_S:g} s: see its log "
                f"(exit_code=`{code}`)"
            )
        pause_s = min(PAUSE_FIRST_S * 2 ** (recent - 1), PAUSE_MAX_S)
        log.warning("worker exited and will be restarted", worker=self.id, exit_code=code, pause_s=pause_s)
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._stopping.wait()

    async def _run_once(self) -> int:
        process = await asyncio.create_subprocess_exec(
            *self._command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,
            env=child_environment(),
            limit=LINE_BYTES_MAX,
        )
        self._process = process
        if self._stopping.is_set():
            self.stop()
        assert process.stdout is not None
        assert process.stderr is not None
        await asyncio.gather(self._forward_output(process.stdout), self._forward_errors(process.stderr))
        return await process.wait()

    async def _forward_output(self, output: asyncio.StreamReader) -> None:
        async for line in _lines(output):
            self.served.set()
            _write(sys.stderr, self._held_back())
            _write(sys.stdout, line)

    async def _forward_errors(self, errors: asyncio.StreamReader) -> None:
        async for line in _lines(errors):
            _write(sys.stderr, self._held_back())
            if line.startswith(LINE_START) and not self.served.is_set():
                self._startup_error = line
            else:
                _write(sys.stderr, line)

    def _held_back(self) -> bytes:
        """Returns and clears the saved startup message.

        The message was held back in case it explained an exit. The worker has printed more since, so it did not.
        """
        line, self._startup_error = self._startup_error, b""
        return line


async def _lines(stream: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yields the stream's lines. A line longer than LINE_BYTES_MAX is yielded in pieces."""
    while True:
        try:
            line = await stream.readuntil()
        except asyncio.IncompleteReadError as end:
            line = end.partial
        except asyncio.LimitOverrunError:
            line = await stream.read(LINE_BYTES_MAX)
        if not line:
            return
        yield line


def _write(file: TextIO, line: bytes) -> None:
    with suppress(OSError):  # The output pipe was closed, or the disk is full.
        file.write(line.decode(errors="replace"))
        file.flush()
