"""The transactional outbox, with real databases, their libraries and a real server."""

import json
import random
import re
import sqlite3
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import urlopen

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from docs.manual import ROOT, blocks_of
from pydantic import BaseModel, create_model
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from magnetar.cli.verbs import run_command_line
from magnetar.client import ClusterUnavailable, InvalidArgument, MessageTooLarge, Schema, SchemaMismatch
from magnetar.client.sync import connect
from magnetar.client.testing import deliver_scheduled
from magnetar.integrations.outbox import DatabaseFailed, Outbox, Relay, create_table, outbox_table, repair, status
from magnetar.integrations.outbox._database import database_of
from magnetar.integrations.outbox._table import Table
from magnetar.v1.admin_pb2 import SkipMessagesRequest
from testing.forked_standalone import standalone
from testing.ports import free_port
from testing.postgres_server import postgres_server
from testing.timeouts import quotas_reported_early

WAIT_S = 60.0


class Order(BaseModel):
    id: int


class Refund(BaseModel):
    reason: str


@pytest.fixture(scope="module")
def address():
    with standalone() as address:
        yield address


@pytest.fixture(scope="module")
def client(address):
    with connect(address) as client:
        yield client


@pytest.fixture(scope="module")
def postgres():
    with postgres_server(free_port()) as server:
        yield server


@pytest.fixture
def postgres_url(postgres):
    url = f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"
    with psycopg.connect(url) as connection:
        connection.execute("DROP TABLE IF EXISTS magnetar_outbox")
    create_table(url)
    return url


@pytest.fixture
def sqlite_url(tmp_path):
    create_table(url := f"sqlite:///{tmp_path}/shop.db")
    return url


