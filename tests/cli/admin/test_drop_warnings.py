"""Commands and the console ask before they let a topic delete its stored messages."""

import asyncio
import json
import random
import re
import shlex
from collections.abc import Iterator
from functools import partial
from html import unescape
from typing import Any

import httpx
import pytest

from magnetar.client import InvalidArgument, OperationRefused, connect, sync
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from magnetar.pipelines._model.durations import microseconds
from magnetar.runtime.policies import POLICIES, option_name
from testing.console_text import HERE, forms_of, main_text

DROPPING_CHANGES = [
    ("retention", {"retention": "forever"}, "7d"),
    ("retention", {"retention": "30d"}, None),
    ("retention_bytes", {"retention": "7d"}, "1GB"),
    ("ttl", {"ttl": "never"}, "30d"),
    ("quota_bytes", {"quota_action": "drop-oldest"}, "1GB"),
    ("quota_action", {"quota_bytes": "1GB"}, "drop-oldest"),
    ("expire_subscriptions", {}, "9d"),
    ("cleanup", {}, "compact"),
    ("cleanup", {"cleanup": "compact"}, None),
    ("compaction_lag", {"cleanup": "compact", "compaction_lag": "2h"}, "1h"),
    ("tombstone_retention", {"cleanup": "compact", "tombstone_retention": "forever"}, "1h"),
]
"""A setting, the topic's policy before the change, and the new value. None removes the setting."""


