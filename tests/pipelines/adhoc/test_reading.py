"""`read_table` and `read_sql` against a real server."""

import json
import random
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import uuid4

import duckdb
import pytest

from magnetar.client import LATEST, InvalidArgument, MagnetarError, Schema, TopicNotFound
from magnetar.client.sync import connect
from magnetar.pipelines import read_sql, read_table
from magnetar.pipelines._adhoc import scan
from magnetar.pipelines._adhoc.follow import Follower
from magnetar.pipelines._adhoc.session import QueryOptions, open_session
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def client():
    with standalone() as address, connect(address) as client:
        yield client


@pytest.fixture(autouse=True)
def small_groups(monkeypatch):
    """Only the first row gives the columns, and the topics have many groups of rows."""
    monkeypatch.setattr(scan, "SAMPLE_ROWS", 1)
    monkeypatch.setattr(scan, "GROUP_ROWS_MAX", 20)
    monkeypatch.setattr(scan, "RECEIVE_MESSAGES", 20)


@pytest.fixture
def topic():
    return f"t{uuid4().hex}"


def send(client, topic, rows, keys=None):
    with client.producer(topic) as producer:
        producer.send_many([row if isinstance(row, bytes) else json.dumps(row).encode() for row in rows], keys)


def rows_of(client, query, **options):
    return [tuple(row.values()) for row in read_sql(query, client=client, **options).to_pylist()]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT carrier, avg(delay), count(gate), sum(seats) FROM {0} GROUP BY ALL ORDER BY ALL",
        "SELECT id, plane.engines FROM {0} WHERE plane.engines > 2 ORDER BY id",
        "SELECT count(*) FROM {0} a JOIN {0} b ON a.seats = b.id WHERE b.gate IS NOT NULL",
        "SELECT id FROM {0} WHERE delay > (SELECT avg(delay) FROM {0}) ORDER BY id DESC LIMIT 5",
    ],
)
def test_a_query_equals_duckdb_on_a_file_although_late_rows_change_the_columns(client, topic, query, tmp_path):
    pick = random.Random(1).randrange
    rows = [{"id": n, "carrier": f"c{pick(4)}", "delay": pick(50), "seats": pick(300), "plane": {}} for n in range(300)]
    for row in rows[200:]:
        row.update(delay=pick(50) + 0.5, gate="A", plane={"engines": pick(5)})
    shards = client.admin.topics.create(topic, shards=2).shards
    send(client, topic, rows[:100], [str(n) for n in range(100)])
    client.admin.topics.split(topic, shard=shards[0].shard)
    send(client, topic, rows[100:], [str(n) for n in range(200)])
    (tmp_path / "rows.json").write_text("\n".join(map(json.dumps, rows)))
    expected = duckdb.sql(query.format(f"read_json('{tmp_path}/rows.json')")).fetchall()
    assert rows_of(client, query.format(topic)) == expected


def test_reading_creates_neither_a_topic_nor_a_subscription(client, topic):
    with pytest.raises(TopicNotFound, match="case-sensitive"):
        read_table(topic, client=client)
    assert f"public/default/{topic}" not in client.admin.topics.list()
    client.admin.topics.create(topic)
    assert read_table(topic, client=client).num_rows == 0
    assert rows_of(client, f"SELECT count(*) FROM {topic}") == [(0,)]
    assert client.admin.topics.describe(topic).subscriptions == ()


def test_values_stay_exact_when_later_rows_have_other_types(client, topic):
    first = [{"big": 2**53 + 1, "long": 1, "mixed": 1, "price": 1}] * 50
    send(
        client,
        topic,
        [*first, b'{"big": 0.5, "long": 18446744073709551616, "mixed": "1", "price": 0.1234567890123456789}'],
    )
    found = read_table(topic, columns={"price": "DECIMAL(38,19)"}, client=client).to_pylist()
    assert found[0] == {"big": str(2**53 + 1), "long": 1, "mixed": "1", "price": 1}
    assert found[-1] == {"big": "0.5", "long": 2**64, "mixed": '"1"', "price": Decimal("0.1234567890123456789")}
    with pytest.warns(UserWarning, match="mixed has values of the type JSON"):
        read_sql(f"SELECT mixed FROM {topic}", client=client)