@pytest.fixture(params=["sqlite_url", pytest.param("postgres_url", marks=pytest.mark.system)])
def url(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def topic():
    return f"t{uuid.uuid4().hex}"


def block_with(text):
    return next(block.text for block in blocks_of(ROOT / "docs/clients/outbox.md") if text in block.text)


def opened(url):
    return sqlite3.connect(url.removeprefix("sqlite:///"), timeout=WAIT_S) if "sqlite" in url else psycopg.connect(url)


@contextmanager
def transaction(url):
    with closing(opened(url)) as connection:
        yield connection
        connection.commit()


def relayed(url, client):
    return Relay(url, client).run(wait=False)


@contextmanager
def running(relay, **options):
    with ThreadPoolExecutor(1) as thread:
        run = thread.submit(relay.run, **options)
        try:
            yield relay
        finally:
            relay.stop()
            run.result()


def stored(client, topic, **options):
    with client.reader(topic, stop="latest", **options) as reader:
        return list(reader)


def payloads(client, topic):
    return [message.payload for message in stored(client, topic)]


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def waiting(url):
    with closing(database_of(url)) as database:
        return [row.message.payload for row in Table(database).waiting(())]


def engine_of(url, driver="psycopg"):
    return sqlalchemy.create_engine(url.replace("postgresql:", f"postgresql+{driver}:"), poolclass=sqlalchemy.NullPool)


def test_only_committed_messages_are_published_with_each_blocking_library(url, client, topic):
    connections = [opened(url), engine_of(url).connect(), Session(engine_of(url))]
    if "sqlite" not in url:
        connections += [psycopg2.connect(url), Session(engine_of(url, "psycopg2"))]
    for number, connection in enumerate(connections):
        with closing(connection):
            Outbox(topic).send(connection, b"rolled back")
            connection.rollback()
            Outbox(topic).send(connection.cursor() if hasattr(connection, "cursor") else connection, b"%d" % number)
            connection.commit()
    assert relayed(url, client) == len(connections)
    assert payloads(client, topic) == [b"%d" % number for number in range(len(connections))]
    assert status(url).rows == 0


async def test_only_committed_messages_are_published_with_each_asynchronous_library(postgres_url, client, topic):
    outbox = Outbox(topic)
    engines = [create_async_engine(postgres_url.replace(":", f"+{one}:", 1)) for one in ("asyncpg", "psycopg")]
    for connection in (await psycopg.AsyncConnection.connect(postgres_url), *map(AsyncSession, engines)):
        with pytest.raises(InvalidArgument, match="asend"):
            outbox.send(connection, b"never awaited")
        await outbox.asend(connection, b"rolled back")
        await connection.rollback()
        await outbox.asend(connection, b"committed", key="k", event_time=datetime.now(UTC))
        await connection.commit()
        await connection.close()
    async with asyncpg.create_pool(postgres_url, min_size=1) as pool, pool.acquire() as connection:
        with pytest.raises(InvalidArgument, match="pool"):
            await outbox.asend(pool, b"outside")
        async with connection.transaction():
            await outbox.asend(connection, b"committed")
    for engine in engines:
        await engine.dispose()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(relayed, postgres_url, client).result()
        assert thread.submit(payloads, client, topic).result() == [b"committed"] * 4


def test_every_field_arrives_unchanged(url, client, topic):
    properties, at = {"it's": "100% \0 ? :x \N{SNOWMAN}"}, datetime(2020, 1, 2, 3, 4, 5, 6, UTC)
    with transaction(url) as connection:
        own = Outbox(topic).send(connection, bytes(range(256)), key="\0'%s", properties=properties, event_time=at)
        Outbox(topic).send(connection, b"", key="")
        Outbox(topic).send(connection, b"later", deliver_after="1h")
    relayed(url, client)
    first, second = stored(client, topic)
    assert (first.payload, first.key, first.properties) == (bytes(range(256)), "\0'%s", properties)
    assert (first.event_time, first.idempotency_key) == (at, own)
    assert (second.payload, second.key) == (b"", "")
    deliver_scheduled(client, topic)
    assert payloads(client, topic)[2:] == [b"later"]


AVRO = Schema.avro(json.dumps({"type": "record", "name": "O", "fields": [{"name": "id", "type": "long"}]}))


@pytest.mark.parametrize(
    ("schema", "value"),
    [(Order, Order(id=7)), (AVRO, {"id": 7}), (SkipMessagesRequest, SkipMessagesRequest(offset=7))],
    ids=["pydantic", "avro", "protobuf with imports"],
)
def test_a_value_is_stored_as_a_producer_would_store_it(sqlite_url, client, topic, schema, value):
    with transaction(sqlite_url) as connection:
        Outbox(topic, schema=schema).send(connection, value)
    assert relayed(sqlite_url, client) == 1
    with client.producer(topic, schema=schema) as producer:
        producer.send(value)
    first, second = stored(client, topic, schema=schema)
    assert (first.value, first.payload) == (value, second.payload)


def test_schemas_are_registered_in_the_order_of_their_rows(sqlite_url, client, topic):
    with transaction(sqlite_url) as connection:
        for count in range(8, 0, -1):  # A required field can be removed, but not added.
            names = "abcdefgh"[:count]
            schema = create_model("Order", **dict.fromkeys(names, (int, ...)))
            Outbox(topic, schema=schema).send(connection, dict.fromkeys(names, 1))
    assert relayed(sqlite_url, client) == 8


def test_an_invalid_message_is_refused_before_the_commit(sqlite_url):
    with transaction(sqlite_url) as connection:
        with pytest.raises(SchemaMismatch):
            Outbox("t", schema=Order).send(connection, {"id": "x"})
        with pytest.raises(MessageTooLarge):
            Outbox("t").send(connection, bytes(5 << 20))
        for wrong in (engine_of(sqlite_url), sqlite_url):
            with pytest.raises(InvalidArgument):
                Outbox("t").send(wrong, b"x")
    assert status(sqlite_url).rows == 0


def test_a_row_that_commits_after_a_later_row_is_published(postgres_url, client, topic):
    with transaction(postgres_url) as slow:
        Outbox(topic).send(slow, b"slow")
        with transaction(postgres_url) as fast:
            Outbox(topic).send(fast, b"fast")
        assert relayed(postgres_url, client) == 1
    assert relayed(postgres_url, client) == 1
    assert payloads(client, topic) == [b"fast", b"slow"]


@pytest.mark.parametrize("paused_in", ["waiting", "delete"])
def test_a_paused_relay_neither_repeats_a_row_nor_deletes_one_that_reuses_its_id(url, client, topic, paused_in):
    paused, relay = threading.Event(), Relay(url, client)
    original = getattr(relay._table, paused_in)

    def overtaken():
        if not paused.is_set():
            paused.set()
            assert relayed(url, client) == 1
            with transaction(url) as connection:
                Outbox(topic).send(connection, b"second", key="k")
            with transaction(url) as connection:
                connection.execute(f"UPDATE magnetar_outbox SET id = {first_id}")

    def after_reading(skipped):
        rows = original(skipped)
        overtaken()
        return rows

    setattr(relay._table, paused_in, after_reading if paused_in == "waiting" else lambda r: overtaken() or original(r))
    with transaction(url) as connection:
        Outbox(topic).send(connection, b"first", key="k")
    with transaction(url) as connection:
        [(first_id,)] = connection.execute("SELECT id FROM magnetar_outbox")
    relay.run(wait=False)
    assert payloads(client, topic) == [b"first", b"second"]


def test_a_row_that_cannot_be_published_holds_back_only_its_key(url, client, topic, caplog):
    with client.producer(topic, schema=Order):
        pass
    orders = Outbox(topic, schema=Order)
    with transaction(url) as connection:
        orders.send(connection, Order(id=1), key="ann")
        Outbox(topic, schema=Refund).send(connection, Refund(reason="incompatible"), key="ann")
        orders.send(connection, Order(id=2), key="ann")
        orders.send(connection, Order(id=3), key="bob")
        Outbox(topic, schema=Refund).send(connection, Refund(reason="without a key"))
        orders.send(connection, Order(id=4))
        Outbox(f"{topic}-other").send(connection, b"x", key="ann")
    assert relayed(url, client) == 4
    with transaction(url) as connection:
        orders.send(connection, Order(id=5), key="ann")
    assert relayed(url, client) == 0
    found = status(url)
    assert (found.rows, [row.key for row in found.failures]) == (4, ["ann", None])
    assert found.failures[0].error in caplog.text
    client.admin.schemas.compatibility(f"{topic}-value", "none")
    with running(Relay(url, client)):
        until(lambda: not status(url).rows)
    values = [message.value for message in stored(client, topic, schema=Schema.any()) if message.key == "ann"]
    assert values == [{"id": 1}, {"reason": "incompatible"}, {"id": 2}, {"id": 5}]


def test_rows_that_break_a_rule_of_the_topic_or_are_damaged_do_not_stop_the_others(sqlite_url, client, topic):
    client.admin.topics.create(topic)
    client.admin.topics.policy(topic, cleanup="compact")
    with transaction(sqlite_url) as connection:
        for key in ("a", None, "b", "c"):
            Outbox(topic).send(connection, b"x", key=key)
        connection.execute("UPDATE magnetar_outbox SET properties = '[1' WHERE id = 3")
    assert relayed(sqlite_url, client) == 2
    assert [(row.id, row.error[:15]) for row in status(sqlite_url).failures] == [
        (2, "a compacted top"),
        (3, "the column `pro"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"deliver_after": 0.01}], ids=["immediate", "scheduled"])
