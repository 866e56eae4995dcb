"""A pipeline whose database or lake has no room: it waits, and loses nothing."""

import asyncio
import json
import random
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from magnetar.client import connect
from magnetar.pipelines import Pipeline, Postgres
from magnetar.pipelines._runtime import sink_writer
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._runtime.sink_writer import SinkWriter
from testing.forked_standalone import standalone
from testing.postgres_server import PROGRAMS, postgres_server
from testing.tables import FILES, postgres_table, use_catalogue

PATIENCE_S = 60.0
DISK_BYTES = 16 << 20


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
def disk():
    """A small one, which is memory. All users can read it: other runs of pytest close their common folder."""
    folder = Path(tempfile.mkdtemp(prefix="disk-"))
    folder.chmod(0o755)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(folder)]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        folder.rmdir()
        pytest.skip("mounting a disk needs root")
    yield folder
    subprocess.run(["umount", "--lazy", str(folder)], check=True)
    folder.rmdir()


@pytest.fixture(params=[*FILES, "postgres"])
def table(request, disk, monkeypatch):
    if request.param != "postgres":
        use_catalogue(disk, monkeypatch)
        yield FILES[request.param](disk)
        return
    if PROGRAMS is None:
        pytest.skip("needs Debian's `postgresql`")
    with postgres_server() as postgres:
        shutil.chown(disk, "postgres", "postgres")
        postgres.execute(f"CREATE TABLESPACE small LOCATION '{disk}'")
        found = postgres_table(postgres)
        found.sink = Postgres(f"{postgres.dsn} options='-c default_tablespace=small'", "orders")
        yield found


def fill(disk, capacity_bytes):
    with (disk / "ballast").open("ab", buffering=0) as file:
        with suppress(OSError):
            while True:
                file.write(bytes(4096))
        file.truncate(file.tell() - capacity_bytes)


async def test_a_full_disk_is_waited_for_with_one_line_and_each_row_is_there_once(server, disk, table, monkeypatch):
    """Before the table is there, and when it has rows."""
    monkeypatch.setattr(sink_writer, "RETRY_S", 0.01)
    failures, wait = asyncio.Queue(), SinkWriter._wait

    async def waits(self, error):
        failures.put_nowait(error)
        return await wait(self, error)

    monkeypatch.setattr(SinkWriter, "_wait", waits)
    name, draws = f"full-{table.sink.name.partition(':')[0]}", random.Random(1)
    pipeline = Pipeline(name)
    pipeline.each(f"{name}-in", to=table.sink, name="copy")(lambda row: row)
    async with connect(server, timeout=PATIENCE_S) as client:
        for first, capacity_bytes in ((0, 0), (1000, 100 << 10)):
            async with client.producer(f"{name}-in") as producer:
                rows = [{"id": n, "text": draws.randbytes(300).hex()} for n in range(first, first + 1000)]
                await producer.send_many([json.dumps(row).encode() for row in rows])
            fill(disk, capacity_bytes)
            lines = []
            run = PipelineRun(client, pipeline, wait=False, report=lines.append)
            running = asyncio.create_task(run.run())
            async with asyncio.timeout(PATIENCE_S):
                for _ in range(3):
                    await failures.get()
                (disk / "ballast").unlink()
                await running
            waited = [line for line in lines if line.startswith("waiting for")]
            assert waited == [f"waiting for {table.sink.name}: No space left on device"]
            assert table.ids() == list(range(first + 1000))
    assert len([*disk.rglob("*.parquet")]) in (0, 2)  # Those of failed writes are gone.
