"""A standalone server that a test kills and starts again, on the same data directory and ports."""

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Self

from testing.forked_server import ForkedServer


class KilledStandalone:
    """kafka: it also serves Kafka clients."""

    def __init__(self, data_dir: Path, *, bookies: int = 1, kafka: bool = False) -> None:
        self._data_dir, self._bookies = data_dir, bookies
        self._process: subprocess.Popen[str] | None = None
        self.port = 0
        self.kafka_port: int | None = 0 if kafka else None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def bootstrap(self) -> str:
        """For Kafka clients."""
        return f"127.0.0.1:{self.kafka_port}"

    def start(self) -> None:
        command = [
            "standalone", "--data-dir", str(self._data_dir),
            "--port", str(self.port), "--http-port", "0", "--bookies", str(self._bookies), "--output", "json",
        ]  # fmt: skip
        if self.kafka_port is not None:
            command += ["--kafka-port", str(self.kafka_port)]
        self._process = ForkedServer(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        assert self._process.stdout is not None
        where = json.loads(self._process.stdout.readline())
        self.port = int(where["server"].rpartition(":")[2])
        if self.kafka_port is not None:
            self.kafka_port = int(where["kafka"].rpartition(":")[2])

    def kill(self) -> None:
        if self._process is not None:
            assert self._process.stdout is not None
            self._process.kill()
            self._process.wait(10)
            self._process.stdout.close()
            self._process = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    async def crash(self) -> None:
        """Kill it and start it again."""
        await asyncio.to_thread(self.kill)
        await asyncio.to_thread(self.start)