def test_a_running_relay_creates_a_deleted_topic_again(sqlite_url, client, topic, options):
    def publish(id):
        with transaction(sqlite_url) as connection:
            Outbox(topic, schema=Order).send(connection, Order(id=id), key="k", **options)
        until(lambda: (found := status(sqlite_url)).rows == found.failed_rows)
        assert status(sqlite_url).failures == ()
        until(lambda: [message.value.id for message in stored(client, topic, schema=Order)] == [id])

    with running(Relay(sqlite_url, client)):
        publish(1)
        client.admin.topics.delete(topic)
        publish(2)


def test_a_rule_that_changes_while_the_relay_runs_fails_only_the_rows_that_break_it(sqlite_url, client, topic):
    with running(Relay(sqlite_url, client)):
        with transaction(sqlite_url) as connection:
            Outbox(topic).send(connection, b"0", key="k")
        until(lambda: not status(sqlite_url).rows)
        client.admin.topics.policy(topic, cleanup="compact", compaction_lag="1h")
        with transaction(sqlite_url) as connection:
            for number, key in enumerate(("k", None, "k"), 1):
                Outbox(topic).send(connection, b"%d" % number, key=key)
        until(lambda: (found := status(sqlite_url)).rows == found.failed_rows == 1)
    assert payloads(client, topic) == [b"0", b"1", b"3"]


def test_confirmed_rows_are_not_sent_again_after_an_outage_of_the_database(postgres, postgres_url, client, topic):
    """If they were, an outage that outlasts the idempotency window would cause duplicates."""
    with transaction(postgres_url) as connection:
        Outbox(topic).send(connection, b"x")
    relay, starts = Relay(postgres_url, client), []
    start = relay._start
    relay._start = lambda *arguments: starts.append(postgres.stop()) or start(*arguments)
    with running(relay):
        until(lambda: "the database" in relay._problems and all(one.done() for one, _ in relay._busy.values()))
        postgres.start()
        until(lambda: not status(postgres_url).rows)
    assert (len(starts), payloads(client, topic)) == (1, [b"x"])


def test_two_relays_keep_the_order_of_each_key_through_a_split(url, client, topic):
    client.admin.topics.create(topic)
    chance, expected = random.Random(1), {}
    with running(Relay(url, client, poll_interval=0.01)), running(Relay(url, client, poll_interval=0.01)):
        for batch in range(40):
            with transaction(url) as connection:
                for number in range(25):
                    payload = b"%d.%d" % (batch, number) + bytes(chance.choice([0] * 99 + [600_000]))
                    Outbox(topic).send(connection, payload, key=(key := chance.choice("abcde")))
                    expected.setdefault(key, []).append(payload[:8])
            if batch == 20:
                client.admin.topics.split(topic)
        until(lambda: not status(url).rows)
    found = {}
    for message in stored(client, topic):
        found.setdefault(message.key, []).append(message.payload[:8])
    assert found == expected


