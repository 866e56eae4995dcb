"""A mirror of a whole schema follows its tables, and an excluded column reaches nothing that the mirror writes."""

import asyncio
import json

import pytest

from magnetar.client import EARLIEST, LATEST, MagnetarError, TopicNotFound
from magnetar.integrations.outbox import table_sql
from testing.mirrored_shop import LONG, create, eventually

USERS = "CREATE TABLE t (id int PRIMARY KEY, note text, hash text, n int); INSERT INTO t VALUES (1, 'a', 'SECRET', 1)"


def reported(shop, words):
    return [line for line in shop.reports if words in line]


async def has(shop, table):
    try:
        return await shop.is_equal(table)
    except TopicNotFound:
        return False


async def test_a_schema_is_followed_from_before_its_first_table(shop):
    async def sql(*statements):
        await asyncio.to_thread(shop.sql, *statements)

    async with shop.running(f"{shop.name}.*", exclude_tables=["sessions"]) as mirror:
        await sql("CREATE TABLE sessions (id int PRIMARY KEY); CREATE VIEW v AS SELECT 1; CREATE TABLE log (id int)")
        await sql("CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p PARTITION OF t DEFAULT")
        await sql("INSERT INTO t VALUES (1); INSERT INTO log VALUES (1); UPDATE log SET id = 2")
        await eventually(lambda: has(shop, "t"))
        assert (len(reported(shop, ".log is not mirrored, because the table has no key")), mirror._run.skipped) == (
            1,
            1,
        )
        await sql("ALTER TABLE log ADD PRIMARY KEY (id)", "ALTER TABLE t RENAME TO u", "INSERT INTO u VALUES (2)")
        await eventually(lambda: has(shop, "log"))
        await eventually(lambda: has(shop, "u"))
        await sql("DROP TABLE log", "INSERT INTO u VALUES (3)")
        await eventually(lambda: reported(shop, ".log is no longer mirrored"))
        await eventually(lambda: has(shop, "u"))
    found = [one.rpartition(".")[2] for one in await shop.client.admin.topics.list() if f"/{shop.name}." in one]
    assert sorted(found) == ["log", "mirror", "t", "u"]


async def test_an_excluded_table_and_its_partitions_stay_excluded_under_other_names(shop):
    async def mirrored(*tables, **options):
        await shop.mirror(f"{shop.name}.*", *tables, **options).run(wait=False)
        topics = await shop.client.admin.topics.list()
        return sorted(one.rpartition(".")[2] for one in topics if f"/{shop.name}.{shop.name}." in one)

    shop.sql(
        "CREATE TABLE items (id int PRIMARY KEY); CREATE TABLE sessions (id int PRIMARY KEY) PARTITION BY LIST (id)"
    )
    shop.sql("CREATE TABLE part PARTITION OF sessions DEFAULT; INSERT INTO sessions VALUES (1)")
    assert await mirrored(exclude_tables=["sessions"]) == ["items"]
    shop.sql("ALTER TABLE sessions DETACH PARTITION part; ALTER TABLE sessions RENAME TO former")
    shop.sql("CREATE TABLE sessions (id int PRIMARY KEY)")
    assert await mirrored(exclude_tables=["sessions"]) == ["items"]
    assert reported(shop, ".former stays excluded")
    shop.sql("ALTER TABLE sessions RENAME TO second")
    assert await mirrored() == ["items"]
    assert await mirrored("second") == ["items", "second"]


@pytest.mark.parametrize("trigger", ["ENABLE", "DISABLE"])
async def test_a_table_of_a_schema_that_loses_its_key_stays_writable_and_returns(shop, trigger):
    create(shop)
    await shop.run(schema := f"{shop.name}.*")
    shop.sql(f'ALTER EVENT TRIGGER "{shop.slot}-key" {trigger}', "ALTER TABLE t DROP CONSTRAINT t_pkey")
    await shop.run(schema)
    shop.sql("DELETE FROM t WHERE id = 1", "ALTER TABLE t ADD PRIMARY KEY (id)")
    assert (await shop.run(schema), await shop.is_equal()) == (1, True)


async def test_a_table_that_the_role_may_not_publish_is_named_with_a_remedy_that_works(shop):
    create(shop)
    shop.sql(f"CREATE ROLE {shop.name} LOGIN REPLICATION IN ROLE pg_read_all_data; CREATE TABLE u (id int PRIMARY KEY)")
    shop.sql(f"CREATE PUBLICATION {shop.slot} FOR TABLE t WITH (publish_via_partition_root); INSERT INTO u VALUES (1)")
    mirror = shop.mirror(f"{shop.name}.*", dsn=f"user={shop.name}")
    assert (list(await mirror.check()), await mirror.run(wait=False)) == ([f"{shop.name}.t"], 2)
    shop.sql(reported(shop, ".u is not mirrored")[0].partition("superuser: ")[2])
    assert (await mirror.run(wait=False), await shop.is_equal("u")) == (1, True)
    shop.sql("CREATE TABLE hidden (id int PRIMARY KEY); ALTER TABLE hidden ENABLE ROW LEVEL SECURITY")
    await mirror.run(wait=False)
    assert reported(shop, ".hidden is not mirrored, because row-level security")
    with pytest.raises(MagnetarError, match="row-level security"):
        await shop.mirror("hidden", f"{shop.name}.*", dsn=f"user={shop.name}").run(wait=False)


