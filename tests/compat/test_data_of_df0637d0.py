"""The data that commit df0637d0 stored opens whole. `tests/data/README.md` describes the archives."""

import json
import pickle
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import cache

import pytest
from cluster.harness import Cluster, until
from compat.stored_data import WITH_CLOCK, ClusterDataAt, ServerAt, stored, unpacked

from magnetar.client.sync import EARLIEST, MessageTooLarge, connect
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.pipelines import read_table, write_table

WAIT_S = 60
TRIMMED_S = 6
"""The time that a broker gets to drop what it takes for expired, after it has opened the shard."""
in_all = pytest.mark.parametrize("name", ["stopped", "killed", "level11"])
at_level_12 = pytest.mark.parametrize("name", ["stopped", "killed"])


def waiting(client, topic, subscription="work", count=0):
    """Acknowledges the backlog of a queue, and returns its payloads."""
    found, count = [], count or client.admin.subscriptions.describe(topic, subscription).backlog_messages
    with client.queue_consumer(topic, subscription=subscription) as queue:
        for _ in range(count):
            with queue.receive(WAIT_S) as message:
                found.append(message.payload)
    return sorted(found)


class Stored:
    """One of the archive's data directories. The clock of its server continues from when it was written."""

    def __init__(self, folder, name, later=timedelta(minutes=10)):
        self.folder, self.name = folder, name
        self.kept = json.loads((folder / f"{name}.json").read_text())
        self.now = datetime.fromtimestamp(self.kept["time"], UTC) + later

    @contextmanager
    def running(self):
        data = self.folder / self.name
        if self.name != "stopped":
            shutil.copy(data / "metadata/metadata.sqlite", data)
        server = ServerAt(self.now, data) if self.name == "stopped" else ClusterDataAt(self.now, data, bookies=3)
        with server, connect(server.address) as self.client:
            self.address, self.admin = server.address, self.client.admin
            yield self

    def run(self, program):
        command = [sys.executable, "-c", WITH_CLOCK, str(self.now.timestamp() + 600), "run", program, "--no-wait"]
        subprocess.run([*command, "--server", self.address], cwd=self.folder, check=True)

    def total(self, topic):
        return json.loads(stored(self.client, f"{topic}_total")[-1].payload)["total"]

    def copies(self, topic):
        ledger = self.admin.ledgers.describe(self.kept[topic])
        return {len(fragment.bookies) for fragment in ledger.fragments}


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    """Starts the server of a directory when the first test needs it. These tests change no definition."""
    folder = unpacked(tmp_path_factory.mktemp("stored"), "df0637d0")
    with ExitStack() as stack:
        yield cache(lambda name: stack.enter_context(Stored(folder, name).running()))


@pytest.fixture
def data(opened, name):
    return opened(name)


@in_all
def test_the_cluster_matches_its_definitions(data):
    plan = data.admin.definitions.plan(data.folder / f"{data.name}.toml")
    assert (plan.changes, plan.notices) == ((), ())
    assert data.admin.cluster.level().level == NEWEST_LEVEL


@in_all
def test_keys_stay_in_their_partitions(data):
    shards = [one.shard for one in data.admin.topics.describe("accounts").shards]
    expected = data.kept["partitions"]
    with data.client.producer("accounts") as producer:
        assert {key: shards.index(producer.send(b"new", key=key).shard) for key in expected} == expected


@pytest.mark.parametrize("name", ["stopped", pytest.param("level11", marks=pytest.mark.long)])
def test_a_backlog_without_a_policy_is_still_there_after_a_month(name, tmp_path):
    with Stored(unpacked(tmp_path, "df0637d0"), name, later=timedelta(days=30)).running() as data:
        assert waiting(data.client, "shop/plain/backlog", "late") == [b"3", b"4"]
        assert data.admin.subscriptions.describe("shop/plain/backlog", "work").backlog_messages == 4
        time.sleep(TRIMMED_S)
        assert waiting(data.client, "shop/plain/backlog") == [b"0", b"2", b"3", b"4"]


@in_all
def test_a_running_sum_continues(data):
    with data.client.producer("sales") as producer:
        producer.send(b'{"shop": "north", "price": 5}')
    data.run("sums.py")
    assert data.total("sales") == 35


@in_all
def test_a_table_keeps_its_types_and_can_be_written_again(data):
    table = read_table("planes", client=data.client)
    assert [str(kind) for kind in table.schema.types] == [
        "string", "int16", "uint64", "float", "decimal128(9, 2)", "date32[day]", "timestamp[ms, tz=Europe/Berlin]",
        "duration[s]", "dictionary<values=string, indices=int8, ordered=1>", "binary", "list<item: int8>",
        "struct<name: string>",
    ]  # fmt: skip
    assert table.select(["tail", "serial", "size", "photo", "owner"]).to_pylist() == [
        {"tail": "N1", "serial": 2**64 - 1, "size": "large", "photo": b"\0\xff", "owner": {"name": "Zoë"}},
        {"tail": "N2", "serial": 0, "size": "small", "photo": None, "owner": None},
    ]
    write_table("planes", table, client=data.client)
    assert read_table("planes", client=data.client).to_pylist() == table.to_pylist() * 2


