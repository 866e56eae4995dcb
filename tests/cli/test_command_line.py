"""Every verb as a user types it, against one real standalone."""

import fcntl
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from magnetar.cli.input import source
from magnetar.client import Client, Schema, producer
from magnetar.client.sync import connect
from magnetar.runtime.delays import PERIOD_S
from testing.wait_notes import without_wait_notes

START_TIMEOUT_S = 40.0


@pytest.fixture(scope="module")
def cluster(magnetar: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The command with MAGNETAR_SERVER set to a standalone of three bookies."""
    folder = tmp_path_factory.mktemp("standalone")
    server = magnetar.start(
        "standalone", "--data-dir", folder, "--port", 0, "--http-port", 0, "--bookies", 3, "--output", "json"
    )
    try:
        line = server.process.stdout.readline()
        assert line, server.end(None).err
        yield type(magnetar)(json.loads(line)["server"])
    finally:
        ended = server.end()
    assert (ended.code, ended.err) == (0, "")


def asked(cluster: Any, *arguments: object, code: int = 0, input: bytes = b"") -> Any:
    """The JSON that a command prints."""
    ran = cluster.call(*arguments, "--output", "json", input=input)
    assert ran.code == code, ran.err
    assert ran.out.count("\n") == 1
    return json.loads(ran.out)


def publish(cluster: Any, topic: str, *rows: str) -> None:
    data = "".join(row + "\n" for row in rows).encode()
    assert asked(cluster, "produce", topic, input=data)["messages"] == len(rows)


def consumed(cluster: Any, topic: str, *arguments: object, subscription: str = "s") -> list[str]:
    ran = cluster.call("consume", topic, "--subscription", subscription, "--from", "earliest", *arguments)
    assert ran.code == 0, ran.err
    return list(ran.out.splitlines())


# --- topics ---


def test_topics_are_created_listed_described_and_deleted(cluster: Any) -> None:
    created = asked(cluster, "topics", "create", "life/of/t1", "--shards", 3)
    assert created["topic"] == "life/of/t1"
    assert created["dry_run"] is False
    assert asked(cluster, "topics", "list", "life") == ["life/of/t1"]
    assert cluster.call("topics", "list", "life/of").out == "life/of/t1\n"

    description = asked(cluster, "topics", "describe", "life/of/t1")
    assert set(description) == {"topic", "epoch", "shards", "subscriptions", "cuts", "partitions", "exclusive"}
    assert [shard["slots"] for shard in description["shards"]] == [[0, 21844], [21845, 43689], [43690, 65535]]
    for shard in description["shards"]:
        assert set(shard) == {
            "shard", "slots", "state", "parents", "owner", "start_offset", "end_offset", "segments", "stalled_because",
            "archive", "added", "compacted_to", "dirty_bytes", "compaction_problem", "end_known", "oldest",
        }  # fmt: skip
        assert (shard["state"], shard["parents"], shard["start_offset"], shard["end_offset"]) == ("OPEN", [], 0, 0)
        assert shard["owner"] in (None, "broker0")
    table = cluster.call("topics", "describe", "life/of/t1").out
    assert "0-21844" in table
    assert "OPEN" in table

    deleted = asked(cluster, "topics", "delete", "life/of/t1")
    assert deleted == {"topic": "life/of/t1", "shards": 3, "messages": 0, "bytes": 0, "dry_run": False}
    assert asked(cluster, "topics", "list", "life") == []
    assert cluster.call("topics", "describe", "life/of/t1").is_refused(1, "life/of/t1")


def test_segments_are_described_with_the_bookies_that_store_them(cluster: Any) -> None:
    publish(cluster, "segments", "a", "b", "c")
    shard = asked(cluster, "topics", "describe", "segments")["shards"][0]
    assert (shard["owner"], shard["end_offset"]) == ("broker0", 3)
    segment = shard["segments"][-1]
    assert set(segment) == {"ledger", "first_offset", "messages", "bytes", "state", "ensemble"}
    assert segment["state"] == "OPEN"
    assert sorted(segment["ensemble"]) == ["bookie0", "bookie1", "bookie2"]
    assert "bookie0" in cluster.call("topics", "describe", "segments", "--segments").out


def test_a_dry_run_changes_nothing(cluster: Any) -> None:
    publish(cluster, "dry/run/kept", "a", "b")
    assert consumed(cluster, "dry/run/kept", "--count", 1) == ["a"]
    before = asked(cluster, "subscriptions", "describe", "dry/run/kept", "s")["shards"]

    assert asked(cluster, "topics", "create", "dry/run/new", "--shards", 2, "--dry-run")["dry_run"] is True
    deleted = asked(cluster, "topics", "delete", "dry/run/kept", "--dry-run")
    assert (deleted["shards"], deleted["dry_run"]) == (1, True)
    assert asked(cluster, "produce", "dry/run/new", "--dry-run", input=b"a\nb\n")["messages"] == 2
    sought = asked(cluster, "subscriptions", "seek", "dry/run/kept", "s", "--to", "earliest", "--dry-run")
    assert [cursor["floor"] for cursor in sought["shards"]] == [0]
    assert asked(cluster, "subscriptions", "delete", "dry/run/kept", "s", "--dry-run")["backlog_messages"] == 1
    last = cluster.call("subscriptions", "delete", "dry/run/kept", "s", "--dry-run")
    assert "no other subscription: its messages stay" in last.err
    assert consumed(cluster, "dry/run/kept", "--no-wait", "--dry-run") == ["b"]
    assert consumed(cluster, "dry/run/kept", "--no-wait", "--dry-run", subscription="new") == ["a", "b"]
    nothing = cluster.call("consume", "dry/run/new", "--subscription", "s", "--no-wait", "--dry-run")
    assert nothing.is_refused(1, "dry/run/new")
    assert asked(cluster, "bench", "publish", "--dry-run")["dry_run"] is True

    assert asked(cluster, "topics", "list", "dry") == ["dry/run/kept"]
    assert asked(cluster, "topics", "describe", "dry/run/kept")["subscriptions"] == ["s"]
    assert asked(cluster, "subscriptions", "describe", "dry/run/kept", "s")["shards"] == before


@pytest.mark.parametrize("kind", ["stream", "queue"])
def test_only_a_queue_has_a_number_of_delivered_messages(cluster: Any, kind: str) -> None:
    """It would always be 0 for a stream."""
    publish(cluster, f"counted-{kind}", "a")
    consumed(cluster, f"counted-{kind}", "--type", kind, "--no-wait")
    shown = cluster.call("subscriptions", "describe", f"counted-{kind}", "s").out
    assert ("delivered, not acked" in shown) == (kind == "queue")


def test_an_existing_or_missing_name_is_an_error_of_one_line(cluster: Any) -> None:
    publish(cluster, "there", "a")
    assert cluster.call("topics", "create", "there").is_refused(1, "there")
    assert cluster.call("topics", "create", "not a name").is_refused(2, "not a name")
    assert cluster.call("topics", "delete", "nowhere").is_refused(1, "nowhere")
    assert cluster.call("subscriptions", "list", "nowhere").is_refused(1, "nowhere")
    assert cluster.call("subscriptions", "describe", "there", "nobody").is_refused(1, "nobody")
    assert cluster.call("subscriptions", "seek", "there", "nobody", "--to", "latest").is_refused(1, "nobody")
    assert cluster.call("subscriptions", "delete", "there", "nobody").is_refused(1, "nobody")
    assert cluster.call("ledgers", "describe", 999999).is_refused(1, "999999")


def test_a_name_that_is_new_or_not_there_is_said_on_stderr(cluster: Any) -> None:
    publish(cluster, "hints", "a")
    assert cluster.call("read", "hnits").is_refused(1, "did you mean public/default/hints?")
    fresh = cluster.call("consume", "hints", "-g", "s", "-e")
    assert (fresh.code, fresh.out) == (0, "a\n")
    assert "is new, and begins at the oldest unfinished message" in fresh.err
    typo = cluster.call("consume", "hitns", "-g", "s", "-e", "-o", "earliest")
    assert (typo.code, typo.out, typo.err) == (0, "", "hitns is a new topic: did you mean public/default/hints?\n")
    assert cluster.call("consume", "hints2", "-g", "s", "-e", "-o", "earliest").err == "hints2 is a new topic\n"
    assert cluster.call("topics", "list", "hints").err == "no topic is in hints: name a tenant or tenant/namespace\n"


# --- produce and consume ---


def test_lines_come_back_in_order_and_only_once(cluster: Any) -> None:
    rows = [f"row {number}" for number in range(5000)]
    publish(cluster, "order", *rows)
    assert consumed(cluster, "order", "--no-wait") == rows
    assert consumed(cluster, "order", "--no-wait") == []
    publish(cluster, "order", "later")
    assert consumed(cluster, "order", "--no-wait") == ["later"]


def test_rows_keep_their_order_also_if_much_is_under_way(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """As with a table of many columns, whose rows are much longer as JSON."""
    monkeypatch.setattr(source, "READ_BYTES", 2000)
    monkeypatch.setattr(producer, "SEND_MANY_CHUNK", 50)
    monkeypatch.setitem(Client.producer.__kwdefaults__, "max_pending_bytes", 4000)
    rows = [f"row {number}" for number in range(3000)]
    publish(cluster, "much", *rows)
    assert consumed(cluster, "much", "--no-wait") == rows


def test_no_wait_prints_everything_of_a_queue_and_ends(cluster: Any) -> None:
    asked(cluster, "topics", "create", "jobs", "--shards", 4)
    rows = [f"job {number}" for number in range(20_000)]
    data = "id\n" + "\n".join(rows)
    asked(cluster, "produce", "jobs", "--format", "csv", "--key-column", "id", "--count", 20_000, input=data.encode())
    assert sorted(consumed(cluster, "jobs", "--type", "queue", "--no-wait")) == sorted(rows)
    assert consumed(cluster, "jobs", "--type", "queue", "--no-wait") == []
    assert (
        consumed(
            cluster,
            "jobs",
            "--type",
            "queue",
            "--no-wait",
            subscription="other",
        )
        != []
    )


def test_messages_that_another_queue_consumer_holds_do_not_keep_no_wait(cluster: Any) -> None:
    publish(cluster, "held", *"abc")
    assert consumed(cluster, "held", "--type", "queue", "--count", 1) == ["a"]
    program = (
        "import asyncio, sys; from magnetar.client import connect\n"
        "async def main():\n"
        "    async with connect(sys.argv[1]) as client, client.queue_consumer('held', subscription='s') as queue:\n"
        "        await queue.receive(); await queue.receive(); print('held', flush=True)\n"
        "        await asyncio.to_thread(sys.stdin.read)\n"
        "asyncio.run(main())"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", program, cluster.environment["MAGNETAR_SERVER"]],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    )  # fmt: skip
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        ran = cluster.run("consume", "held", "--subscription", "s", "--type", "queue", "--no-wait")
        assert (ran.code, ran.out) == (0, ""), ran.err
        assert "other consumers have them" in ran.err
    finally:
        holder.communicate(b"", timeout=START_TIMEOUT_S)
    assert sorted(consumed(cluster, "held", "--type", "queue", "--no-wait")) == ["b", "c"]


def test_json_has_keys_texts_and_bytes(cluster: Any) -> None:
    asked(
        cluster, "produce", "shapes", "--format", "jsonl", "--key-column", "k",
        input=b'{"k": "\xc3\xa4", "v": 1}\n{"v": 2}\n',
    )  # fmt: skip
    publish_bytes = cluster.call("produce", "shapes", input=b"\xff\x00\n")
    assert publish_bytes.code == 0
    messages = [json.loads(line) for line in consumed(cluster, "shapes", "--count", 3, "--output", "json")]
    assert [set(message) for message in messages] == [
        {"id", "key", payload, "properties", "event_time", "publish_time", "redelivery_count"}
        for payload in ("payload", "payload", "payload_base64")
    ]
    assert [message["key"] for message in messages] == ["ä", None, None]
    assert messages[0]["payload"] == '{"k": "ä", "v": 1}'
    assert messages[2]["payload_base64"] == "/wA="
    assert datetime.fromisoformat(messages[0]["publish_time"]).tzinfo is not None
    assert (messages[0]["properties"], messages[0]["event_time"], messages[0]["redelivery_count"]) == ({}, None, 0)


def test_a_pattern_prints_all_topics_that_match_and_ends(cluster: Any) -> None:
    for topic in ("meter-1", "meter-2"):
        publish(cluster, topic, topic)
    lines = consumed(cluster, "meter-?", "--no-wait", "--output", "json")
    assert sorted((row["topic"], row["payload"]) for row in map(json.loads, lines)) == [
        (f"public/default/{topic}", topic) for topic in ("meter-1", "meter-2")
    ]
    assert consumed(cluster, "meter-?", "--no-wait") == []
    nothing = cluster.call("consume", "nothing-*", "--subscription", "s", "--no-wait")
    assert (nothing.code, nothing.out) == (0, "")
    assert "no topic matches nothing-*" in nothing.err
    assert cluster.call("consume", "meter-?", "--subscription", "s", "--dry-run").code == 2


def test_messages_may_be_arguments_with_a_key(cluster: Any) -> None:
    assert asked(cluster, "produce", "typed-in", "--message", "grüße", "-m", "", "--key", "ü")["messages"] == 2
    messages = [json.loads(line) for line in consumed(cluster, "typed-in", "--count", 2, "--output", "json")]
    assert [(message["payload"], message["key"]) for message in messages] == [("grüße", "ü"), ("", "ü")]


def test_what_is_before_a_line_that_cannot_be_read_is_stored_and_counted(cluster: Any) -> None:
    ran = cluster.call("produce", "halves", "--format", "jsonl", input=b'{"a":1}\n{"a":2}\nno\n{"a":3}\n')
    assert ran.code == 1
    assert "line 3 is not JSON" in ran.err
    assert "stored 2 messages before the error, and nothing after it" in ran.err
    assert consumed(cluster, "halves", "--no-wait") == ['{"a":1}', '{"a":2}']


def test_messages_that_the_reader_of_a_pipe_never_saw_stay(cluster: Any) -> None:
    publish(cluster, "piped", *(str(number) for number in range(500)))
    consuming = cluster.start("consume", "piped", "--subscription", "me", "--from", "earliest")
    assert consuming.process.stdout.readline() == b"0\n"
    consuming.process.stdout.close()
    consuming.process.wait(START_TIMEOUT_S)
    assert asked(cluster, "subscriptions", "describe", "piped", "me")["backlog_messages"] == 500


def test_reading_a_topic_leaves_no_subscription_and_makes_no_topic(cluster: Any) -> None:
    publish(cluster, "looked-at", "a", "b", "c")
    assert cluster.call("read", "looked-at").out == "a\nb\nc\n"
    assert cluster.call("read", "looked-at", "--count", "2", "--follow").out == "a\nb\n"
    assert cluster.call("read", "looked-at", "--from", "latest").out == ""
    assert asked(cluster, "subscriptions", "list", "looked-at") == []
    assert cluster.call("read", "lokked-at").is_refused(1, "lokked-at")
    assert "public/default/lokked-at" not in asked(cluster, "topics", "list")


def test_where_an_existing_subscription_continues_is_said(cluster: Any) -> None:
    publish(cluster, "continued", "a")
    look = ("consume", "continued", "--subscription", "me", "--from", "earliest", "--no-wait")
    assert cluster.call(*look).out == "a\n"
    again = cluster.call(*look)
    assert again.out == ""
    assert "subscription me exists and continues where it was" in again.err


def test_consume_begins_at_the_position_of_from(cluster: Any) -> None:
    publish(cluster, "begin", "early")
    between = datetime.now(UTC).isoformat()
    publish(cluster, "begin", "late")
    ran = cluster.call("consume", "begin", "--subscription", "t", "--from", between, "--no-wait")
    assert ran.out == "late\n"
    assert cluster.call("consume", "begin", "--subscription", "l", "--no-wait").out == ""


def test_lines_are_sent_as_they_come(cluster: Any) -> None:
    publish(cluster, "typed", "first")
    assert consumed(cluster, "typed", "--no-wait") == ["first"]
    reading = cluster.start("consume", "typed", "--subscription", "s")
    typing = cluster.start("produce", "typed", "--compression", "zstd")
    for word in (b"one\n", b"two\n"):
        typing.process.stdin.write(word)
        typing.process.stdin.flush()
        assert reading.process.stdout.readline() == word
    stopped = typing.end()
    assert stopped.code == 130
    # The consumer may have received the last message before its producer got the answer.
    assert re.fullmatch(
        r"magnetar: stopped early: stored (1 message|2 messages); later messages may or may not be stored\n",
        stopped.err,
    )
    # The command acknowledges a line a moment after it has left the pipe. After an earlier Ctrl-C it is printed again.
    while asked(cluster, "subscriptions", "describe", "typed", "s")["backlog_messages"]:
        pass
    stopped = reading.end()
    assert (stopped.code, stopped.err) == (130, "")
    assert consumed(cluster, "typed", "--no-wait") == []


def test_a_reader_of_stdout_that_has_enough_ends_the_command_quietly(cluster: Any) -> None:
    publish(cluster, "enough", *(str(number) for number in range(100_000)))
    reading = cluster.start("consume", "enough", "--subscription", "s", "--from", "earliest")
    assert reading.process.stdout.readline() == b"0\n"
    reading.process.stdout.close()
    code = reading.process.wait(START_TIMEOUT_S)
    assert (code, without_wait_notes(reading.process.stderr.read().decode())) == (0, "")
    reading.process.stderr.close()
    # What could not be written is not acknowledged.
    assert asked(cluster, "subscriptions", "describe", "enough", "s")["backlog_messages"] > 0
    # The command notices a closed stdout even when it has nothing to write.
    idle = cluster.start("consume", "enough", "--subscription", "idle")
    idle.process.stdout.close()
    assert idle.process.wait(START_TIMEOUT_S) == 0
    idle.process.stderr.close()


def test_a_subscription_of_the_other_type_is_refused(cluster: Any) -> None:
    publish(cluster, "typed-once", "a")
    assert consumed(cluster, "typed-once", "--no-wait") == ["a"]
    refused = cluster.call("consume", "typed-once", "--subscription", "s", "--type", "queue", "--no-wait")
    assert refused.is_refused(1, "s")


# --- subscriptions ---


def test_produce_refuses_an_idempotency_key_that_had_another_payload(cluster: Any) -> None:
    command = "produce", "reused", "--idempotency-key", "march", "-m", "rent", "-m"
    assert asked(cluster, *command, "food")["messages"] == asked(cluster, *command, "food")["messages"] == 2
    refused = cluster.call(*command, "tea")
    assert refused.code != 0
    assert "already used for another payload" in refused.err


def test_produce_gives_every_message_the_properties(cluster: Any) -> None:
    command = "produce", "labelled", "--property", "type=a=b", "-m", "one"
    asked(cluster, *command, "-m", "two")
    asked(cluster, *command, "--idempotency-key", "k")
    assert cluster.call(*command, "--property", "type").is_refused(2, "NAME=VALUE")
    lines = cluster.call("read", "labelled", "--from", "earliest", "--count", "3", "--output", "json").out.splitlines()
    assert [json.loads(line)["properties"] for line in lines] == [{"type": "a=b"}] * 3


def test_a_filter_is_replaced_and_removed(cluster: Any) -> None:
    publish(cluster, "filtered", "a")
    asked(cluster, "subscriptions", "create", "filtered", "s", "--where", "t=a")
    command = "subscriptions", "set-filter", "filtered", "s"
    assert "--allow-drop" in cluster.call(*command, "--where", "t=b").err
    assert "either --where or --remove" in cluster.call(*command).err
    changed = asked(cluster, *command, "--where", "t=b", "--allow-drop")
    assert (changed["before"], changed["after"]) == ({"t": ["a"]}, {"t": ["b"]})
    assert 'from {"t": ["b"]} to none' in cluster.call(*command, "--remove").err


def test_subscriptions_are_listed_described_moved_and_deleted(cluster: Any) -> None:
    publish(cluster, "subs", *"abcdef")
    assert consumed(cluster, "subs", "--count", 2) == ["a", "b"]
    [summary] = asked(cluster, "subscriptions", "list", "subs")
    assert summary == {
        "subscription": "s", "type": "stream", "backlog_messages": 4, "consumers": 0, "uncounted_shards": 0,
        "where": None, "paused": None, "rate": None, "concurrency": None, "fair": False, "per_key": None,
    }  # fmt: skip

    description = asked(cluster, "subscriptions", "describe", "subs", "s")
    assert {
        "subscription", "type", "backlog_messages", "backlog_bytes", "oldest_age_s", "shards", "consumers",
        "waiting_for",
    } <= set(description)  # fmt: skip
    assert (description["type"], description["backlog_messages"], description["consumers"]) == ("stream", 4, [])
    assert description["oldest_age_s"] > 0
    assert description["waiting_for"]
    [cursor] = description["shards"]
    assert (cursor["floor"], cursor["end_offset"], cursor["acked_above_floor"]) == (2, 6, 0)
    table = cluster.call("subscriptions", "describe", "subs", "s").out
    assert "waiting for: " in table
    assert "4 messages" in table

    moved = asked(cluster, "subscriptions", "seek", "subs", "s", "--to", f"{cursor['shard']}:5")
    assert moved["shards"][0]["floor"] == 5
    assert consumed(cluster, "subs", "--no-wait") == ["f"]
    asked(cluster, "subscriptions", "seek", "subs", "s", "--to", "earliest")
    assert consumed(cluster, "subs", "--count", 1) == ["a"]
    asked(cluster, "subscriptions", "seek", "subs", "s", "--to", "latest")
    assert consumed(cluster, "subs", "--no-wait") == []

    deleted = asked(cluster, "subscriptions", "delete", "subs", "s")
    assert deleted == {"topic": "subs", "subscription": "s", "backlog_messages": 0, "dry_run": False}
    assert asked(cluster, "subscriptions", "list", "subs") == []


def test_a_subscription_that_is_read_shows_its_consumer(cluster: Any) -> None:
    reading = cluster.start("consume", "watched", "--subscription", "s", "--from", "earliest", "--type", "queue")
    publish(cluster, "watched", "a")
    assert reading.process.stdout.readline() == b"a\n"
    [consumer] = asked(cluster, "subscriptions", "describe", "watched", "s")["consumers"]
    assert consumer["consumer"]
    assert reading.end().code == 130


# --- ledgers, health, bench ---


def test_ledgers_are_listed_and_described(cluster: Any) -> None:
    publish(cluster, "below", "a")
    [ledger, *_] = [one for one in asked(cluster, "ledgers", "list", "below") if one["purpose"] == "DATA"]
    assert ledger["state"] in ("OPEN", "CLOSED")
    assert ledger["topic"] == "public/default/below"
    assert asked(cluster, "ledgers", "describe", ledger["ledger"])["ledger"] == ledger["ledger"]
    assert {"ledger", "shard", "topic", "purpose", "state", "epoch", "write_quorum", "ack_quorum", "fragments"} <= set(
        ledger
    )
    assert "quorum" in cluster.call("ledgers", "describe", ledger["ledger"]).out
    assert any(one["ledger"] == ledger["ledger"] for one in asked(cluster, "ledgers", "list"))


def test_a_cluster_without_problems_is_healthy(cluster: Any) -> None:
    # On a busy machine, the writes of earlier tests may have been slow. Bookies report that for up to two periods.
    deadline = time.monotonic() + 3 * PERIOD_S
    while "is slow, with writes of" in str(health := asked(cluster, "cluster", "health")):
        assert time.monotonic() < deadline, health
        time.sleep(1)
    assert health.pop("overview")["disk_total_bytes"]
    assert not any(health.pop("below_policy").values())
    assert health == {
        "healthy": True, "brokers": 1, "bookies": 3, "under_replicated_ledgers": 0, "unavailable_shards": 0,
        "problems": [], "notices": [], "findings": [], "incidents": [], "cache_age_s": None, "down": [],
    }  # fmt: skip
    assert cluster.call("cluster", "health").out.startswith("healthy                   yes\n")


def test_brokers_and_bookies_are_listed(cluster: Any) -> None:
    publish(cluster, "held", "a")
    [broker] = asked(cluster, "brokers", "list")
    assert (broker["id"], broker["address"]) == ("broker0", cluster.environment["MAGNETAR_SERVER"])
    assert broker["shards"] > 0
    bookies = asked(cluster, "bookies", "list")
    assert [one["id"] for one in bookies] == ["bookie0", "bookie1", "bookie2"]
    assert {"id", "address", "state", "rack", "ledgers", "bytes", "disk_free_bytes"} <= set(bookies[0])
    assert all(one["state"] == "WRITABLE" and one["ledgers"] > 0 for one in bookies)
    assert broker["state"] == "SERVING"
    assert cluster.call("brokers", "list").out.startswith("broker ")
    assert cluster.call("bookies", "list").out.startswith("bookie ")


def test_bench_publish_starts_a_cluster_of_processes_and_leaves_nothing(magnetar: Any, tmp_path: Path) -> None:
    left, used = (tmp_path / f"magnetar-bench-{name}" for name in ("killed", "used"))
    for folder in (left, used):
        (folder / "metadata").mkdir(parents=True)
    lock = os.open(used, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    ran = magnetar.start(
        "bench", "publish", "--local", "1,1", "--seconds", 0.3, "--data-dir", tmp_path, "--output", "json"
    ).end(None, timeout_s=180)  # It starts three interpreters and probes the machine twice.
    assert (ran.code, ran.err) == (0, "")
    result = json.loads(ran.out)
    assert result["messages"] > 0
    assert result["settings"]["local"]
    assert result["frames_per_message"] > 0
    assert [one["role"] for one in result["processes"]] == ["metadata", "bookie0", "broker0", "client"]
    assert all(one["peak_rss_mb"] > 0 for one in result["processes"])
    assert list(tmp_path.iterdir()) == [used]
    os.close(lock)
    assert magnetar.run("bench", "publish", "--data-dir", "/proc/x").is_refused(1, "/proc/x", "another --data-dir")


def test_bench_of_a_cluster_of_its_own_never_goes_to_another(cluster: Any) -> None:
    """MAGNETAR_SERVER, which is set here, is meant for other commands."""
    both = cluster.run("bench", "publish", "--server", "localhost:1", "--local", "1,1", "--dry-run")
    assert both.is_refused(2, "--local", "--server")
    alone = cluster.run("bench", "publish", "--local", "1,1", "--dry-run", "--output", "json")
    assert json.loads(alone.out)["server"] is None


def test_a_server_that_accepts_connections_and_never_answers_is_a_timeout(magnetar: Any) -> None:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as silent:
        begin = time.monotonic()
        ran = magnetar.run("topics", "list", "--server", f"127.0.0.1:{silent.getsockname()[1]}", "--timeout", "0.5")
        assert ran.is_refused(124, "127.0.0.1")
        assert time.monotonic() - begin < 10


@pytest.mark.parametrize(
    "words",
    [
        "bookies drain", "bookies undrain", "bookies decommission", "brokers drain", "brokers undrain",
        "rebalance status", "rebalance pause", "rebalance resume", "rebalance cancel", "rebalance rollback",
        "rebalance verify", "rebalance throttle 1MB/s",
    ],
)  # fmt: skip
def test_an_unknown_id_is_an_error_that_names_the_next_step(cluster: Any, words: str) -> None:
    assert cluster.call(*words.split(), "nope").is_refused(1, "there is no such", "nope")


def test_usage_subscriptions_and_brokers_are_shown_across_topics(cluster: Any) -> None:
    asked(cluster, "topics", "create", "searched")
    asked(cluster, "subscriptions", "create", "searched", "needle")
    assert asked(cluster, "subscriptions", "search", "NEEDLE")["matches"] == [
        {"subscription": "needle", "topic": "public/default/searched", "kafka": False}
    ]
    assert "segment_bytes" in asked(cluster, "brokers", "describe", "broker0")["settings"]
    assert asked(cluster, "cluster", "usage")["silent"] == []
    assert cluster.call("cluster", "usage", "--bookie", "nope").is_refused(1, "no bookie has this id")


def test_the_only_broker_is_not_drained(cluster: Any) -> None:
    assert cluster.call("brokers", "drain", "broker0", "--wait").is_refused(1, "no other broker", "start or undrain")
    assert cluster.call("brokers", "drain", "broker9", "--dry-run").is_refused(1, "no such broker", "broker0")
    assert asked(cluster, "brokers", "undrain", "broker0", "--dry-run") == {
        "broker": "broker0", "was_draining": False, "dry_run": True,
    }  # fmt: skip


def test_why_names_the_cause_and_the_remedy_for_a_subscription_or_a_topic(cluster: Any) -> None:
    publish(cluster, "reasons", *"ab")
    assert consumed(cluster, "reasons", "--count", 2) == ["a", "b"]
    [cause] = asked(cluster, "why", "reasons")
    assert set(cause) == {"code", "text", "shard", "consumer", "messages", "until", "remedy", "subscription"}
    assert (cause["code"], cause["subscription"]) == ("all-acknowledged", "s")
    publish(cluster, "reasons", "c")
    shown = cluster.call("why", "reasons", "s").out.splitlines()
    assert shown[0] == "s: no consumer is connected to take 1 message"
    assert "`magnetar subscriptions delete reasons s`" in shown[1]
    assert cluster.call("why", "reasons", "t").is_refused(1, "the subscription does not exist")


def test_an_operator_looks_at_messages_and_skips_some(cluster: Any) -> None:
    publish(cluster, "letters", "a", "\x1b[31mred\x07", "c")
    assert consumed(cluster, "letters", "--count", 1) == ["a"]
    found = asked(cluster, "subscriptions", "peek", "letters", "s")
    assert [(one["payload"], one["state"], one["consumer"], one["due"]) for one in found] == [
        ("\x1b[31mred\x07", "waiting", None, None),
        ("c", "waiting", None, None),
    ]
    table = cluster.call("subscriptions", "peek", "letters", "s", "--state", "waiting", "-n", 1).out
    assert r"\x1b[31mred\x07" in table, "a terminal does not obey what users sent"
    assert asked(cluster, "subscriptions", "locate", found[1]["id"]) == {
        "id": found[1]["id"], "topic": "public/default/letters", "stored": True,
        "subscriptions": [{"subscription": "s", "state": "waiting", "consumer": None, "due": None, "before": 1}],
    }  # fmt: skip
    assert cluster.call("subscriptions", "locate", "letters").is_refused(2, "a message id must look like")
    skipped = ("subscriptions", "skip", "letters", "s", "--id", found[0]["id"])
    assert asked(cluster, *skipped, "--dry-run") == {
        "topic": "letters", "subscription": "s", "messages": 1, "waiting": 1, "running": 0, "finished": 0,
        "dry_run": True,
    }  # fmt: skip
    assert re.fullmatch(
        r"skipped 1 message of s \(1 waiting\)\nto undo this, run: magnetar topics restore .*\n",
        cluster.call(*skipped).err,
    )
    assert consumed(cluster, "letters", "--count", 1) == ["c"]
    assert cluster.call("subscriptions", "skip", "letters", "s").is_refused(2, "--count", "--until", "--id")


AVRO_SALE = {
    "type": "record",
    "name": "Sale",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}},
        {"name": "at", "type": ["null", {"type": "long", "logicalType": "timestamp-millis"}]},
        {"name": "share", "type": "double"},
        {"name": "picture", "type": "bytes"},
    ],
}
SALE = {"id": 7, "price": "1234567890123456789.99", "at": "2030-01-31T12:00:00Z", "share": 0.1, "picture": "ff00"}


@pytest.mark.parametrize(
    ("suffix", "schema", "value"),
    [
        ("avsc", json.dumps(AVRO_SALE), SALE),
        ("json", '{"properties": {"id": {"type": "integer"}}}', {"id": 7}),
        ("proto", 'syntax = "proto3"; message Sale { int64 id = 1; }', {"id": 7}),
    ],
    ids=["avro", "json", "protobuf"],
)
def test_produce_writes_with_the_topics_schema_or_refuses(cluster, tmp_path, suffix, schema, value):
    topic, file = f"typed-{suffix}", tmp_path / f"sale.{suffix}"
    line, wrong = json.dumps(value), json.dumps({**value, "id": 19.99})
    assert cluster.call("produce", topic, "--schema", "-m", line).is_refused(1, "has no schema", "schemas register")
    assert "schema" not in cluster.call("produce", f"un{topic}", "-m", line).err
    file.write_text(schema)
    assert cluster.call("schemas", "register", f"{topic}-value", file).code == 0
    assert cluster.call("produce", topic, "--schema", "--dry-run", "-m", wrong).is_refused(1, "message 1", "id")
    ran = cluster.call("produce", topic, "--schema", input=f"{line}\n{wrong}\n{line}\n".encode())
    assert ran.code == 1
    assert "stored 1 message before the error" in ran.err
    assert "message 2: a value does not fit the schema" in ran.err
    with connect(cluster.environment["MAGNETAR_SERVER"]) as client, client.reader(topic, schema=Schema.any()) as reader:
        assert reader.receive(timeout=20).value["id"] == 7
    assert json.loads(cluster.call("read", topic, "--output", "value").out) == value
    assert cluster.call("produce", topic, "-m", line).is_refused(1, "add --schema")


def test_a_subscription_is_created_before_its_consumer_and_namespaces_are_listed(cluster):
    topic = "shop/early/orders"
    assert cluster.call("produce", topic, "-m", "first").code == 0
    create = ("subscriptions", "create", topic, "s", "--from", "earliest", "--type", "queue")
    assert [cluster.call(*create, *more).code for more in (["--dry-run"], [], ["--dry-run"], [])] == [0, 0, 1, 1]
    [found] = json.loads(cluster.call("subscriptions", "list", topic, "--output", "json").out)
    assert (found["type"], found["backlog_messages"]) == ("queue", 1)
    namespaces = json.loads(cluster.call("namespaces", "list", "--output", "json").out)
    assert {"namespace": "shop/early", "topics": 1} in namespaces


def test_deleting_a_topic_with_messages_asks_for_its_name_only_on_a_terminal(cluster):
    def is_deleted(typed, *options):
        assert cluster.call("produce", "precious", "-m", "a").code == 0
        keyboard, terminal = os.openpty()
        try:
            os.write(keyboard, typed)
            started = cluster.start("topics", "delete", "precious", *options, stdin=terminal, stderr=terminal)
            code = started.end(None).code
        finally:
            os.close(keyboard)
            os.close(terminal)
        assert (code == 0) == ("public/default/precious" not in cluster.call("topics", "list").out)
        return code == 0

    assert not is_deleted(b"y\n")
    assert cluster.call("topics", "delete", "precious").code == 0
    assert is_deleted(b"precious\n")
    assert is_deleted(b"", "--yes")


def test_help_and_read_work_without_the_modules_of_unix(cluster):
    assert cluster.call("produce", "portable", "-m", "hello").code == 0
    program = """
import asyncio, os, select, sys  # On Unix, asyncio itself needs sysconf.
sys.modules.update(fcntl=None, termios=None, resource=None)
del select.poll, os.O_NONBLOCK, os.sysconf
from magnetar.cli.verbs import run_command_line
sys.exit(run_command_line(["--help"]) or run_command_line(["read", "portable"]))
"""
    ran = subprocess.run([sys.executable, "-c", program], env=cluster.environment, capture_output=True, text=True)
    assert (ran.returncode, without_wait_notes(ran.stderr)) == (0, "")
    assert ran.stdout.endswith("hello\n")


def test_characters_that_the_locale_lacks_are_escaped_in_tables_and_kept_in_files(cluster, tmp_path):
    def printed(*arguments):
        environment = {**cluster.environment, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
        return subprocess.check_output([sys.executable, "-m", "magnetar", *arguments], env=environment).decode()

    (tmp_path / "a.json").write_text('{"title": "prüfung"}', encoding="utf-8")
    assert cluster.call("schemas", "register", "umlaut-value", tmp_path / "a.json").code == 0
    assert json.loads(printed("schemas", "show", "umlaut-value")) == {"title": "prüfung"}
    (tmp_path / "a.toml").write_text('id = "b"\naudit_file = "prüfung"', encoding="utf-8")
    assert "pr\\xfcfung" in printed("broker", "--config", tmp_path / "a.toml", "--print-config")


def test_help_shows_no_value_after_a_flag(magnetar):
    shown = magnetar.call("topics", "delete", "--help").out
    assert "--yes" in shown
    assert "bool" not in shown