async def written(shop):
    """Returns all reports, and all messages and schemas of the tables."""
    found = list(shop.reports)
    for topic in await shop.client.admin.topics.list():
        if f"/{shop.name}.{shop.name}." in topic:
            async with shop.client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
                found += [f"{one.key} {one.payload} {one.properties}" async for one in reader]
            found.append(repr(await shop.client.admin.schemas.describe(f"{topic}-value")))
    return "\n".join(found)


@pytest.mark.parametrize(
    ("migration", "row"),
    [
        (f"ALTER TABLE t REPLICA IDENTITY FULL; UPDATE t SET hash = 'SECRET' || {LONG}", {"note": "a"}),
        (f"UPDATE t SET hash = 'SECRET' || {LONG}", {"note": "a"}),
        ("ALTER TABLE t RENAME hash TO hash2; UPDATE t SET hash2 = 'SECRET 2'", {"note": "a"}),
        ("ALTER TABLE t RENAME hash TO hash2; ALTER TABLE t ADD hash text DEFAULT 'SECRET'", {"note": "a"}),
        ("ALTER TABLE t DROP note; ALTER TABLE t RENAME hash TO note", {}),
        ("ALTER TABLE t DROP hash; ALTER TABLE t ADD hash text; UPDATE t SET hash = 'SECRET'", {"note": "a"}),
        ("ALTER TABLE t DROP hash", {"note": "a"}),
        (f"DROP TABLE t; {USERS}", {"note": "a"}),
    ],
)
async def test_an_excluded_column_stays_out_after_a_migration(shop, migration, row):
    shop.sql(USERS)
    mirror = shop.mirror(exclude_columns=["T.Hash"])
    await mirror.run(wait=False)
    shop.sql(migration, "UPDATE t SET n = 2")
    await mirror.run(wait=False)
    assert (await shop.messages())[-1] == ({"id": 1}, {"id": 1, **row, "n": 2})
    found = await written(shop)
    assert ("SECRET" in found, "hash" in found, "properties" in found) == (False, False, True)


async def test_a_running_mirror_does_not_take_an_excluded_column_for_the_one_that_it_replaces(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, note text, hash text); INSERT INTO t VALUES (1, 'a', 'SECRET')")
    async with shop.running(exclude_columns=["t.hash"]):
        shop.sql("ALTER TABLE t DROP note; ALTER TABLE t RENAME hash TO note; INSERT INTO t VALUES (2, 'SECRET')")
        await eventually(lambda: len(reported(shop, "copied")) == 2)
    assert "SECRET" not in await written(shop)


async def test_an_exclusion_outlasts_its_option_a_new_snapshot_and_a_renamed_table_until_it_is_undone(shop):
    shop.sql(USERS)
    await shop.mirror(schema := f"{shop.name}.*", exclude_columns=["t.hash"]).run(wait=False)
    shop.sql("ALTER TABLE t RENAME hash TO digest; ALTER TABLE t RENAME TO u")
    await shop.released()
    assert await shop.run(schema, resnapshot=True) == 1
    assert reported(shop, "t.hash stays excluded")
    assert "SECRET" not in await written(shop)
    await shop.mirror(schema, include_columns=["t.hash"]).run(wait=False)
    assert await shop.is_equal("u")


async def test_detached_partitions_and_later_tables_leave_out_the_columns_too(shop):
    shop.sql("CREATE TABLE t (id int PRIMARY KEY, ip text) PARTITION BY LIST (id)")
    shop.sql("CREATE TABLE p PARTITION OF t DEFAULT; INSERT INTO t VALUES (1, 'SECRET')")
    mirror = shop.mirror(f"{shop.name}.*", exclude_columns=["t.ip", "*.hash"])
    await mirror.run(wait=False)
    assert reported(shop, "no table has the excluded column *.hash yet")
    shop.sql("ALTER TABLE t DETACH PARTITION p; CREATE TABLE u (id int PRIMARY KEY, hash text DEFAULT 'SECRET')")
    shop.sql("INSERT INTO u VALUES (1)")
    assert await mirror.run(wait=False) == 3
    assert "SECRET" not in await written(shop)


async def test_a_column_that_is_excluded_later_leaves_the_rows_with_a_notice(shop):
    shop.sql(USERS)
    await shop.run()
    assert await shop.mirror(exclude_columns=["t.hash"]).run(wait=False) == 1
    assert "SECRET" not in json.dumps((await shop.messages())[-1])
    assert reported(shop, "still has the newly excluded column")
    await shop.client.admin.topics.delete(shop.topic)
    await shop.client.admin.schemas.delete(f"{shop.topic}-value")
    await shop.run()
    assert "SECRET" not in await written(shop)


