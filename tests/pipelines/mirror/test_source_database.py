"""A mirror does not harm its database, and notices when the database is no longer the same."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from magnetar.client import MagnetarError
from magnetar.pipelines._mirror import topics
from testing.mirrored_shop import ON_NEWEST, OPTIONS, create, eventually
from testing.programs import run


async def leftovers(shop):
    query = f"SELECT 1 FROM pg_publication WHERE pubname IN ('{shop.slot}', '{shop.slot}-key')"
    query += " UNION SELECT 2 FROM pg_replication_slots"
    query += f" UNION SELECT 3 FROM pg_namespace WHERE nspname = '{shop.slot}-key'"
    await shop.released()
    return shop.sql(query) + [one for one in await shop.client.admin.topics.list() if f"/{shop.name}." in one]


async def assert_refused(shop, words):
    for call in (shop.mirror().check, shop.run):
        with pytest.raises(MagnetarError, match=words):
            await call()
    assert await leftovers(shop) == []


async def started(shop):
    mirror = shop.mirror()
    task = asyncio.create_task(mirror.run())
    await eventually(lambda: mirror._run.confirmed_at or (task.done() and task.result()))
    return task


async def test_the_mirror_is_never_a_synchronous_standby(shop):
    async def use(names):
        shop.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'", "SELECT pg_reload_conf()")
        await eventually(lambda: shop.sql("SHOW synchronous_standby_names") == [(names,)])

    create(shop)
    try:
        await use("*")
        await assert_refused(shop, "synchronous_standby_names")
        await use("real")
        running = await started(shop)
        await use("ANY 1 (real, *)")
        with pytest.raises(MagnetarError, match="synchronous_standby_names"):
            await running
    finally:
        await use("")


async def test_a_table_that_loses_its_key_accepts_updates_again(shop):
    create(shop)
    running = await started(shop)
    await asyncio.to_thread(shop.sql, "ALTER TABLE t DROP CONSTRAINT t_pkey")  # It may wait for the mirror's lock.
    with pytest.raises(MagnetarError, match="no key"):
        await running
    shop.sql("UPDATE t SET n = 1", "ALTER TABLE t ADD PRIMARY KEY (id)")
    assert (await shop.run(), await shop.is_equal()) == (2, True)


@pytest.mark.parametrize("identity", ["DEFAULT", "FULL"])
async def test_the_remedies_for_a_key_that_is_dropped_while_the_mirror_is_stopped(shop, identity):
    create(shop)
    shop.sql(f"ALTER TABLE t REPLICA IDENTITY {identity}")
    await shop.run()
    shop.sql(f'ALTER EVENT TRIGGER "{shop.slot}-key" DISABLE', "ALTER TABLE t DROP CONSTRAINT t_pkey")
    if identity == "DEFAULT":
        with pytest.raises(MagnetarError, match="no key"):
            await shop.run()
    shop.sql("UPDATE t SET n = 1", "DELETE FROM t WHERE id = 1", "ALTER TABLE t ADD PRIMARY KEY (id)")
    await shop.run()
    assert await shop.is_equal()


@pytest.mark.parametrize(
    ("migration", "repair"),
    [
        ("ALTER TABLE t DROP CONSTRAINT t_pkey", "ALTER TABLE t ADD PRIMARY KEY (id)"),
        ("ALTER TABLE p REPLICA IDENTITY NOTHING", "ALTER TABLE p REPLICA IDENTITY DEFAULT"),
        ("ALTER TABLE p REPLICA IDENTITY USING INDEX i; DROP INDEX i", "ALTER TABLE p REPLICA IDENTITY DEFAULT"),
    ],
)
async def test_a_stopped_mirror_blocks_no_update_and_misses_none(shop, migration, repair):
    as_owner = f"SET ROLE {shop.name}"
    shop.sql(
        f"CREATE ROLE {shop.name}; GRANT ALL ON SCHEMA {shop.name} TO {shop.name}; {as_owner}",
        "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id); CREATE TABLE p PARTITION OF t DEFAULT",
        "CREATE UNIQUE INDEX i ON p (id); INSERT INTO t VALUES (1), (2)",
    )
    await shop.run()
    shop.sql(as_owner, migration, "UPDATE t SET n = 1", "DELETE FROM t WHERE id = 1", repair)
    assert (await shop.run(), await shop.is_equal()) == (2, True)
    await shop.released()
    await eventually(lambda: not shop.sql("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"))
    await shop.mirror().delete()
    assert await leftovers(shop) == [f"public/default/{shop.topic}"]


async def test_an_ordinary_role_keeps_mirroring_a_table_whose_key_was_replaced(shop):
    create(shop)
    shop.sql(f"CREATE ROLE {shop.name} LOGIN REPLICATION IN ROLE pg_read_all_data")
    shop.sql(f'CREATE SCHEMA "{shop.slot}-key"')  # A restore has left the trigger out.
    await shop.run()
    shop.sql(
        "SET session_replication_role = replica",
        "ALTER TABLE t DROP CONSTRAINT t_pkey; UPDATE t SET n = 1; ALTER TABLE t ADD PRIMARY KEY (id)",
    )
    assert (await shop.mirror(dsn=f"user={shop.name}").run(wait=False), await shop.is_equal()) == (2, True)


async def test_a_superuser_installs_the_trigger_without_running_the_mirror(shop):
    async def notices():
        shop.reports.clear()
        await shop.mirror(dsn=f"user={shop.name}").check()
        await shop.mirror(dsn=f"user={shop.name}").run(wait=False)
        return "\n".join(line for line in shop.reports if "the updates" in line)

    create(shop)
    shop.sql(f"CREATE ROLE {shop.name} LOGIN REPLICATION IN ROLE pg_read_all_data")
    shop.sql(f"CREATE PUBLICATION {shop.slot} FOR TABLE t WITH (publish_via_partition_root)")
    assert (await notices()).count("--print-trigger") == 2
    command = ("mirror", "run", shop.name, "host=/nonexistent", "--table", "t", "--print-trigger")
    shop.sql(await run(Path(sys.executable).with_name("magnetar"), *command, timeout_s=120))
    shop.sql("ALTER TABLE t DROP CONSTRAINT t_pkey", "UPDATE t SET n = 1", "ALTER TABLE t ADD PRIMARY KEY (id)")
    assert (await notices(), await shop.is_equal()) == ("", True)
    shop.sql(f"ALTER PUBLICATION {shop.slot} ADD TABLES IN SCHEMA {shop.name}")
    assert (await notices()).count("a whole schema") == 2
    shop.sql(f'ALTER EVENT TRIGGER "{shop.slot}-key" DISABLE')
    assert (await notices()).count("ENABLE ALWAYS") == 2


async def test_neither_a_dry_run_nor_a_failed_first_run_leaves_anything(shop):
    create(shop, 1)
    shop.sql("UPDATE t SET body = repeat('x', 6000000)", "CREATE TABLE heir () INHERITS (t)")
    await shop.mirror().check()
    assert await leftovers(shop) == []
    assert [line for line in shop.reports if "inherit" in line and "heir" in line]
    with pytest.raises(MagnetarError, match="larger than a message"):
        await shop.run()
    assert await leftovers(shop) == []
    shop.sql("UPDATE t SET body = ''")
    assert await shop.run() == 1


async def test_a_lack_of_slots_is_found_first(shop):
    create(shop)
    shop.sql("SELECT pg_create_physical_replication_slot('s' || n) FROM generate_series(1, 19) n")
    with pytest.raises(MagnetarError, match="two free replication slots"):
        await shop.mirror().check()


async def test_a_shutdown_does_not_wait_for_stalled_publishing(shop, postgres, monkeypatch):
    create(shop)
    is_stalled = asyncio.Event()

    async def stalled(*_):
        is_stalled.set()
        await asyncio.Event().wait()

    async with shop.running():
        monkeypatch.setattr(topics.TableTopic, "publish", stalled)
        shop.sql("DELETE FROM t")
        await is_stalled.wait()
        await asyncio.to_thread(postgres.run, "pg_ctl", "-D", "data", "-m", "fast", "-t", "30", "stop")
    postgres.start(OPTIONS)


def replace_folder(postgres, source, target):
    postgres.stop()
    shutil.rmtree(postgres.folder / target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], cwd=postgres.folder, check=True)
    postgres.start(OPTIONS)


@pytest.mark.parametrize("lost", ["INSERT INTO t VALUES (3)", "ALTER TABLE t ALTER n TYPE int USING 5", None])
async def test_a_restored_database_is_refused_if_it_has_lost_what_the_topic_has(shop, postgres, lost):
    create(shop)
    await shop.run()
    replace_folder(postgres, "data", "backup")
    shop.sql("CREATE TABLE other AS SELECT generate_series(1, 5000)", lost or "SELECT")
    await shop.run()
    replace_folder(postgres, "backup", "data")
    shop.sql("INSERT INTO t VALUES (4)", "CREATE TABLE other AS SELECT generate_series(1, 30000)")
    for _ in range(2 if lost else 0):
        with pytest.raises(MagnetarError, match=r"restored to an earlier state.*--resnapshot"):
            await shop.run()
    await shop.run(resnapshot=bool(lost))
    assert await shop.is_equal()


async def test_a_slot_that_was_created_again_after_a_restore_is_refused(shop, postgres):
    create(shop)
    await shop.run()
    replace_folder(postgres, "data", "backup")
    shop.sql("INSERT INTO t VALUES (3)", "CREATE TABLE other AS SELECT generate_series(1, 30000)")
    await shop.run()
    replace_folder(postgres, "backup", "data")
    shop.sql(
        "CREATE TABLE other AS SELECT generate_series(1, 5000)",
        f"SELECT pg_drop_replication_slot('{shop.slot}')",
        f"SELECT pg_create_logical_replication_slot('{shop.slot}', 'pgoutput')",
        "INSERT INTO other SELECT generate_series(1, 50000)",
    )
    with pytest.raises(MagnetarError, match=r"does not continue.*--resnapshot"):
        await shop.run()
    await shop.run(resnapshot=True)
    assert await shop.is_equal()


async def test_the_state_stays_small_while_only_other_tables_change(shop, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._mirror.session.SLOT_LSNS_MAX", 3)
    create(shop)
    for number in range(5):
        shop.sql(f"CREATE TABLE other{number} ()")
        await shop.run()
        state = await topics.StateTopic(shop.client, f"{shop.name}.mirror").load()
        assert 1 <= len(state.slot_lsns) <= 3


@ON_NEWEST
@pytest.mark.parametrize("kind", ["STORED", "VIRTUAL"])
async def test_a_generated_column_in_the_replica_identity_never_blocks_updates(shop, kind):
    shop.sql(
        f"CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) {kind}) PARTITION BY RANGE (id)",
        "CREATE TABLE part PARTITION OF t DEFAULT; ALTER TABLE part REPLICA IDENTITY FULL; INSERT INTO t VALUES (1)",
    )
    await assert_refused(shop, "twice is: run ALTER TABLE part REPLICA IDENTITY DEFAULT")
    shop.sql("ALTER TABLE part REPLICA IDENTITY DEFAULT")
    await shop.run()
    shop.sql("ALTER TABLE part REPLICA IDENTITY FULL", "UPDATE t SET id = 1")
    with pytest.raises(MagnetarError, match="generated column"):
        await shop.run()
    assert shop.sql("DELETE FROM t RETURNING twice") == [(2,)]


@ON_NEWEST
async def test_a_snapshot_outlasts_the_transaction_timeout(shop, monkeypatch):
    create(shop)
    flush = topics.TableTopic.flush

    async def slow(self):
        await asyncio.sleep(0.3)
        await flush(self)

    monkeypatch.setattr(topics.TableTopic, "flush", slow)
    mirror = shop.mirror(dsn=f"options='-csearch_path={shop.name} -ctransaction_timeout=500ms'")
    assert await mirror.run(wait=False) == 2
    assert not [line for line in shop.reports if "unavailable" in line]
