"""The data that commit 93672703 stored opens whole. `tests/data/README.md` describes the archive."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest
from compat.stored_data import ServerAt, stored, unpacked

from magnetar.client import ProducerFenced
from magnetar.client.sync import connect
from testing.kafka_transactions import values

SOON_AFTER = datetime(2026, 12, 29, 7, tzinfo=UTC)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpacked(tmp_path_factory.mktemp("stored"), "93672703")


@pytest.fixture(scope="module")
def east(folder):
    """Each test uses other topics of it."""
    with ServerAt(SOON_AFTER, folder / "east") as server:
        yield server


@pytest.fixture
def client(east):
    with connect(east.address) as client:
        yield client


def payloads(client, topic):
    return [message.payload for message in stored(client, topic)]


def test_a_split_topic_is_read_from_the_archive_with_each_key_in_order(client):
    by_key = sorted(stored(client, "archived"), key=lambda message: message.key)
    assert [(one.key, int(one.payload)) for one in by_key] == sorted((f"k{n % 5}", n) for n in range(200))
    report = client.admin.tier.verify("archived")
    assert (report.messages, report.problems) == (200, ())


def test_the_compacted_topic_has_its_last_values_and_can_be_compacted_again(client):
    expected = {f"k{n % 5}": b"%d" % n for n in range(196, 200)}
    with client.table("prices") as table:
        assert dict(table) == expected
    with client.producer("prices") as producer:
        producer.send(b"new", key="k1")
    client.admin.topics.compact("prices", wait=True)
    live = [(one.key, one.payload) for one in stored(client, "prices") if not one.deleted]
    assert sorted(live) == sorted((expected | {"k1": b"new"}).items())


def test_the_topic_is_still_exclusive(client):
    with pytest.raises(ProducerFenced), client.producer("journal") as producer:
        producer.send(b"other")
    with client.producer("journal", access="exclusive") as producer:
        producer.send(b"successor")
    assert payloads(client, "journal") == [b"leader", b"successor"]


async def test_the_aborted_transaction_is_still_aborted(east):
    address = f"127.0.0.1:{east.kafka_port}"
    assert await values(address, "payments") == ["committed"]
    assert sorted(await values(address, "payments", "read_uncommitted")) == ["aborted", "committed"]


def test_the_limit_is_there(client):
    assert [(one.name, one.connections) for one in client.admin.limits.list()] == [("token:importer", 7)]


def test_the_running_query_continues_from_its_state(east, client, folder):
    with client.producer("orders") as producer:
        producer.send(b'{"customer": "c1", "price": 12}')
    command = [sys.executable, "-m", "magnetar", "run", "totals.py", "--no-wait"]
    subprocess.run(command, cwd=folder, env=os.environ | {"MAGNETAR_SERVER": east.address}, check=True)
    assert list(map(json.loads, payloads(client, "totals"))) == [{"customer": "c1", "spent": n} for n in (30, 42)]


def test_replication_continues_and_the_standby_can_become_the_primary(east, client, folder):
    with ServerAt(SOON_AFTER, folder / "west") as west, connect(west.address) as at_west:
        for admin, name, peer in ((client.admin, "west", west), (at_west.admin, "east", east)):
            context = folder / f"{name}.toml"
            context.write_text(f'server = "{peer.address}"\n')
            admin.geo.add_peer(name, context=str(context))
        with client.producer("shop/eu/events") as producer:
            producer.send(b"2", key="k")
        client.admin.geo.wait("shop/eu")
        client.admin.geo.switch("shop/eu", to="west")
        with at_west.producer("shop/eu/events") as producer:
            producer.send(b"3", key="k")
        assert payloads(at_west, "shop/eu/events") == [b"1", b"2", b"3"]
