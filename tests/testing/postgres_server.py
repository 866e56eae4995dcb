"""A PostgreSQL server that one test file uses, started with Debian's `postgresql` as the user `postgres`."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name), default=None)
"""None: it is not installed."""

NEWEST = Path(os.environ.get("NEWEST_POSTGRES", "/opt/magnetar-tests/postgresql"), "bin")
"""The newest version, which `make postgresql` installs where the user `postgres` can read it."""

START_S = 60


class PostgresServer:
    """It listens on a Unix socket in its folder, and on this port of 127.0.0.1 if it has one."""

    def __init__(self, folder: Path, port: int | None = None, programs: Path | None = PROGRAMS) -> None:
        self.folder, self.programs = folder, programs
        self.host, self.port = ("127.0.0.1", port) if port else (str(folder), 5432)
        self.dsn = f"host={self.host} port={self.port} user=postgres dbname=postgres"

    def run(self, program: str, *arguments: str) -> str:
        """What the program prints."""
        command = ["runuser", "-u", "postgres", "--", str(self.programs / program), *arguments]
        # A server that starts keeps the files that it inherits: a pipe would never end.
        with (self.folder / "out").open("w+") as out:
            ended = subprocess.run(
                command, check=False, stdout=out, stderr=subprocess.STDOUT, timeout=START_S, cwd=self.folder
            )
            out.seek(0)
            printed = out.read()
        assert ended.returncode == 0, f"{program} ended with {ended.returncode}: {printed}"
        return printed

    def execute(self, *statements: str) -> str:
        """What `psql` prints for them, without headings."""
        arguments = [argument for statement in statements for argument in ("-c", statement)]
        return self.run("psql", "-h", self.host, "-p", str(self.port), "-AtqX", *arguments)

    def start(self, options: str = "") -> None:
        listen = "listen_addresses=127.0.0.1" if self.host == "127.0.0.1" else "listen_addresses="
        options = f"-p {self.port} -c {listen} -c unix_socket_directories={self.folder} -c fsync=off {options}"
        self.run(
            "pg_ctl", "-D", str(self.folder / "data"), "-w", "-l", str(self.folder / "log"), "-o", options, "start"
        )

    def stop(self) -> None:
        """Like `kill -9`."""
        self.run("pg_ctl", "-D", str(self.folder / "data"), "-w", "-m", "immediate", "stop")


@contextmanager
def postgres_server(
    port: int | None = None, options: str = "", programs: Path | None = PROGRAMS
) -> Iterator[PostgresServer]:
    folder = Path(tempfile.mkdtemp(prefix="postgres-"))
    shutil.chown(folder, "postgres", "postgres")
    server = PostgresServer(folder, port, programs)
    try:
        server.run("initdb", "-D", str(folder / "data"), "-A", "trust", "--no-sync", "-E", "UTF8", "--locale=C")
        server.start(options)
        try:
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(folder)