async def test_a_table_that_was_replaced_under_other_column_names_stops_the_mirror(shop):
    shop.sql(USERS)
    await shop.mirror(exclude_columns=["t.hash"]).run(wait=False)
    shop.sql("DROP TABLE t", USERS.replace("hash", "digest"))
    with pytest.raises(MagnetarError, match="replaced by one without the excluded column"):
        await shop.run()
    await shop.mirror(exclude_columns=["t.digest"], include_columns=["t.hash"]).run(wait=False)
    assert "SECRET" not in await written(shop)


async def test_a_mistaken_option_is_refused_before_anything_is_created(shop):
    shop.sql(USERS)
    for table, column, words in [
        ("t", "t.hsah", "no mirrored table has the excluded column"),
        ("t", "u.hash", "no mirrored table has the excluded column"),
        ("t", "hash", "such as users.password"),
        ("t", 't."', "such as users.password"),
        ("t", "*.id", "part of the table's key"),
        ("pubilc.*", "t.hash", "the schema does not exist"),
    ]:
        mirror = shop.mirror(table, exclude_columns=[column])
        for call in (mirror.check, mirror.run):
            with pytest.raises(MagnetarError, match=words):
                await call()
    assert not [one for one in await shop.client.admin.topics.list() if f"/{shop.name}." in one]


async def test_an_outbox_is_mirrored_only_if_it_is_named(shop):
    create(shop)
    shop.sql(*table_sql("postgresql"))
    schema, outbox = f"{shop.name}.*", f"{shop.name}.magnetar_outbox"
    assert list(await shop.mirror(schema).check()) == [f"{shop.name}.t"]
    assert outbox in await shop.mirror(schema, outbox).check()


async def test_a_renamed_column_of_any_table_stays_excluded_when_its_table_is_created_again(shop):
    shop.sql(USERS)
    mirror = shop.mirror(f"{shop.name}.*", exclude_columns=["*.hash"])
    await mirror.run(wait=False)
    for migration in (
        "ALTER TABLE t RENAME hash TO digest; CREATE TABLE u (id int PRIMARY KEY, digest text)",
        "DROP TABLE t; CREATE TABLE t (LIKE u INCLUDING ALL); INSERT INTO t VALUES (1, 'SECRET')",
        "DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO u VALUES (1, 'public')",
    ):
        shop.sql(migration)
        await mirror.run(wait=False)
    assert "SECRET" not in await written(shop)
    assert await shop.is_equal("u")


PRISMA = """
CREATE TABLE "User" (id int PRIMARY KEY, "passwordHash" text); INSERT INTO "User" VALUES (1, 'SECRET');
CREATE TABLE "Session" (id text PRIMARY KEY); INSERT INTO "Session" VALUES ('SECRET')
"""


@pytest.mark.parametrize("column", ["*.passwordHash", "User.passwordHash"])
async def test_an_exclusion_matches_a_name_as_it_was_typed(shop, column):
    shop.sql(PRISMA)
    assert (
        await shop.mirror(f"{shop.name}.*", exclude_columns=[column], exclude_tables=["Session"]).run(wait=False) == 1
    )
    assert "SECRET" not in await written(shop)


async def test_an_exclusion_that_nearly_matches_stops_the_mirror_before_it_publishes(shop):
    shop.sql(PRISMA)
    columns = [{"exclude_columns": [f"*.{one}"]} for one in ("password_hash", "passwordhash", "paswordHash")]
    tables = [{"exclude_tables": [one]} for one in ("session", "sessions", "Sesison", f"{shop.name}.SESSION")]
    for options in (*columns, *tables):
        mirror = shop.mirror(f"{shop.name}.*", **options)
        for call in (mirror.check, mirror.run):
            with pytest.raises(MagnetarError, match=r'resembles \w+\."(User"."passwordHash|Session)"'):
                await call()
    assert not [one for one in await shop.client.admin.topics.list() if f"/{shop.name}." in one]
    unrelated = {"exclude_columns": ["*.hash"], "exclude_tables": ["other.session", "session2"]}
    assert len(await shop.mirror(f"{shop.name}.*", **unrelated).check()) == 2


async def test_a_later_column_that_nearly_matches_stops_the_mirror_until_it_is_excluded(shop):
    create(shop)
    await shop.mirror(exclude_columns=["*.api_key"]).run(wait=False)
    shop.sql("""ALTER TABLE t ADD "apiKey" text; UPDATE t SET "apiKey" = 'SECRET'""")
    with pytest.raises(MagnetarError, match="resembles"):
        await shop.run()
    await shop.mirror(exclude_columns=["*.apiKey"]).run(wait=False)
    assert "SECRET" not in await written(shop)
