"""`magnetar subscriptions pause`, `resume` and `limit`, and how other commands show their effect."""

import json
from datetime import datetime, timedelta

import pytest

from magnetar.client.sync import connect
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
def run(magnetar, server):
    return lambda command, **options: magnetar.call(*command.split(), "--server", server, **options)


def asked(run, command):
    ran = run(f"{command} --output json")
    assert (ran.code, ran.err) == (0, ""), ran
    return json.loads(ran.out)


def rows(ran):
    assert ran.code == 0, ran
    return [line.split() for line in ran.out.splitlines()]


def test_a_pause_is_shown_until_the_subscription_is_resumed(run) -> None:
    run("topics create mail")
    run("subscriptions create mail send")
    assert "would be paused until it is resumed" in run("subscriptions pause mail send --dry-run").err
    assert rows(run("subscriptions list mail"))[0] == ["subscription", "type", "backlog", "consumers"]

    assert "`magnetar subscriptions resume mail send`" in run("subscriptions pause mail send").err
    assert "paused by anonymous until it is resumed" in run("subscriptions list mail").out
    assert ["paused", "by", "anonymous", "since"] in [row[:4] for row in rows(run("subscriptions describe mail send"))]
    assert "paused until it is resumed" in run("subscriptions limit mail send").err

    timed = asked(run, "subscriptions pause mail send --for 10m")
    assert list(timed) == ["topic", "subscription", "paused", "notices", "dry_run"]
    since, until = (datetime.fromisoformat(timed["paused"][name]) for name in ("since", "until"))
    assert timedelta(minutes=10) < until - since < timedelta(minutes=11)
    assert asked(run, "subscriptions describe mail send")["paused"] == timed["paused"]
    assert f"until {until:%Y-%m-%d %H:%M:%S} UTC" in run("subscriptions describe mail send").out

    assert "would be resumed" in run("subscriptions resume mail send --dry-run").err
    resumed = asked(run, "subscriptions resume mail send")
    assert resumed == {"topic": "mail", "subscription": "send", "was_paused": True, "dry_run": False}
    assert "is not paused" in run("subscriptions resume mail send").err
    assert asked(run, "subscriptions list mail")[0]["paused"] is None


def test_limits_are_set_shown_and_removed_one_by_one(run) -> None:
    run("topics create calls")
    run("subscriptions create calls api")
    assert rows(run("subscriptions limit calls api --rate 20/s --dry-run"))[1] == ["rate", "20/s"]
    assert rows(run("subscriptions limit calls api"))[1:] == [["rate", "no", "limit"], ["concurrency", "no", "limit"]]
    run("subscriptions limit calls api --rate 1/min")
    assert rows(run("subscriptions limit calls api --concurrency 5"))[1:] == [["rate", "1/min"], ["concurrency", "5"]]
    assert "rate 1/min; concurrency 5" in run("subscriptions list calls").out
    assert ["rate", "at", "most", "1/min"] in rows(run("subscriptions describe calls api"))
    left = asked(run, "subscriptions limit calls api --unset rate")
    assert [one["places"] for one in left.pop("places")] == [5]
    assert left == {
        "topic": "calls", "subscription": "api", "paused": None, "rate": None, "concurrency": 5, "notices": [],
        "fair": False, "per_key": None, "dry_run": False,
    }  # fmt: skip


def test_a_queue_is_made_fair_and_limited_per_key_and_both_are_removed(run) -> None:
    run("topics create pages")
    run("subscriptions create pages ocr")
    assert rows(run("subscriptions limit pages ocr --fair"))[3:] == [["fair", "yes"], ["per-key", "no", "limit"]]
    assert rows(run("subscriptions limit pages ocr --per-key 4"))[3:] == [["fair", "yes"], ["per-key", "4"]]
    assert "fair; 4 per key" in run("subscriptions list pages").out
    assert ["per", "key", "at", "most", "4"] in rows(run("subscriptions describe pages ocr"))
    assert run("subscriptions limit pages ocr --unset fair").is_refused(1, "remove that limit too")
    left = asked(run, "subscriptions limit pages ocr --unset fair --unset per-key")
    assert (left["fair"], left["per_key"]) == (False, None)


def test_the_division_shows_the_places_that_stay_unused(run, server) -> None:
    run("topics create images --shards 2")
    run("subscriptions create images resize")
    with connect(server) as client, client.producer("images") as producer:
        for _ in range(4):
            producer.send(b"x", key="one")
    ran = run("subscriptions limit images resize --concurrency 6")
    assert rows(ran)[4] == ["shard", "places", "backlog", "unused", "places"]
    assert sorted(row[1:] for row in rows(ran)[5:]) == [["3", "0", "3"], ["3", "4", "0"]]
    assert "divided among 2 shards" in ran.err
    assert run("subscriptions limit images resize --concurrency 1").is_refused(1, "allow at least 2")


def test_bad_input_is_refused_with_a_remedy(run) -> None:
    run("topics create bad")
    run("subscriptions create bad s --type stream")
    for command, code, words in [
        ("limit bad s --rate fast", 2, "such as 20/s"),
        ("limit bad s --rate 0", 2, "pause the subscription"),
        ("limit bad s --rate 1/h", 2, "from 1/min"),
        ("limit bad s --concurrency 0", 2, "pause the subscription"),
        ("limit bad s --per-key 0", 2, "pause the subscription"),
        ("limit bad s --fair", 1, "only a queue can serve its keys in rotation"),
        ("limit bad s --per-key 2", 1, "only a queue can serve its keys in rotation"),
        ("limit bad s --rate 1/s --unset rate", 2, "unless it is also set"),
        ("limit bad s --unset speed", 2, "is not one of"),
        ("limit bad s --concurrency 3", 1, "limit its rate instead"),
        ("pause bad s --for soon", 2, "is not a period"),
        ("pause bad s --for 0s", 2, "positive duration"),
        ("pause bad s --for 400d", 2, "at most a year"),
        ("pause bad other", 1, "other"),
        ("resume missing s", 1, "missing"),
    ]:
        assert run(f"subscriptions {command}").is_refused(code, words)


def test_describe_and_why_show_the_keys_that_fill_a_queue_as_text(run, server) -> None:
    run("topics create filled")
    run("subscriptions create filled work --type queue")
    with connect(server) as client, client.producer("filled") as producer:
        for key in ["acme"] * 3 + ["\x1b[2J\n[red]"] * 2 + [b"\xff"]:
            producer.send(b"x", key=key)
    shown = [["acme", "3"], [r"\x1b[2J\n[red]", "2"], ["0xff", "1"]]
    table = rows(run("subscriptions describe filled work"))
    assert [row[:2] for row in table[table.index(["key", "backlog", "slot"]) + 1 :][:3]] == shown
    for command in ("why filled work", "why filled"):
        assert [row[::-1] for row in rows(run(command))[-3:]] == shown
    slots = asked(run, "subscriptions describe filled work")["by_key"]["slots"]
    assert [one["key"] or one["key_base64"] for one in slots] == ["acme", "\x1b[2J\n[red]", "/w=="]
