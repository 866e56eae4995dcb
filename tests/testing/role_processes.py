"""Runs a cluster as in production, with each server role in its own process."""

import json
import signal
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Self

from testing.forked_server import ForkedServer

STOP_S = 40.0
COMMAND_S = 60.0
BOOKIES = ("bookie0", "bookie1", "bookie2")


@dataclass
class Role:
    """One role, in one process after another; `line` is what the newest printed when it served."""

    name: str
    arguments: list[str]
    errors: Path
    process: subprocess.Popen[bytes] | None = None
    line: dict[str, str] = field(default_factory=dict)

    def start(self) -> None:
        """On the address it had before, if it ran before."""
        addresses = [f"listen={self.line['address']}", f"http_listen={self.line['http']}"] if self.line else []
        with self.errors.open("ab") as errors:
            self.process = ForkedServer(
                [*self.arguments, *(f"--set={one}" for one in addresses)],
                stdout=subprocess.PIPE,
                stderr=errors,
            )

    def wait_served(self) -> dict[str, str]:
        assert self.process is not None
        line = read_line(self.process.stdout)
        assert line, f"{self.name} did not start: {self.errors.read_text()}"
        self.line = json.loads(line)
        return self.line

    def stop(self) -> int:
        """Asks it to stop and returns its exit code."""
        assert self.process is not None
        self.process.terminate()
        try:
            return self.process.wait(STOP_S)
        finally:
            self.kill()

    def kill(self) -> None:
        if self.process is not None:
            if self.process.poll() is None:
                self.process.send_signal(signal.SIGKILL)
                self.process.wait()
            assert self.process.stdout is not None
            self.process.stdout.close()
            self.process = None


def read_line(pipe: IO[bytes] | None) -> bytes:
    assert pipe is not None
    return pipe.readline()


class Cluster:
    """A metadata server, three bookies and some brokers on free ports, which are killed when the block ends."""

    def __init__(self, folder: Path, brokers: int = 2) -> None:
        self._folder = folder
        self._brokers = [f"broker{number}" for number in range(brokers)]
        self.roles: dict[str, Role] = {}

    def __enter__(self) -> Self:
        try:
            self._start_all()
        except BaseException:
            self._kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._kill()

    def _start_all(self) -> None:
        metadata = self._start("metadata", "metadata", f"data_dir={self._folder / 'metadata'}")
        url = f"metadata=etcd://{metadata.wait_served()['address']}"
        for name in BOOKIES:
            self._start(name, "bookie", url, f"id={name}", f"data_dir={self._folder / name}")
        for name in self._brokers:
            self._start(name, "broker", url, f"id={name}")
        for name in (*BOOKIES, *self._brokers):
            self.roles[name].wait_served()

    def _start(self, name: str, role: str, *settings: str) -> Role:
        arguments = [role, "--output", "json", "--set=listen=127.0.0.1:0", *(f"--set={one}" for one in settings)]
        started = self.roles[name] = Role(name, arguments, self._folder / f"{name}.errors")
        started.start()
        return started

    @property
    def servers(self) -> str:
        return ",".join(self.roles[name].line["address"] for name in self._brokers)

    def _kill(self) -> None:
        for role in self.roles.values():
            role.kill()

    def run(self, *arguments: str, input: bytes = b"") -> str:
        """A command against this cluster, which must succeed; returns what it printed."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with ForkedServer([*arguments, "--server", self.servers], **pipes) as command:
            try:
                out, err = command.communicate(input, timeout=COMMAND_S)
            finally:
                command.kill()
        assert command.returncode == 0, err.decode()
        return str(out.decode())

    def errors(self) -> dict[str, str]:
        """What the processes logged."""
        return {name: text for name, role in self.roles.items() if (text := role.errors.read_text())}