def test_a_read_is_limited_in_bytes(url):
    with transaction(url) as connection:
        for _ in range(4):
            Outbox("t").send(connection, bytes(4 << 20))
    with closing(database_of(url)) as database:
        assert len(Table(database).waiting(())) == 2
        assert Table(database).waiting(["public/default/t"]) == []


def test_a_blocked_topic_does_not_stop_other_topics(sqlite_url, address, client, topic):
    client.admin.topics.create(topic)
    client.admin.subscriptions.create(topic, "behind")
    client.admin.topics.policy(topic, quota_bytes="1MB", quota_action="wait")
    with transaction(sqlite_url) as connection:
        for _ in range(8):
            Outbox(topic).send(connection, bytes(1 << 20), key="k")
    with quotas_reported_early(), connect(address) as own, running(relay := Relay(sqlite_url, own)):
        until(lambda: relay._problems)
        blocked = status(sqlite_url).rows
        with transaction(sqlite_url) as connection:
            Outbox(f"{topic}-other").send(connection, b"x", key="k")
        until(lambda: status(sqlite_url).rows == blocked)
    assert blocked > 0
    assert (payloads(client, f"{topic}-other"), status(sqlite_url).failed_rows) == ([b"x"], 0)


def test_the_age_of_the_oldest_row_is_a_metric_while_the_cluster_is_unavailable(url):
    with transaction(url) as connection:
        Outbox("t").send(connection, b"x")
        connection.execute("UPDATE magnetar_outbox SET created_at = '2020-01-01 00:00:00'")
    port = free_port()
    with connect(f"127.0.0.1:{free_port()}", timeout=0.2) as nowhere:
        with pytest.raises(ClusterUnavailable):
            relayed(url, nowhere)
        with running(relay := Relay(url, nowhere), http_port=port):
            until(lambda: relay._problems)
            text = urlopen(f"http://127.0.0.1:{port}/metrics").read().decode()
    metrics = {name: float(value) for name, value in re.findall(r"^magnetar_outbox_(\w+) (.*)", text, re.MULTILINE)}
    age_s = time.time() - datetime(2020, 1, 1, tzinfo=UTC).timestamp()
    assert metrics.pop("oldest_age_seconds") == pytest.approx(age_s, abs=86_400)
    assert metrics == {"published_total": 0, "database_up": 1, "rows": 1, "failed_rows": 0}


def test_a_missing_table_or_file_is_an_error_with_a_remedy(url, client, tmp_path):
    with transaction(url) as connection:
        connection.execute("DROP TABLE magnetar_outbox")
    with pytest.raises(DatabaseFailed, match="magnetar outbox create"):
        Relay(url, client).run()
    with pytest.raises(DatabaseFailed, match="check its path"):
        Relay(tmp_path / "misspelt.db", client).run()
    with pytest.raises(InvalidArgument) as refused:
        Relay("mysql://ann:secret@127.0.0.1/shop", client)
    assert "secret" not in str(refused.value)


def test_the_commands_report_a_failed_row_in_their_exit_codes(sqlite_url, address, topic, capfd):
    with transaction(sqlite_url) as connection:
        Outbox(topic).send(connection, b"x", key=b"\xff")
        connection.execute("UPDATE magnetar_outbox SET topic = 'not a name'")
    assert run_command_line(["outbox", "relay", sqlite_url, "--no-wait", "--server", address]) == 1
    assert "1 row cannot be published" in capfd.readouterr().err
    assert run_command_line(["outbox", "status", sqlite_url, "--output", "json"]) == 3
    assert json.loads(capfd.readouterr().out)["failures"][0]["key"] == "\\xff"
    assert run_command_line(["outbox", "status", sqlite_url]) == 3
    assert "not a name" in capfd.readouterr().out


def test_a_relay_polls_less_often_only_while_its_reads_stay_slow(sqlite_url, client, monkeypatch):
    relay, pauses_s = Relay(sqlite_url, client), []
    monkeypatch.setattr(relay, "_sleep", lambda seconds, _: pauses_s.append(seconds))
    with closing(relay._database):
        for read_s in 15, 0, 2, 2, 0:
            monkeypatch.setattr("magnetar.integrations.outbox._relay.monotonic", iter([0, read_s]).__next__)
            relay._step(client, waits=True)
    assert pauses_s == [0.1, 0.1, 0.1, 8, 0.1]


# --- the order of commits ---


