"""A table in a real PostgreSQL server, with its mirror."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from itertools import count

import psycopg
import pytest

from magnetar.client import EARLIEST, LATEST
from magnetar.pipelines import Pipeline, PostgresMirror
from magnetar.pipelines._runtime.runner import PipelineRun

OPTIONS = "-c wal_level=logical -c max_replication_slots=20 -c max_wal_size=32MB -c min_wal_size=32MB"
LONG = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)"
"""Text that PostgreSQL stores outside its row, and does not repeat in an update."""

ON_NEWEST = pytest.mark.parametrize("postgres", ["newest"], indirect=True)

WAIT_S = 60
_numbers = count()


class Shop:
    """A schema of its own, and a mirror of its table `t`."""

    def __init__(self, postgres, client):
        self.name, self.client, self.reports = f"m{next(_numbers)}", client, []
        self.dsn = f"{postgres.dsn} options=-csearch_path={self.name}"
        self.topic, self.slot = f"{self.name}.{self.name}.t", f"magnetar_{self.name}"
        self.sql(f"CREATE SCHEMA {self.name}")

    def sql(self, *statements):
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            cursor = [connection.execute(one) for one in statements][-1]
            return cursor.fetchall() if cursor.description else None

    def mirror(self, *tables, dsn="", **options):
        dsn = f"{self.dsn} {dsn}"
        return PostgresMirror(self.client, self.name, dsn, tables or ["t"], report=self.reports.append, **options)

    async def run(self, *tables, **options):
        return await self.mirror(*tables).run(wait=False, **options)

    @asynccontextmanager
    async def running(self, *tables, **options):
        mirror = self.mirror(*tables, **options)
        task = asyncio.create_task(mirror.run())
        try:
            await eventually(lambda: mirror._run.confirmed_at or (task.done() and task.result()))
            yield mirror
            assert not task.done(), task.exception()
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def copy(self, sink, query="FROM t", *, columns=None, **options):
        """Brings the mirror up to date, and then a pipeline that writes its rows to a sink."""
        await self.run()
        pipeline = Pipeline(self.name)
        pipeline.stream(self.topic, name="t", columns=columns)
        pipeline.sql(query, to=sink, **options)
        await PipelineRun(self.client, pipeline, wait=False).run()

    async def messages(self, topic=None):
        async with self.client.reader(topic or self.topic, start=EARLIEST, stop=LATEST) as reader:
            return [(json.loads(one.key), None if one.deleted else json.loads(one.payload[5:])) async for one in reader]

    async def is_equal(self, table="t"):
        """Compares the topic's rows with PostgreSQL's own JSON. A missing field counts as NULL."""
        newest = {str(key): row for key, row in await self.messages(f"{self.name}.{self.name}.{table}")}
        source = [row for (row,) in self.sql(f"SELECT to_json(x) FROM {table} x")]
        return _comparable(filter(None, newest.values())) == _comparable(source)

    def slot_lsn(self):
        query = f"SELECT confirmed_flush_lsn - '0/0' FROM pg_replication_slots WHERE slot_name = '{self.slot}'"
        return self.sql(query)[0][0]

    async def released(self):
        await eventually(lambda: not self.sql("SELECT 1 FROM pg_replication_slots WHERE active"))


def _comparable(rows):
    return sorted(json.dumps({name: one for name, one in row.items() if one is not None}) for row in rows)


async def eventually(condition):
    async with asyncio.timeout(WAIT_S):
        while not (await found if asyncio.iscoroutine(found := condition()) else found):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def create(shop, rows=2):
    shop.sql(
        "CREATE TABLE t (id int PRIMARY KEY, n int, body text)",
        f"INSERT INTO t SELECT id, 0, {LONG} || id FROM generate_series(1, {rows}) id",
    )
