"""A process of `magnetar run` that a test kills."""

import subprocess
import sys
from pathlib import Path

END_S = 60.0

ANNOUNCED = """
def announced(sink):
    write = sink.write

    def announces(*arguments):
        print("writes\\n", end="", flush=True)  # In one piece, because several sinks can print at the same time.
        write(*arguments)
        print("has written\\n", end="", flush=True)

    sink.write, sink.pause_s = announces, 0.0
    return sink
"""
"""A function for programs of pipelines: the sink prints a line when a write begins, and when it has ended."""


class PipelineProcess:
    """It runs this file. What it logs is in the file `log` beside that."""

    def __init__(self, server: str, file: Path, *options: str) -> None:
        command = [sys.executable, "-m", "magnetar", "run", str(file), "--server", server, *options]
        self._log = (file.parent / "log").open("a")
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self._log, text=True)

    def wait_for(self, line: str) -> None:
        assert self.process.stdout is not None
        while (found := self.process.stdout.readline()) != f"{line}\n":
            assert found, "it has ended"

    def finish(self) -> None:
        """Waits for the end of a run with `--no-wait`."""
        try:
            self.process.communicate(timeout=END_S)
            assert self.process.returncode == 0, Path(self._log.name).read_text()[-2000:]
        finally:
            self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        assert self.process.stdout is not None
        self.process.stdout.close()
        self._log.close()