@pytest.fixture(scope="module")
def cli(magnetar: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder = tmp_path_factory.mktemp("standalone")
    server = magnetar.start("standalone", "--port", 0, "--http-port", 0, "--output", "json", "--data-dir", folder)
    try:
        yield type(magnetar)(json.loads(server.process.stdout.readline())["server"])
    finally:
        server.end()


def asks(cli: Any, command: str) -> bool:
    ran = cli.call(*command.split())
    assert (ran.code != 0) == ("so nothing was changed: confirm it with --yes" in ran.err), ran.err
    return ran.code != 0


def test_a_policy_that_keeps_less_needs_a_confirmation(cli: Any) -> None:
    assert not asks(cli, "namespaces policy a/b --ttl 30d")
    cli.call("topics", "create", "a/b/c", "--partitions", 1)
    assert not asks(cli, "topics policy a/b/c --ttl 60d --retention-bytes 1GB --quota-action drop-oldest --yes")
    cli.call("produce", "a/b/c", "--message", "x")
    assert "needs --yes" in cli.call("topics", "policy", "a/b/c", "--unset", "ttl", "--dry-run").err
    assert asks(cli, "namespaces policy a/b --quota-bytes 1GB")
    assert asks(cli, "topics policy a/b/c --quota-bytes 1GB")
    assert not asks(cli, "topics policy a/b/c --quota-bytes 1GB --yes")
    assert not asks(cli, "topics policy a/b/c --quota-bytes 2GB")
    assert asks(cli, "namespaces policy a/b --retention 1d")
    assert not asks(cli, "namespaces policy a/b --retention 8d")
    assert not asks(cli, "namespaces policy a/b --ttl 1d")  # The topic has its own.
    cli.call("produce", "a/other/c", "--message", "x")
    assert asks(cli, "cluster policy --ttl 1d")
    assert re.search(r"^ttl +never", cli.call("cluster", "policy").out, re.MULTILINE)


@pytest.mark.parametrize(
    ("values", "harmless"),
    [
        ({"ttl": 0.001}, {"ttl": "1h"}),
        ({"quota_bytes": 1000, "quota_action": "drop-oldest"}, {"quota_bytes": "1GB", "quota_action": "drop-oldest"}),
        ({"expire_subscriptions": "2d"}, {"quota_bytes": 1000}),
    ],
)
def test_a_program_drops_a_backlog_only_with_allow_drop(cli: Any, values: Any, harmless: Any) -> None:
    namespace = f"program/{next(iter(values))}"
    topic = f"{namespace}/jobs"
    with sync.connect(cli.environment["MAGNETAR_SERVER"]) as client:
        admin = client.admin
        admin.topics.create(topic)
        admin.subscriptions.create(topic, "s")
        with client.producer(topic) as producer:
            producer.send(random.Random(1).randbytes(5000))
        before = admin.topics.policy(topic)
        for policy in (
            partial(admin.topics.policy, topic),
            partial(admin.namespaces.policy, namespace),
            admin.cluster.policy,
        ):
            with pytest.raises(OperationRefused, match="nothing was changed: confirm it with allow_drop=True"):
                policy(**values)
        assert admin.topics.policy(topic) == before
        assert before != (before := admin.topics.policy(topic, **harmless))
        assert admin.topics.policy(topic, **values, allow_drop=True) != before


def submitted(cli: Any, topic: str, **values: str) -> httpx.Response:
    async def submit() -> httpx.Response:
        async with connect(cli.environment["MAGNETAR_SERVER"]) as client:
            responses = QueryCache(30)
            transport = httpx.ASGITransport(create_app(client, responses))
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
                path = f"/topics/public/default/{topic}/change/policy"
                page = await browser.post(path, data=forms_of(await browser.get(path))[0] | values, headers=HERE)
            await responses.close()
        return page

    return asyncio.run(submit())


def preview(cli: Any, topic: str, **values: str) -> tuple[str, list[str]]:
    """Returns the text of the console's preview of a policy, and the arguments of the command that it prints."""
    page = submitted(cli, topic, **values)
    (printed,) = re.findall(r"In the terminal: <code>(.*?)</code>", page.text)
    return unescape(main_text(page)).partition("This would be the new policy.")[2], shlex.split(unescape(printed))[1:]


def apply(cli: Any, file: Any, topic: str, policy: dict[str, str], *options: str) -> Any:
    file.write_text(json.dumps({"topics": {topic: policy}}))
    return cli.call("apply", file, "--output", "json", *options)


def test_every_setting_that_can_drop_messages_has_a_case() -> None:
    assert {name for name, _, _ in DROPPING_CHANGES} == {name for name, one in POLICIES.items() if one.keeps}


@pytest.mark.parametrize(("name", "before", "value"), DROPPING_CHANGES)
def test_all_interfaces_ask_before_a_dropping_change(
    cli: Any, tmp_path: Any, name: str, before: Any, value: Any
) -> None:
    topic, file, label = f"{name}-{value}", tmp_path / "topics.json", POLICIES[name].label
    after = {key: one for key, one in (before | {name: value}).items() if one is not None}
    assert apply(cli, file, topic, before).code == 0
    assert cli.call("produce", topic, "--key", "k", "--message", "x").code == 0

    planned = json.loads(apply(cli, file, topic, after, "--dry-run").out)
    assert [one["key"] for one in planned["changes"] if one["drops_from"]] == [name]

    text, printed = preview(cli, topic, **({name: value} if value else {"unset": label}))
    assert text.startswith(f" Notice The change of {label} can drop messages of {topic}.")
    changed = text.partition("Changed settings setting value source former value")[2].partition("Other settings")[0]
    assert f" {label} {value or ''}" in changed
    # Compaction replaces the default retention, whose row then comes first.
    assert changed.startswith(" retention " if name == "cleanup" else f" {label} {value or ''}")

    assert printed[-1] == "--yes"
    assert cli.call(*printed[:-1]).code != 0
    assert f"the change of {option_name(name)} can drop messages of {topic}" in cli.call(*printed, "--dry-run").err
    ran = cli.call(*printed)
    undo = ran.err.splitlines()
    assert ran.code == 0
    assert all(line.startswith(f"to undo this, run: magnetar topics restore {topic} --at ") for line in undo)
    assert json.loads(apply(cli, file, topic, after, "--dry-run").out)["changes"] == []


def test_every_interface_refuses_a_period_that_could_mean_months(cli: Any, tmp_path: Any) -> None:
    cli.call("topics", "create", "months")
    for ran in (
        apply(cli, tmp_path / "topics.json", "months", {"ttl": "6M"}),
        cli.call("namespaces", "policy", "a/months", "--ttl", "6M"),
        cli.call("produce", "months", "--message", "x", "--after", "6M"),
    ):
        assert ran.code != 0
        assert "could mean months" in ran.err
    assert "could mean months" in main_text(submitted(cli, "months", ttl="6M"))
    with sync.connect(cli.environment["MAGNETAR_SERVER"]) as client, client.producer("months") as producer:
        for call in (
            lambda: client.admin.topics.policy("months", ttl="6M"),
            lambda: producer.send(b"x", deliver_after="6M"),
            lambda: microseconds("every", "1M"),
        ):
            with pytest.raises(InvalidArgument, match="could mean months"):
                call()
        with pytest.raises(InvalidArgument, match="a rate is"):
            client.admin.subscriptions.limit("months", "s", rate="1000/M")
        assert client.admin.topics.policy("months", ttl="6m").ttl.total_seconds() == 360


def test_all_interfaces_read_forever_and_show_it_as_released_versions_do(cli: Any) -> None:
    cli.call("topics", "create", "kept")
    text, printed = preview(cli, "kept", retention="forever")
    assert text.startswith(" Changed settings setting value source former value retention time 36500d topic 7d")
    assert "retention size no limit default" in text
    assert re.search(r"^retention +36500d +topic", cli.call(*printed).out, re.MULTILINE)
    assert 'retention = "36500d"' in cli.call("export", "public/default").out