def test_a_column_that_a_late_row_makes_json_is_never_ordered_as_text_or_rounded(client, topic, tmp_path):
    send(client, topic, [*[{"price": 9}] * 50, {"price": 100.4}, {"price": 9.0}, {"price": "7"}])
    (tmp_path / "a.csv").write_text("a\n1\n")
    for source in (topic, f"{topic}, read_csv('{tmp_path}/a.csv')"):
        with pytest.raises(InvalidArgument, match=r"price has the type JSON.*TRY_CAST"):
            read_sql(f"SELECT max(price) FROM {source}", client=client)
    with pytest.raises(MagnetarError, match="would round it"):
        read_sql(f"FROM {topic} WHERE price > 100", client=client)
    with pytest.warns(UserWarning, match="type JSON"):
        found = read_sql(f"SELECT max(price::DOUBLE) AS most, count(DISTINCT price) AS n FROM {topic}", client=client)
    assert found.to_pylist() == [{"most": 100.4, "n": 3}]
    with pytest.warns(UserWarning, match="those of their text"):
        read_sql(f"SUMMARIZE {topic}", client=client)


def test_schemas_give_the_types_and_the_defaults_of_older_rows(client, topic):
    price = {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}}
    day = {"name": "day", "type": {"type": "int", "logicalType": "date"}, "default": 1}
    rows = [{"price": Decimal("12345678901234567890.10")}, {"price": Decimal("0.20"), "day": date(2025, 5, 1)}]
    for fields, row in zip(([price], [price, day]), rows, strict=True):
        schema = Schema.avro(json.dumps({"type": "record", "name": "Order", "fields": fields}))
        with client.producer(topic, schema=schema) as producer:
            producer.send(row)
    assert read_table(topic, client=client).to_pylist() == [rows[0] | {"day": date(1970, 1, 2)}, rows[1]]


def test_message_columns_can_be_named_but_are_not_part_of_the_star(client, topic):
    time = datetime(2025, 5, 1, tzinfo=UTC)
    with client.producer(topic) as producer:
        producer.send(b'{"a": 1}', key="k", event_time=time, properties={"p": "q"})
        shard = producer.send(b'{"a": 2}').shard
    query = f"SELECT _offset, _shard, _key, _event_time, _properties['p'], * FROM {topic} WHERE _publish_time < now()"
    assert rows_of(client, query) == [(0, shard, "k", time, "q", 1), (1, shard, None, None, None, 2)]
    assert rows_of(client, f"SELECT x.*, y.* FROM {topic} x JOIN {topic} y ON x._offset < y._offset") == [(1, 2)]
    assert rows_of(client, f"WITH {topic} AS (SELECT _offset FROM {topic}) FROM {topic}") == [(0,), (1,)]
    names = read_table(topic, message_columns=True, client=client).column_names
    assert names == ["a", "_key", "_publish_time", "_event_time", "_shard", "_offset"]


def test_a_field_keeps_its_name_and_a_binary_key_makes_the_keys_binary(client, topic):
    send(client, topic, [{"_key": 1}] * 50, ["a"] * 49 + [b"\xff"])
    assert rows_of(client, f"SELECT DISTINCT _key, _magnetar_key FROM {topic} ORDER BY ALL") == [
        (1, b"a"),
        (1, b"\xff"),
    ]


def test_a_message_that_is_no_row_is_never_left_out_silently(client, topic):
    send(client, topic, [{"a": 1}, b"text", b"", {"a": 2}])
    with pytest.raises(MagnetarError, match=r"not JSON: select _payload .* skip_invalid=True .*id=`\d+:1`"):
        read_table(topic, client=client)
    with pytest.warns(UserWarning, match="left out 1 of the messages"):
        assert rows_of(client, f"FROM {topic}", skip_invalid=True) == [(1,), (2,)]
    found = rows_of(client, f"SELECT a, _payload, _deleted FROM {topic} WHERE _offset > 0")
    assert found == [(None, "text", False), (None, "", True), (2, '{"a": 2}', False)]


def test_a_table_has_the_same_rows_before_and_after_compaction(client, topic):
    client.admin.topics.create(topic, shards=2)
    client.admin.topics.policy(topic, cleanup="compact")
    send(client, topic, [{"n": n} for n in range(99)] + [{"n": 99, "new": True}], [str(n % 4) for n in range(100)])
    with client.producer(topic) as producer:
        producer.delete("0")
    query, expected = f"FROM {topic} ORDER BY n", [(97, None), (98, None), (99, True)]
    assert rows_of(client, query) == expected
    assert rows_of(client, f"SELECT t FROM {topic} t WHERE new", tables=[topic]) == [({"n": 99, "new": True},)]
    assert read_table(topic, message_columns=True, client=client).shape == (3, 7)
    assert read_table(topic, by_key=False, client=client).num_rows == 100
    client.admin.topics.compact(topic, wait=True)
    assert rows_of(client, query, tables=[topic]) == rows_of(client, query) == expected


