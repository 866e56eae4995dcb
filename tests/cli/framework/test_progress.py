"""Progress bars: on a terminal only, and never on standard output."""

import asyncio
import io
from contextlib import redirect_stderr
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from magnetar.cli.admin.rebalance_output import Progress
from magnetar.cli.data import run_progress
from magnetar.cli.data.run_progress import RunProgress
from magnetar.cli.framework.progress import steps_bar
from magnetar.client import RebalanceOperation
from magnetar.pipelines._runtime.run_state import RunStatistics

AT = datetime(2026, 1, 1, tzinfo=UTC)
RUNNING = RebalanceOperation(
    operation="rebalance-3", goal="bytes", state="RUNNING", throttle=1, percent=50.0, moves=4, moves_done=2,
    moves_skipped=0, bytes=4000, bytes_done=2000, bytes_skipped=0, bytes_remaining=2000, rate=5, eta_s=61.0,
    problems=("b is full",), revision=1, rollback_of="", created=AT, updated=AT, ended=None, skipped=(),
)  # fmt: skip


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """Use it with `redirect_stderr`."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "160")
    return Terminal()


def test_steps_are_counted_on_a_terminal(terminal: Terminal, capsys: pytest.CaptureFixture[str]) -> None:
    with redirect_stderr(terminal), steps_bar("shards handed off", 5) as show:
        show(3)
    assert "shards handed off" in terminal.getvalue()
    assert "3/5" in terminal.getvalue()
    assert capsys.readouterr().out == ""


def test_an_operation_is_a_bar_on_a_terminal(terminal: Terminal) -> None:
    with redirect_stderr(terminal), Progress(RUNNING) as progress:
        progress.show(RUNNING, None)
    for words in ("rebalance-3", "50%", "running, 5 B/s, 1 min 1 s left, b is full"):
        assert words in terminal.getvalue()


def test_elsewhere_steps_are_not_shown_and_an_operation_is_a_line_for_each_change(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with steps_bar("shards handed off", 5) as show:
        show(3)
    assert capsys.readouterr() == ("", "")
    with Progress(RUNNING) as progress:
        for found in (RUNNING, RUNNING, replace(RUNNING, moves_done=3)):
            progress.show(found, None)
    assert len(capsys.readouterr().err.splitlines()) == 2


async def test_a_pipeline_rewrites_one_line_and_others_stay_above_it(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_progress, "TERMINAL_S", 0.0)
    running = SimpleNamespace(rows=1200, results=1, statistics=RunStatistics(behind=3, event_time=AT))
    with redirect_stderr(terminal):
        progress = RunProgress()
        following = asyncio.create_task(progress.follow(running))  # type: ignore[arg-type]
        async with asyncio.timeout(60):
            while "1,200 rows, 3 behind, " not in terminal.getvalue():  # noqa: ASYNC110
                await asyncio.sleep(0)
        progress.note("a line")
        assert "\r\x1b[Ka line\n1,200 rows, 3 behind, " in terminal.getvalue()
        following.cancel()
        await asyncio.wait([following])
    assert terminal.getvalue().endswith("1 result, windows closed up to 2026-01-01 00:00 UTC\r\x1b[K")
