"""A mirror never makes the application wait, whether it is busy, stalled or waiting itself."""

import asyncio
import signal
import subprocess
import sys
from contextlib import asynccontextmanager

import psycopg
import pytest

from magnetar.pipelines._mirror import topics
from testing.mirrored_shop import ON_NEWEST, create, eventually
from testing.programs import run

IMPATIENT = "SET lock_timeout = '10s'"


def gave_way(shop):
    return sum("has released its locks" in line for line in shop.reports)


@asynccontextmanager
async def stalled_snapshot(shop, monkeypatch, *tables):
    """Runs the mirror to its end. Inside the block, the broker accepts none of the snapshot's first rows."""
    is_stalled, resumes, publish = asyncio.Event(), asyncio.Event(), topics.TableTopic.publish

    async def stalling(self, *arguments):
        await publish(self, *arguments)
        is_stalled.set()
        await resumes.wait()

    monkeypatch.setattr(topics.TableTopic, "publish", stalling)
    running = asyncio.create_task(shop.run(*tables))
    try:
        await is_stalled.wait()
        yield
    finally:
        resumes.set()
        await running


@pytest.mark.parametrize(
    "migration",
    [
        "ALTER TABLE t ADD note text",
        "TRUNCATE t",
        "CREATE INDEX CONCURRENTLY ON t (n)",
    ],
)
async def test_a_stalled_snapshot_gives_way_and_resumes(shop, monkeypatch, migration):
    create(shop, 100)  # The rows fill the socket, so PostgreSQL is stalled too.
    async with stalled_snapshot(shop, monkeypatch):
        shop.sql(IMPATIENT, migration)  # This also blocks the event loop, as if the mirror's process were paused.
    assert (gave_way(shop), await shop.is_equal()) == (1, True)
    keys = [key["id"] for key, row in await shop.messages() if row]
    assert len(keys) == len({*keys})


@ON_NEWEST
async def test_the_snapshot_of_an_ordinary_role_gives_way(shop, monkeypatch):
    create(shop)
    shop.sql(f"CREATE ROLE {shop.name} LOGIN REPLICATION IN ROLE pg_read_all_data")
    shop.sql(f"CREATE PUBLICATION {shop.slot} FOR TABLE t WITH (publish_via_partition_root)")
    mirror = shop.mirror(dsn=f"user={shop.name}")
    monkeypatch.setattr(shop, "mirror", lambda *_: mirror)
    async with stalled_snapshot(shop, monkeypatch):
        shop.sql(IMPATIENT, "ALTER TABLE t ADD note text DEFAULT 'x'")
    assert (gave_way(shop), await shop.is_equal()) == (1, True)


async def test_a_migration_of_one_table_does_not_interrupt_the_copy_of_another(shop, monkeypatch):
    create(shop)
    shop.sql("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (1)")
    async with stalled_snapshot(shop, monkeypatch, "t", "u"):
        shop.sql(IMPATIENT, "ALTER TABLE u ALTER id TYPE bigint")  # The older snapshot would see an empty table.
    assert (gave_way(shop), await shop.is_equal(), await shop.is_equal("u")) == (0, True, True)


async def test_a_repeated_snapshot_publishes_without_a_lock(shop, monkeypatch):
    create(shop)
    await shop.run()
    shop.sql("ALTER TABLE t ADD gift bool DEFAULT false")
    async with stalled_snapshot(shop, monkeypatch):
        shop.sql("BEGIN; LOCK TABLE t NOWAIT; COMMIT")
    assert await shop.is_equal()


async def test_a_mirror_that_waits_for_one_table_does_not_keep_another_locked(shop):
    create(shop)
    shop.sql("CREATE TABLE u (id int PRIMARY KEY)")
    with psycopg.connect(shop.dsn) as maintenance:
        maintenance.execute("LOCK TABLE u IN SHARE UPDATE EXCLUSIVE MODE")
        running = asyncio.create_task(shop.run("t", "u"))
        await eventually(lambda: shop.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        await asyncio.to_thread(shop.sql, IMPATIENT, "ALTER TABLE t ADD note text")
    await running
    assert (gave_way(shop), await shop.is_equal()) == (1, True)


DJANGO = """
import sys, django
from django.conf import settings
from django.core.management import call_command

options = {"options": f"-csearch_path={sys.argv[2]} -clock_timeout=10s"}
database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": sys.argv[1]}
apps = [f"django.contrib.{name}" for name in ("contenttypes", "auth", "sessions", "sites", "flatpages")]
settings.configure(DATABASES={"default": {**database, "OPTIONS": options}}, INSTALLED_APPS=apps, SITE_ID=1)
django.setup()
call_command("migrate", *sys.argv[3:], skip_checks=True)
"""

LOGIN = """
\\set id random(1, 500)
UPDATE auth_user SET last_login = now(), password = md5(random()::text) WHERE id = :id;
SELECT username FROM auth_user WHERE id = :id;
"""


async def test_django_migrates_under_pgbench_while_the_snapshot_of_its_schema_is_stalled(
    shop, postgres, monkeypatch, tmp_path
):
    async def migrate(*target):
        await run(sys.executable, "-c", DJANGO, postgres.host, shop.name, *target, timeout_s=100)

    await migrate("auth", "0001")
    shop.sql(
        "INSERT INTO auth_user (password, last_login, is_superuser, username, first_name, last_name, email, is_staff, "
        "is_active, date_joined) SELECT 'x', now(), false, n, '', '', '', false, true, now() "
        "FROM generate_series(1, 500) n"
    )
    (tmp_path / "login.sql").write_text(LOGIN)
    dsn = f"{postgres.dsn} options='-csearch_path={shop.name} -clock_timeout=10s'"
    command = [postgres.programs / "pgbench", "-n", "-c2", "-R50", "-T100", "-f", tmp_path / "login.sql", dsn]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as pgbench:  # noqa: ASYNC220
        try:
            async with stalled_snapshot(shop, monkeypatch, "auth_user", f"{shop.name}.*"):
                await migrate()
        finally:
            pgbench.send_signal(signal.SIGALRM)  # It ends as if its time were up.
        assert pgbench.wait() == 0, pgbench.stderr.read()
    await shop.run(f"{shop.name}.*")
    tables = [name for (name,) in shop.sql(f"SELECT tablename FROM pg_tables WHERE schemaname = '{shop.name}'")]
    for table in tables:
        newest = {str(key): row for key, row in await shop.messages(f"{shop.name}.{shop.name}.{table}")}
        assert [(sum(row is not None for row in newest.values()),)] == shop.sql(f"SELECT count(*) FROM {table}")
    users = {key["id"]: row["password"] for key, row in await shop.messages(f"{shop.name}.{shop.name}.auth_user")}
    assert (gave_way(shop), len(tables), users) == (1, 12, dict(shop.sql("SELECT id, password FROM auth_user")))