def test_a_limit_reads_only_the_beginning_and_describe_reads_everything(client, topic):
    send(client, topic, [{"a": 1}] * 9000 + [{"b": 2}])
    read = []
    options = QueryOptions(progress=lambda _, done, total: read.append((done, total)))
    with open_session(client, f"FROM {topic} LIMIT 1", options) as session:
        assert session.run().fetchall() == [(1,)]
    assert max(read) < (3000, 9001)
    assert [row[0] for row in rows_of(client, f"DESCRIBE {topic}")] == ["a", "b"]


def test_a_start_position_selects_the_rows(client, topic):
    send(client, topic, [{"n": 1}])
    send(client, topic, [{"n": 2}])
    [(time,)] = rows_of(client, f"SELECT max(_publish_time) FROM {topic}")
    assert rows_of(client, f"SELECT n FROM {topic}", start=time) == [(2,)]
    assert rows_of(client, f"SELECT n FROM {topic}", start=LATEST) == []


def test_names_with_dots_and_namespaces_refer_to_topics(client):
    send(client, "shop.public.items", [{"id": 1}])
    send(client, "acme/web/page-views", [{"id": 1}])
    assert rows_of(client, 'SELECT items.id FROM shop.public.items JOIN "acme/web/page-views" USING (id)') == [(1,)]


@pytest.mark.parametrize(
    ("query", "options", "words"),
    [
        ("SELECT b FROM {0}", {}, 'no row has the column b.*columns={"b": "VARCHAR"}'),
        ("SELECT avg(a) FROM {0}", {}, r"TRY_CAST\(price AS DOUBLE\)"),
        ("FROM page-views", {}, 'write "page-views"'),
        ("SHOW TABLES", {}, "magnetar topics list"),
        ("DELETE FROM {0}", {}, "must be a SELECT"),
        ("FROM {0}", {"tables": ["other"]}, "must name different topics that the query reads"),
        ("FROM {0}", {"memory": "much"}, "must be a size"),
        ("SELECT _offset FROM {0} NATURAL JOIN {0} b", {}, "join with USING"),
    ],
)
def test_a_mistake_is_explained(client, topic, query, options, words):
    send(client, topic, [{"a": "7"}])
    with pytest.raises(InvalidArgument, match=words):
        read_sql(query.format(topic), client=client, **options)


def next_rows(results):
    return next(rows for result in results if result is not None and (rows := result.fetchall()))


def test_following_joins_new_rows_with_the_current_table(client, topic):
    users = f"{topic}_users"
    send(client, users, [{"id": 1, "name": "Ann"}], ["1"])
    client.admin.topics.create(topic)
    query = f"SELECT * FROM {topic} JOIN {users} USING (id)"
    with open_session(client, query, QueryOptions(tables=[users])) as session:
        results = Follower(session).results()
        assert next(results) is None
        send(client, topic, [{"id": 1}])
        assert next_rows(results) == [(1, "Ann")]
        send(client, users, [{"id": 1, "name": "Bo", "age": 7}], ["1"])
        send(client, topic, [{"id": 1, "page": "/"}])
        assert next_rows(results) == [(1, "/", "Bo", 7)]
        results.close()


def test_following_an_aggregate_starts_with_the_result_for_all_stored_rows(client, topic):
    send(client, topic, [{"n": 1}] * 200 + [{"n": 0.5}])
    with open_session(client, f"SELECT sum(n) FROM {topic}", QueryOptions()) as session:
        results = Follower(session).results()
        assert next_rows(results) == [(200.5,)]
        results.close()


def test_following_an_aggregate_counts_each_row_once_when_a_column_is_widened(client, topic, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._adhoc.follow.REFRESH_S", 0.0)
    send(client, topic, [{"n": 100}])
    with open_session(client, f"SELECT count(*), sum(n) FROM {topic}", QueryOptions(start=LATEST)) as session:
        results, seen = Follower(session).results(), [(0, None), (1, 1), (2, 1.5)]
        assert next_rows(results) == seen[:1]
        for row, expected in (({"n": 1}, seen[1]), ({"n": 0.5}, seen[2])):
            send(client, topic, [row])
            while (found := next_rows(results)) != [expected]:
                assert found[0] in seen
        results.close()