def test_overlapping_transactions_are_published_in_the_order_of_their_commits(url, client, topic):
    """Each sends before or after it changes two rows, with its keys in any order, while two relays run."""
    with transaction(url) as connection:
        connection.execute("DROP TABLE IF EXISTS histories")
        connection.execute("CREATE TABLE histories (id text PRIMARY KEY, history text)")
        connection.execute("INSERT INTO histories VALUES ('a', ''), ('b', ''), ('c', '')")

    def requests(seed):
        chance = random.Random(seed)
        with closing(opened(url) if seed % 2 or "sqlite" in url else psycopg2.connect(url)) as connection:
            for number in range(25):
                name, keys, place = f"{seed}.{number}", chance.sample("abc", 2), chance.randrange(3)
                for step, changed in enumerate([*sorted(keys), None]):
                    for key in keys if step == place else ():
                        Outbox(topic).send(connection, name.encode(), key=key)
                    if changed:
                        statement = f"UPDATE histories SET history = history || ' {name}' WHERE id = '{changed}'"
                        connection.cursor().execute(statement)
                connection.commit()

    relays = [Relay(url, client, poll_interval=0.01) for _ in range(2)]
    with running(relays[0]), running(relays[1]), ThreadPoolExecutor(4) as threads:
        list(threads.map(requests, range(4)))
        until(lambda: not status(url).rows)
    published = {}
    for message in stored(client, topic):
        published[message.key] = f"{published.get(message.key, '')} {message.payload.decode()}"
    with transaction(url) as connection:
        assert published == dict(connection.execute("SELECT id, history FROM histories").fetchall())
        connection.execute("DROP TABLE histories")


def follows_commits(url, **options):
    """Returns whether the rows of two overlapping transactions are in the order of their commits."""
    with psycopg.connect(url, **options) as last, psycopg.connect(url, **options) as first:
        Outbox("t").send(last, b"last 1", key="k")
        Outbox("t").send(first, b"first", key="k")
        with last.transaction(force_rollback=True):
            Outbox("t").send(last, b"rolled back", key="k")
        Outbox("t").send(last, b"last 2", key="k")
    return waiting(url)[-3:] == [b"first", b"last 1", b"last 2"]


def test_the_order_needs_only_the_right_to_insert_and_fails_no_serializable_transaction(postgres_url):
    with transaction(postgres_url) as connection:
        connection.execute("CREATE ROLE shop LOGIN; GRANT INSERT ON magnetar_outbox TO shop; ANALYZE magnetar_outbox")
    serializable = "-c default_transaction_isolation=serializable"
    assert follows_commits(postgres_url, user="shop", options=serializable)
    with psycopg.connect(postgres_url, options=serializable) as connection:
        Outbox("t").send(connection, b"x")
        connection.execute("SET CONSTRAINTS ALL IMMEDIATE")
        locks = "SELECT 1 FROM pg_locks WHERE mode = 'SIReadLock' AND pid = pg_backend_pid()"
        assert connection.execute(locks).fetchall() == []


def upgrade_with_alembic(url):
    outbox_table(metadata := sqlalchemy.MetaData())
    with engine_of(url).begin() as connection:
        context = MigrationContext.configure(connection, opts={"include_name": lambda name, *_: name != "accounts"})
        migration = produce_migrations(context, metadata)
        for operations in migration.upgrade_ops, migration.downgrade_ops, migration.upgrade_ops:
            code = render_python_code(operations, migration_context=context)
            exec(f"if True:\n    {code}", {"op": Operations(context), "sa": sqlalchemy})
        assert compare_metadata(context, metadata) == []


@pytest.mark.parametrize("upgrade", [create_table, upgrade_with_alembic])
def test_a_relay_refuses_a_table_without_the_trigger_until_it_is_upgraded(postgres_url, client, upgrade):
    with transaction(postgres_url) as connection:
        connection.execute("DROP FUNCTION magnetar_outbox_order CASCADE")
    assert not follows_commits(postgres_url)
    with pytest.raises(DatabaseFailed, match=r"lacks the trigger.*alembic"):
        Relay(postgres_url, client).run()
    for _ in range(2):
        upgrade(postgres_url)
    assert follows_commits(postgres_url)
    assert relayed(postgres_url, client) == 6


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_create_all_creates_the_trigger(postgres_url, driver):
    outbox_table(metadata := sqlalchemy.MetaData())
    metadata.drop_all(engine := engine_of(postgres_url, driver))
    metadata.create_all(engine)
    assert follows_commits(postgres_url)


# --- SQLAlchemy and Alembic ---


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str]


def with_an_account(url):
    Base.metadata.drop_all(engine := engine_of(url))
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Account(id=1, state="new"))
    return engine


