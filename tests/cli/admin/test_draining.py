"""What a command that follows an operation shows when the operation, or the cluster, is stalled."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from magnetar.cli.admin.bookies import _problem, _progress, _show
from magnetar.cli.admin.subscriptions import commands
from magnetar.cli.framework import command
from magnetar.cli.framework.command import EXIT_TIMEOUT, CommandFailed, retry_while_unavailable
from magnetar.client import ClusterUnavailable, RepairStatus, SubscriptionDeletion

STATUS = RepairStatus(
    enabled=True, delay=60.0, throttle=1, copies={"draining": 2}, stalled=2, problems=(), lost=(),
    stalled_bookies={name: f"no spare for {name}" for name in ("bookie10", "bookie1")},
)  # fmt: skip


def test_the_reason_is_that_of_the_bookie_itself() -> None:
    assert _problem("bookie1", STATUS).endswith("no spare for bookie1")
    assert _problem("bookie2", STATUS) == ""
    assert "magnetar cluster repair --on" in _problem("bookie2", replace(STATUS, enabled=False))


def test_without_a_terminal_a_new_reason_is_shown_though_nothing_moved(
    capsys: pytest.CaptureFixture[str],
) -> None:
    shown = ""
    for problem in ("", "", "repair is switched off", "repair is switched off"):
        shown = _show(shown, "0 %, 12 of 12 ledgers left", problem)
    lines = capsys.readouterr().err.splitlines()
    assert lines == ["0 %, 12 of 12 ledgers left", "0 %, 12 of 12 ledgers left; stalled: repair is switched off"]


def test_one_ledger_is_not_one_ledgers() -> None:
    assert _progress(1, 1, 5.0) == "0 %, 1 of 1 segment left"
    assert _progress(2, 1, 5.0) == "50 %, 1 of 2 segments left, about 5.0 s to go"


class Silent:
    """A cluster that cannot answer the first `times` calls."""

    def __init__(self, times: int) -> None:
        self.times = times

    async def ask(self) -> str:
        if self.times:
            self.times -= 1
            raise ClusterUnavailable("no leader is elected")
        return "answer"


async def test_following_an_operation_survives_a_moment_without_an_answer(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "UNAVAILABLE_PAUSE_S", 0.0)
    assert await retry_while_unavailable(Silent(3).ask) == "answer"
    assert capsys.readouterr().err == "waiting for the cluster: no leader is elected\n"


async def test_a_cluster_that_stays_silent_is_an_error_that_says_what_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(command, "UNAVAILABLE_S", 0.0)
    with pytest.raises(CommandFailed, match=r"the operation continues in the cluster.* no leader is elected") as failed:
        await retry_while_unavailable(Silent(1).ask)
    assert failed.value.exit_code == EXIT_TIMEOUT


def test_a_subscription_is_reported_as_deleted_although_the_cluster_is_silent_afterwards(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command also looks whether it was the last one."""

    class Calls:
        async def delete(self, _topic: str, name: str, *, dry_run: bool) -> SubscriptionDeletion:
            return SubscriptionDeletion(name, 3)

        async def list(self, _topic: str) -> None:
            raise ClusterUnavailable("no leader is elected")

        _undo_point = list

    client = SimpleNamespace(admin=SimpleNamespace(subscriptions=Calls(), topics=Calls()))
    monkeypatch.setattr(commands, "run_with_client", lambda _server, _timeout, body: asyncio.run(body(client)))
    commands.delete("orders", "mailer")
    assert capsys.readouterr().err == "subscription mailer of orders is deleted; its backlog: 3 messages\n"