@in_all
def test_a_pickled_message_equals_the_stored_one(data):
    pickled, id, published = data.kept["message"]
    found = [
        (one.payload, one.key, dict(one.properties), str(one.id), one.publish_time, one.event_time)
        for one in (pickle.loads(bytes.fromhex(pickled)), stored(data.client, "letters")[1])
    ]
    assert found == [(b"second", "ann", {"lang": "de"}, id, datetime.fromisoformat(published), found[1][-1])] * 2
    assert found[1][-1].year == 2027


@at_level_12
def test_queues_keep_their_pauses_and_limits(data):
    paused, timed, resumed, limited = queues = [
        data.admin.subscriptions.describe("mails", one) for one in ("paused", "timed", "resumed", "limited")
    ]
    assert [one.backlog_messages for one in queues] == [3] * 4
    assert (paused.paused.until, timed.paused.until) == (None, datetime.fromisoformat(data.kept["until"]))
    assert (resumed.paused, limited.paused, limited.rate, limited.concurrency) == (None, None, 20, 2)
    assert len(waiting(data.client, "mails", "resumed")) == len(waiting(data.client, "mails", "limited")) == 3


@at_level_12
def test_the_ceiling_of_a_namespace_limits_its_topic(data):
    with data.client.producer("shop/small/scans") as producer:
        producer.send(bytes(11 << 19))
        with pytest.raises(MessageTooLarge):
            producer.send(bytes(7 << 20))


@at_level_12
def test_grants_and_group_acls_decide_as_before(data):
    access = data.admin.access
    assert (access.mode().mode, access.group_acls().rule) == ("observe", "required")
    assert [access.check("cert:till", "produce", topic).allowed for topic in ("sales", "mails")] == [True, False]
    reads = (access.check("group:analysts", "consume", "sales", subscription=one) for one in ("report", "other"))
    assert [one.allowed for one in reads] == [True, False]
    joins = (access.check("token:app", "consume", "sales", kafka_group=one) for one in ("app-1", "other"))
    assert [one.allowed for one in joins] == [True, False]


def test_merged_restores_and_the_missing_rows_of_a_pipeline_are_completed(tmp_path):
    with Stored(unpacked(tmp_path, "df0637d0"), "stopped").running() as data:
        topics = "merged", "unmerged", "skipped"
        assert [data.total(topic) for topic in topics] == [25] * 3
        data.admin.topics.restore(
            "unmerged", datetime.fromisoformat(data.kept["unmerged"]), last_positions=True, merge=True
        )
        data.admin.subscriptions.seek("skipped", data.kept["subscription"], EARLIEST)
        data.run("gaps.py")
        assert [data.total(topic) for topic in topics] == [31] * 3
        for topic in topics[:2]:
            rows = waiting(data.client, topic, count=4)  # The backlog also counts the gaps that a merge leaves.
            assert sorted(json.loads(one)["price"] for one in rows) == [2, 4, 8, 16]


@pytest.mark.parametrize("name", ["killed", "level11"])
def test_a_rebalance_adds_the_missing_copy(data):
    rebalance, before = data.admin.rebalance, [one.payload for one in stored(data.client, "lacking")]
    assert (data.copies("lacking"), [len(one) for one in before[:9]]) == ({1}, [100_000] * 9)
    if data.name == "killed":
        assert data.copies("copied") == {3}
        assert [one.id for one in data.admin.bookies.list() if one.cordoned] == ["bookie0"]
        rebalance.throttle(data.kept["rebalance"], 50_000_000)
        rebalance.resume(data.kept["rebalance"])
    else:
        rebalance.apply(rebalance.plan(topic="lacking"))
    until("the copy is added", lambda: data.copies("lacking") == {2})
    assert [one.payload for one in stored(data.client, "lacking")] == before


def test_the_data_of_0_5_0_is_whole_after_two_upgrades(tmp_path):
    with Stored(unpacked(tmp_path, "df0637d0"), "level11").running() as data:
        client = data.client
        data.admin.topics.restore("deleted", datetime.fromisoformat(data.kept["deleted"]), last_positions=True)
        assert [waiting(client, topic) for topic in ("deleted", "undeleted", "bills")] == [[b"1", b"3"]] * 3
        assert waiting(client, "scans") == [b"0123456789" * 900_000, b"0123456789" * 900_000 + b"z", b"small"]


def test_a_cluster_whose_level_was_never_raised_opens_with_its_entries_in_the_old_layout(tmp_path):
    def check(client, count):
        orders = stored(client, "orders")
        for key in range(10):
            assert [int(one.payload) for one in orders if one.key == f"c{key}"] == [*range(key, count, 10)]

    with Cluster(unpacked(tmp_path, "df0637d0-unraised") / "unraised", brokers=1) as cluster:
        with cluster.connect() as client:
            assert client.admin.cluster.level().level == 12
            check(client, 200)
            with client.producer("orders", name="till") as producer:
                for number in range(190, 210):  # The first ten are repeats.
                    producer.send(b"%d" % number, key=f"c{number % 10}", sequence=number)
            assert client.admin.cluster.raise_level().level == NEWEST_LEVEL
        cluster.kill(*cluster.brokers, *cluster.bookies)
        cluster.restart(*cluster.bookies, *cluster.brokers)
        with cluster.connect() as client:
            check(client, 210)
            assert waiting(client, "jobs") == [b"0", b"100", b"102", b"2"]
