"""Commands say when they let a topic delete its stored messages."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest


@pytest.fixture(scope="module")
def cli(magnetar: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder = tmp_path_factory.mktemp("standalone")
    server = magnetar.start("standalone", "--port", 0, "--http-port", 0, "--output", "json", "--data-dir", folder)
    try:
        yield type(magnetar)(json.loads(server.process.stdout.readline())["server"])
    finally:
        server.end()


def warns(cli: Any, command: str) -> bool:
    ran = cli.call(*command.split())
    assert ran.code == 0, ran.err
    return "warning: " in ran.err


def test_a_first_subscription_that_skips_messages(cli: Any) -> None:
    create = "subscriptions create first s --dry-run"
    cli.call("topics", "create", "first")
    assert not warns(cli, create)
    cli.call("produce", "first", "--message", "x")
    assert warns(cli, create)
    assert not warns(cli, f"{create} --from earliest")
    assert warns(cli, f"{create} --from earliest --where a=b")
    assert not warns(cli, "topics policy first --retention 7d")
    assert not warns(cli, create)
    assert warns(cli, "topics policy first --unset retention")
    assert warns(cli, "consume first --subscription other --no-wait")
    assert not warns(cli, create)


def test_a_policy_that_keeps_less(cli: Any) -> None:
    assert not warns(cli, "namespaces policy a/b --ttl 30d")
    cli.call("topics", "create", "a/b/c", "--partitions", 1)
    assert not warns(cli, "topics policy a/b/c --ttl 60d --retention-bytes 1GB --quota-action drop-oldest --yes")
    cli.call("produce", "a/b/c", "--message", "x")
    assert warns(cli, "topics policy a/b/c --unset ttl --dry-run")
    assert warns(cli, "topics policy a/b/c --quota-bytes 1GB")
    assert not warns(cli, "topics policy a/b/c --quota-bytes 2GB")
    assert warns(cli, "namespaces policy a/b --retention 1d --dry-run")
    assert not warns(cli, "namespaces policy a/b --retention 8d")
    assert warns(cli, "cluster policy --ttl 1d --dry-run")


def test_a_period_that_looks_like_months(cli: Any) -> None:
    assert warns(cli, "namespaces policy a/months --ttl 6M")
    assert not warns(cli, "namespaces policy a/months --ttl 6m")
