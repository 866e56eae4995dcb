"""The transactional outbox, with real databases, their libraries and a real server."""

import json
import random
import re
import sqlite3
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from urllib.request import urlopen

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from pydantic import BaseModel, create_model
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from magnetar.cli.verbs import run_command_line
from magnetar.client import ClusterUnavailable, InvalidArgument, MessageTooLarge, Schema, SchemaMismatch
from magnetar.client.sync import connect
from magnetar.client.testing import deliver_scheduled
from magnetar.integrations.outbox import DatabaseFailed, Outbox, Relay, create_table, status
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


def opened(url):
    return sqlite3.connect(url.removeprefix("sqlite:///"), WAIT_S) if "sqlite" in url else psycopg.connect(url)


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
                connection.execute("UPDATE magnetar_outbox SET id = 1")

    def after_reading(skipped):
        rows = original(skipped)
        overtaken()
        return rows

    setattr(relay._table, paused_in, after_reading if paused_in == "waiting" else lambda r: overtaken() or original(r))
    with transaction(url) as connection:
        Outbox(topic).send(connection, b"first", key="k")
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
    assert (found.rows, [(row.id, row.key) for row in found.failures]) == (4, [(2, "ann"), (5, None)])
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
        assert [row.id for row in Table(database).waiting(())] == [1, 2]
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
