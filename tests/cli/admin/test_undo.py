"""The line that a destructive command prints undoes it, and an erasure leaves nothing in any file."""

import json
import os
import time
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from magnetar.cli.framework.undo_hint import UndoHint
from magnetar.client._admin.undo.topics import UndoPoint
from magnetar.client.sync import connect

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("data")


@pytest.fixture(scope="module")
def cluster(magnetar, folder):
    server = magnetar.start("standalone", "--data-dir", folder, "--port", 0, "--http-port", 0, "--output", "json")
    try:
        cluster = type(magnetar)(json.loads(server.process.stdout.readline())["server"])
        while not json.loads(cluster.call("cluster", "undo-window", "--output", "json").out)["reach_s"]:
            time.sleep(0.1)
        yield cluster
    finally:
        server.end()


@pytest.mark.parametrize(
    "mistake",
    [
        "topics delete {}",
        "subscriptions delete {} s",
        "subscriptions seek {} s --to latest",
        "topics policy {} --ttl 1s --yes",
    ],
)
def test_the_printed_line_undoes_a_command(cluster, mistake):
    topic = "-".join(mistake.split()[:2])
    cluster.call("topics", "create", topic)
    cluster.call("subscriptions", "create", topic, "s")
    cluster.call("produce", topic, "-m", "one", "-m", "two")
    words = mistake.format(topic).split()
    assert "undo" not in cluster.call(*words, "--dry-run").err
    undo = cluster.call(*words).err.partition("to undo this, run: magnetar ")[2].splitlines()[0].split()
    assert "nothing was changed" in cluster.call(*undo, "--dry-run").err
    if "policy" not in words:
        [listed] = json.loads(cluster.call("topics", "undoable", topic, "--output", "json").out)
        assert listed["command"] in cluster.call("topics", "undoable").out
        assert "nothing was changed" in cluster.call(*listed["command"].split()[1:], "--dry-run").err
    restored = json.loads(cluster.call(*undo, "--output", "json").out)
    assert (restored["messages"], restored["subscriptions"]) == (2, ["s"])
    described = json.loads(cluster.call("subscriptions", "describe", restored["topic"], "s", "--output", "json").out)
    assert described["backlog_messages"] == 2
    assert "reaches back" in cluster.call("cluster", "health").out


@pytest.mark.parametrize(
    ("topic", "subscription", "change", "expected"),
    [
        ("t", "s", {}, "restore t --at T --subscription s"),
        ("t.later", "schedule", {}, "restore t.later --at T --subscription schedule"),
        ("t.later", "", {"is_deleted": True}, "restore t.later --at T --last-positions"),
        ("t", "", {"is_deleted": True, "size_bytes": 101}, "undo-window` (time=`T`)"),
    ],
)
def test_the_line_suits_the_change(capsys, topic, subscription, change, expected):
    hint = UndoHint(topic, False, subscription)
    hint._point = UndoPoint(datetime(2027, 1, 1, tzinfo=UTC), 100)
    hint.show(**change)
    assert capsys.readouterr().err.replace("2027-01-01T00:00:00Z", "T").endswith(f"{expected}\n")


def undone(cluster, mistake):
    return json.loads(cluster.call(*mistake.err.partition(", run: magnetar ")[2].split(), "--output", "json").out)


@pytest.mark.parametrize(
    "mistake",
    [
        "skip --id {first}",
        "skip --count 1",
        "skip --until {between}",
        "seek --to {second}",
        "set-filter --where a=b --allow-drop",
    ],
)
def test_the_printed_line_repeats_nothing_that_was_consumed_since(cluster, mistake):
    topic = "".join(mistake.split()[:2])
    with connect(cluster.environment["MAGNETAR_SERVER"]) as client:

        def consume(name, count):
            with client.queue_consumer(name, subscription="s") as queue:
                messages = [queue.receive(timeout=20) for _ in range(count)]
                for one in messages:
                    queue.ack(one)
            return [int(one.payload) for one in messages]

        client.admin.topics.create(topic, shards=2)
        client.admin.subscriptions.create(topic, "s", type="queue")
        with client.producer(topic) as producer:
            first, between = producer.send(b"0", key="1"), datetime.now(UTC).isoformat()
            ids = [producer.send(b"%d" % n, key=str(n), properties={"a": "b"}) for n in range(1, 15)]
        assert len({one.shard for one in ids}) == 2
        command, *options = mistake.format(first=first, second=ids[0], between=between).split()
        ran = cluster.call("subscriptions", command, topic, "s", *options)
        consumed = consume(topic, 14)
        restored = undone(cluster, ran)
        assert (restored["messages"], "twice" in str(restored["notices"])) == (1, False)
        assert sorted(consumed + consume(restored["topic"], 1)) == list(range(15))
        assert not client.admin.subscriptions.describe(topic, "s").where