@pytest.mark.parametrize("is_scoped", [False, True], ids=["session", "scoped session"])
async def test_a_session_sends_after_the_transactions_that_commit_before_it(postgres_url, is_scoped):
    sessions = sessionmaker(with_an_account(postgres_url), autoflush=False)
    engine = create_async_engine(postgres_url.replace(":", "+asyncpg:", 1), poolclass=sqlalchemy.NullPool)
    async_sessions = async_sessionmaker(engine, autoflush=False)
    second = async_scoped_session(async_sessions, lambda: 0) if is_scoped else async_sessions()
    with closing(scoped_session(sessions) if is_scoped else sessions()) as last:
        last.get(Account, 1).state = "last"
        Outbox("t").send(last, b"last", key="1")
        (await second.get(Account, 1)).state = "second"
        await Outbox("t").asend(second, b"second", key="1")
        async with engine.begin() as connection:
            await Outbox("t").asend(connection, b"first", key="1")
        await second.commit()
        last.commit()
    await second.close()
    assert waiting(postgres_url) == [b"first", b"second", b"last"]


ROUTES = {
    "by flush": lambda session, clause: session._flushing,
    "by statement": lambda session, clause: clause is None or clause.is_dml,
}


@pytest.mark.parametrize("is_write", ROUTES.values(), ids=ROUTES)
def test_a_session_with_a_replica_commits_the_message_with_its_row(postgres_url, is_write):
    writer, reader = with_an_account(postgres_url), engine_of(postgres_url).execution_options(postgresql_readonly=True)

    class Routing(Session):
        def get_bind(self, mapper=None, clause=None, _sa_skip_events=None):
            return writer if is_write(self, clause) else reader

    with Routing(autoflush=False) as session, session.begin():
        session.get(Account, 1).state = "paid"
        Outbox("t").send(session, b"paid")
    with transaction(postgres_url) as connection:
        assert connection.execute("SELECT a.xmin = m.xmin FROM accounts a, magnetar_outbox m").fetchall() == [(True,)]


def test_sending_does_not_flush_objects_that_are_still_incomplete(url):
    with Session(with_an_account(url), autoflush=False) as session, session.begin():
        changed = session.get(Account, 1)
        changed.state = None
        session.add(added := Account(id=2))
        changed.state = added.state = Outbox("t").send(session, b"x")
    assert status(url).rows == 1


def test_a_row_that_reuses_an_idempotency_key_is_set_aside(url, client, topic):
    def published() -> list[bytes]:
        relayed(url, client)
        with client.reader(topic, start="earliest", stop="latest") as reader:
            return [one.payload for one in reader]

    with transaction(url) as connection:
        Outbox(topic).send(connection, b"first", key="k", idempotency_key="reused")
        Outbox(topic).send(connection, b"refused", key="k", idempotency_key="reused")
        Outbox(topic).send(connection, b"later", key="k")
    assert published() == [b"first", b"later"]
    found = status(url)
    assert (found.rows, found.failed_rows) == (1, 1)
    assert "another payload" in found.failures[0].error
    client.admin.topics.delete(topic)  # The key is forgotten, as after the window.
    with transaction(url) as connection:
        assert connection.execute("SELECT retry_at FROM magnetar_outbox").fetchall() == [(None,)]
        Outbox(topic).send(connection, b"next", key="k")
    assert published() == [b"next"]
    with transaction(url) as connection:
        connection.execute("UPDATE magnetar_outbox SET idempotency_key = 'new', error = NULL")
    assert published() == [b"next", b"refused"]


def test_a_session_can_send_with_an_incomplete_new_object_and_during_a_flush(sqlite_url):
    with Session(with_an_account(sqlite_url), autoflush=False) as session, session.begin():
        session.add(account := Account(id=2))
        Outbox("t").send(session, b"incomplete")
        account.state = session.get(Account, 1).state = "paid"
        sqlalchemy.event.listen(session, "after_flush", lambda flushing, _: Outbox("t").send(flushing, b"flushed"))
    assert status(sqlite_url).rows == 2


def test_a_session_with_binds_sends_to_the_database_of_the_outbox(sqlite_url, tmp_path):
    class WithOutbox(DeclarativeBase):
        pass

    table, own, other = outbox_table(WithOutbox.metadata), engine_of(sqlite_url), engine_of(f"sqlite:///{tmp_path}/o")
    for options in (
        {"binds": {Base: own}},
        {"binds": {Base: other, WithOutbox: own}},
        {"binds": {table: own}, "bind": other},
        {"binds": {Base: other}, "bind": own},
    ):
        with Session(**options) as session:
            Outbox("t").send(session, b"rolled back")
            session.rollback()
            Outbox("t").send(session, b"committed")
            session.commit()
    with Session(binds={Base: other, Account: own}) as session:
        with pytest.raises(InvalidArgument, match="outbox_table"):
            Outbox("t").send(session, b"x")
        Outbox("t").send(session.connection({"mapper": Account}), b"x")
        session.commit()
    assert status(sqlite_url).rows == 5