def test_the_line_after_a_skip_in_a_schedule_restores_only_the_skipped_message(cluster):
    with connect(cluster.environment["MAGNETAR_SERVER"]) as client, client.producer("timed") as producer:
        producer.send(b"now")
        ids = [producer.send(b"later", deliver_after=3600) for _ in range(3)]
        ran = cluster.call("subscriptions", "skip", "timed.later", "schedule", "--id", ids[0])
        producer.cancel(ids[1])
    restored = undone(cluster, ran)
    assert (restored["messages"], restored["scheduled_messages"]) == (0, 1)


def test_a_restore_prints_the_command_for_the_former_policy(cluster):
    cluster.call("topics", "create", "ruled")
    settings = (
        "--expire-subscriptions",
        "36h",
        "--quota-bytes",
        "5MB",
        "--cleanup",
        "compact,delete",
        "--retention",
        "2d",
    )
    before = cluster.call("topics", "policy", "ruled", *settings, "--yes").out
    cluster.call("produce", "ruled", "--key", "k", "-m", "compaction could drop this")
    undo = cluster.call("topics", "delete", "ruled").err.partition("run: magnetar ")[2].split()
    command = cluster.call(*undo).err.split("`")[1].split()[1:]
    assert cluster.call(*command, "--yes").out == before != ""
    assert cluster.call("topics", "cancel-restore", "ruled").is_refused(1, "not being restored")


@pytest.mark.parametrize("mistake", ["topics delete {}", "subscriptions delete {} s"])
def test_the_printed_line_repeats_nothing_that_was_consumed_just_before_a_deletion(cluster, mistake):
    topic = f"busy-{mistake.split()[0]}"
    cluster.call("topics", "create", topic)
    cluster.call("subscriptions", "create", topic, "s")
    cluster.call("produce", topic, "-m", "one", "-m", "two", "-m", "three")
    cluster.call("consume", topic, "--subscription", "s", "--count", "2")
    undone(cluster, cluster.call(*mistake.format(topic).split()))
    assert cluster.call("consume", topic, "--subscription", "s", "--no-wait").out == "three\n"


def test_json_output_has_the_line_on_standard_error(cluster):
    cluster.call("topics", "create", "scripted")
    cluster.call("subscriptions", "create", "scripted", "s")
    cluster.call("produce", "scripted", "-m", "one", "-m", "two")
    for mistake in (
        "subscriptions skip scripted s --count 1",
        "subscriptions set-filter scripted s --where a=b --allow-drop",
        "subscriptions seek scripted s --to latest",
        "subscriptions delete scripted s",
        "topics delete scripted",
    ):
        ran = cluster.call(*mistake.split(), "--output", "json")
        assert json.loads(ran.out)["dry_run"] is False
        assert ran.err.startswith("to undo this, run: magnetar topics restore scripted --at "), mistake


def files_with(folder, text):
    """Leaves out the metadata store, whose own history an erasure does not cover."""
    found = []
    for path in folder.glob("bookie*/**/*"):
        with suppress(OSError):
            found += [path.name] * (text.encode() in path.read_bytes())
    return found


def test_an_erasure_leaves_nothing_in_the_files_of_bookies(cluster, folder):
    secret, other, name = (os.urandom(12).hex() for _ in range(3))
    cluster.call("topics", "create", "person")
    cluster.call("subscriptions", "create", "person", name)
    cluster.call("produce", "person", "-m", secret)
    cluster.call("produce", "others", "-m", other)
    cluster.call("topics", "delete", "person")
    assert files_with(folder, secret)
    assert files_with(folder, name)
    assert cluster.call("topics", "erasure", "person").is_refused(1, "no erasure was requested")
    erased = cluster.call("topics", "delete", "person", "--erase")
    assert (erased.code, erased.out.split()[-1], "undo" in erased.err) == (0, "complete", False)
    assert (files_with(folder, secret), files_with(folder, name)) == ([], [])
    assert other in cluster.call("read", "others").out
    assert json.loads(cluster.call("topics", "erasure", "person", "--output", "json").out)["complete"]


def test_a_deletion_names_the_clients_and_is_undone_although_they_create_the_topic_again(cluster):
    cluster.call("topics", "create", "busy")
    cluster.call("topics", "policy", "busy", "--cleanup", "compact", "--yes")
    with connect(cluster.environment["MAGNETAR_SERVER"]) as client, client.producer("busy", name="web") as producer:
        producer.send(b"old", key="k")
        with client.queue_consumer("busy", subscription="billing"):
            clients = "1 producer (web), 1 consumer of billing"
            assert clients in cluster.call("topics", "delete", "busy", "--dry-run").err
    printed = cluster.call("topics", "delete", "busy").err
    cluster.call("produce", "busy", "-m", "new", "--key", "k")
    restored = cluster.call(*printed.partition("to undo this, run: magnetar ")[2].split())
    assert "merged messages" in restored.out
    assert cluster.call(*restored.err.partition("`magnetar ")[2].partition("`")[0].split()).code == 0
    assert cluster.call("read", "busy", "--table").out.split() == ["k:", "new"]