def test_alembic_keeps_an_existing_outbox_and_creates_a_missing_one(url, client, topic):
    class Models(DeclarativeBase):
        pass

    exec(block_with("outbox_table"), {"Base": Models})
    metadata = Models.metadata
    assert outbox_table(metadata) is metadata.tables["magnetar_outbox"]
    with engine_of(url).begin() as connection:
        Base.metadata.drop_all(connection)
        context = MigrationContext.configure(connection, opts={"compare_server_default": True})
        assert compare_metadata(context, metadata) == []
        connection.exec_driver_sql("DROP TABLE magnetar_outbox")
        code = render_python_code(produce_migrations(context, metadata).upgrade_ops, migration_context=context)
        exec(f"if True:\n    {code}", {"op": Operations(context), "sa": sqlalchemy})
        assert compare_metadata(context, metadata) == []
        Outbox(topic).send(connection, b"x")
        Outbox(topic).send(connection, b"y", key="k")
        connection.exec_driver_sql("UPDATE magnetar_outbox SET properties = '[' WHERE message_key IS NOT NULL")
    assert relayed(url, client) == 1
    assert (found := status(url)).failed_rows == 1
    assert found.oldest_age_s < WAIT_S


def test_the_address_may_have_the_parameters_of_asyncpg(postgres_url):
    url = postgres_url.replace(":", "+asyncpg:", 1)
    assert status(f"{url}?ssl=disable&prepared_statement_cache_size=0&application_name=x").rows == 0
    with pytest.raises(DatabaseFailed, match="SSL"):  # The server has no certificate.
        status(f"{url}?ssl=require")


# --- idempotency keys ---


def test_rows_with_the_same_idempotency_key_are_published_once_for_each_key(url, client, topic):
    with transaction(url) as connection:
        for key in "aaba":
            assert Outbox(topic).send(connection, key.encode(), key=key, idempotency_key="request") == "request"
        with pytest.raises(InvalidArgument, match="idempotency key"):
            Outbox(topic).send(connection, b"x", idempotency_key="")
    relayed(url, client)
    assert (payloads(client, topic), status(url).rows) == ([b"a", b"b"], 0)


@pytest.mark.parametrize(("topic", "key"), [("other", "k"), ("t", "other")])
def test_a_late_relay_does_not_delete_another_message_with_the_same_id_and_idempotency_key(sqlite_url, topic, key):
    with closing(database_of(sqlite_url)) as database:
        with transaction(sqlite_url) as connection:
            Outbox("t").send(connection, b"x", key="k", idempotency_key="request")
        (table := Table(database)).delete(published := table.waiting(()))
        with transaction(sqlite_url) as connection:
            Outbox(topic).send(connection, b"x", key=key, idempotency_key="request")
        table.delete(published)
        assert [row.id for row in table.waiting(())] == [row.id for row in published]


# --- many failed rows ---


def insert_rows(url, count, topic, error):
    """Inserts rows with different keys. Failed rows are due, and fail again because of their properties."""
    rows = [(str(number), topic, b"%036d" % number, error and "[", error) for number in range(count)]
    statement = (
        "INSERT INTO magnetar_outbox (idempotency_key, topic, message_key, properties, error, payload, attempts, "
        "retry_at) VALUES (?, ?, ?, ?, ?, '', 9, '2020-01-01')"
    )
    with transaction(url) as connection:
        connection.cursor().executemany(statement if "sqlite" in url else statement.replace("?", "%s"), rows)


def test_postgresql_hashes_the_failed_keys_even_if_they_exceed_its_work_memory(postgres_url):
    insert_rows(postgres_url, 3000, "orders", "refused")
    insert_rows(postgres_url, 10, "mails", None)
    with closing(database_of(postgres_url)) as database:
        database.execute("SET work_mem = '64kB'")
        database.execute("ANALYZE magnetar_outbox")
        execute, plan = database.execute, []
        database.execute = lambda statement, values: plan.extend(execute(f"EXPLAIN {statement}", values)) or []
        Table(database).waiting(())
    assert "hashed SubPlan" in str(plan)


def test_sqlite_does_not_search_all_failed_rows_for_each_other_row(sqlite_url):
    insert_rows(sqlite_url, 1000, "orders", "refused")
    insert_rows(sqlite_url, 1000, "mails", None)
    with closing(database_of(sqlite_url)) as database:
        thousands = []
        database._cursor().connection.set_progress_handler(lambda: thousands.append(1), 1000)
        assert len(Table(database).waiting(())) == 1000
    assert len(thousands) < 500  # Each comparison of two rows would take several instructions.


def test_rows_that_fail_again_take_few_statements_and_give_way_to_the_others(url, client, topic, monkeypatch):
    insert_rows(url, 2100, f"public/default/{topic}", "refused")
    monkeypatch.setattr("magnetar.integrations.outbox._relay.FAILED_RETRIES_PER_S_MAX", 1)
    relay, statements = Relay(url, client), []
    execute = relay._database.execute
    relay._database.execute = lambda *arguments: statements.append(arguments[0].split()[0]) or execute(*arguments)
    with running(relay):
        until(lambda: "UPDATE" in statements)
        with transaction(url) as connection:
            Outbox(topic).send(connection, b"valid", key="k")
        until(lambda: relay.published)
    assert statements.count("UPDATE") == 1
    with transaction(url) as connection:
        assert connection.execute("SELECT count(*) FROM magnetar_outbox WHERE attempts = 10").fetchone() == (2000,)


# --- refused schemas ---

WithCurrency = create_model("Order", id=(int, ...), currency=(str, ...))


def test_a_repair_frees_the_rows_whose_values_fit_the_topics_schema(url, address, client, topic, capfd):
    with transaction(url) as connection:
        Outbox(topic, schema=Order).send(connection, {"id": 1}, key="ann")
        for id in 2, 3:
            Outbox(topic, schema=WithCurrency).send(connection, {"id": id, "currency": "EUR"}, key="ann")
        Outbox(topic, schema=Order).send(connection, {"id": 4}, key="ann")
        Outbox(topic, schema=create_model("Order", id=(str, ...))).send(connection, {"id": "x"}, key="bob")
        cancelled = create_model("Cancelled", id=(int, ...), reason=(str, ...))
        Outbox(topic, schema=cancelled).send(connection, {"id": 1, "reason": ""}, key="eve")
    assert relayed(url, client) == 1
    command = ["outbox", "repair", url, "--topic", topic, "--server", address]
    assert run_command_line([*command, "--dry-run", "--output", "json"]) == 3
    found = json.loads(capfd.readouterr().out)
    assert (found["repaired_rows"], [row["key"] for row in found["unfit"]]) == (2, ["bob", "eve"])
    assert "no class Cancelled" in found["unfit"][1]["error"]
    assert relayed(url, client) == 0
    assert run_command_line(command) == 3
    assert "repaired 2 rows; 2 cannot be repaired" in capfd.readouterr().out
    assert relayed(url, client) == 3
    values = [message.value for message in stored(client, topic, schema=Schema.any())]
    assert values == [{"id": 1}, {"id": 2, "currency": "EUR"}, {"id": 3, "currency": "EUR"}, {"id": 4}]
    assert client.admin.schemas.describe(f"{topic}-value").versions == (1,)
    client.admin.schemas.register(f"{topic}-value", Order | cancelled)
    assert (repair(url, topic, client).repaired_rows, relayed(url, client)) == (1, 1)


def test_a_repair_encodes_avro_again_but_drops_no_field(sqlite_url, client, topic):
    def with_currency(**field):
        fields = [{"name": "currency", **field}, {"name": "id", "type": "long"}]
        return Schema.avro(json.dumps({"type": "record", "name": "O", "fields": fields}))

    client.admin.schemas.register(f"{topic}-value", AVRO)
    with transaction(sqlite_url) as connection:
        Outbox(topic, schema=with_currency(type="string")).send(connection, value := {"id": 7, "currency": "EUR"})
    assert relayed(sqlite_url, client) == 0
    [unfit] = repair(sqlite_url, topic, client).unfit
    assert "currency" in unfit.error
    client.admin.schemas.register(f"{topic}-value", with_currency(type=["null", "string"], default=None))
    assert (repair(sqlite_url, topic, client).repaired_rows, relayed(sqlite_url, client)) == (1, 1)
    assert [message.value for message in stored(client, topic, schema=Schema.any())] == [value]


EVENTS = """
from pydantic import create_model
from magnetar.client.app import shared
from magnetar.integrations.outbox import Outbox

refused = create_model("Order", id=(int, ...), currency=(str, ...))
corrected = create_model("Order", id=(int, ...), currency=(str, "EUR"))
declared = [Outbox("a", schema=refused), Outbox("b", schema=corrected), Outbox("plain")]
declared += [Outbox("new", schema=refused), Outbox("new", schema=corrected)]
shared().producer("c", schema=refused)
"""


def test_the_check_finds_refused_schemas_and_registers_none(address, client, tmp_path):
    for topic in "abc":
        client.admin.schemas.register(f"{topic}-value", Order)
    before = client.admin.schemas.list()
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/events.py").write_text(EVENTS)
    program, *words = block_with("outbox check").split()
    command = [Path(sys.executable).with_name(program), *words, "-s", address, "--output=json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 1, done.stderr
    problems = {one["topic"].removeprefix("public/default/"): one["problems"] for one in json.loads(done.stdout)}
    assert {topic: len(found) for topic, found in problems.items()} == {"a": 1, "b": 0, "c": 1, "new": 1}
    assert "currency" in problems["a"][0]
    assert "union" in problems["new"][0]
    assert client.admin.schemas.list() == before
