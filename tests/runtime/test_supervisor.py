"""Background tasks are restarted, reported and cancelled."""

import asyncio

import pytest
from structlog.testing import CapturingLogger

from magnetar.runtime import supervisor
from magnetar.runtime.supervisor import FAILURES_MIN, Supervisor


class Scripted:
    """Work that waits until the test decides how it ends."""

    def __init__(self):
        self._outcomes, self._began = asyncio.Queue(), asyncio.Event()

    async def __call__(self):
        self._began.set()
        if (error := await self._outcomes.get()) is not None:
            raise error

    async def end(self, error, times=1):
        """Ends the current run, and waits until the next one has begun."""
        async with asyncio.timeout(10):
            for _ in range(times):
                await self._began.wait()
                self._began.clear()
                self._outcomes.put_nowait(error)
                await self._began.wait()


@pytest.fixture
def log():
    return CapturingLogger()


@pytest.fixture
async def tasks(log):
    started = Supervisor(log, lambda: 0.0, lambda error: isinstance(error, OSError))
    yield started
    await started.stop()


async def test_periodic_work_is_reported_only_while_it_keeps_failing(tasks, log):
    tasks.every(0, work := Scripted(), "trim")
    await work.end(ValueError("bug"), FAILURES_MIN - 1)
    assert not tasks.problems()
    await work.end(ValueError("bug"))
    assert tasks.problems() == {"trim": "ValueError: bug"}
    await work.end(None)
    assert not tasks.problems()
    assert [call.method_name for call in log.calls] == ["exception"] * FAILURES_MIN


async def test_an_outage_is_a_warning_and_is_reported_once_it_lasts(tasks, log, monkeypatch):
    tasks.every(0, work := Scripted(), "trim")
    await work.end(OSError("down"), FAILURES_MIN)
    assert not tasks.problems()
    monkeypatch.setattr(supervisor, "OUTAGE_S", 0)
    await work.end(OSError("down"))
    assert tasks.problems() == {"trim": "OSError: down"}
    assert {call.method_name for call in log.calls} == {"warning"}


async def test_a_restarted_task_recovers_by_running(tasks, monkeypatch):
    tasks.keep_running(work := Scripted(), "lead")
    await work.end(ValueError(), FAILURES_MIN)
    assert "lead" in tasks.problems()
    monkeypatch.setattr(supervisor, "RECOVERED_S", 0)
    await work.end(ValueError())
    await asyncio.sleep(0.001)
    assert not tasks.problems()


async def test_a_group_shares_its_reports_and_stops_separately(tasks):
    group = tasks.group()
    group.every(0, work := Scripted(), "balance")
    await tasks.stop()
    await work.end(ValueError(), FAILURES_MIN)
    assert "balance" in tasks.problems()
    await group.stop()
    assert not tasks.problems()


async def test_a_cancelled_call_does_not_end_the_task(tasks):
    task = tasks.keep_running(work := Scripted(), "follow")
    await work.end(asyncio.CancelledError())
    assert not task.done()


async def test_work_is_not_repeated_unless_that_is_allowed(tasks, log):
    async def fail():
        raise ValueError

    errors = []
    await tasks.spawn(fail, "once", on_failure=errors.append, shard=7)
    await tasks.keep_running(fail, "retry", retry_if=lambda error: isinstance(error, OSError))
    assert [type(error) for error in errors] == [ValueError]
    assert [call.kwargs for call in log.calls] == [{"work": "once", "shard": 7}, {"work": "retry"}]


async def test_a_task_stops_even_if_its_cleanup_fails(tasks):
    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError

    running = [tasks.keep_running(work, "lead"), tasks.every(0, work, "trim", at_once=True)]
    await asyncio.sleep(0)
    tasks.cancel()
    _, pending = await asyncio.wait(running, timeout=10)
    assert not pending


async def test_work_that_retries_by_itself_is_reported_until_it_succeeds(tasks):
    for _ in range(FAILURES_MIN):
        assert tasks.problems() == {}
        tasks.report_bug(ValueError("wrong"), "replicate", "key")
    assert tasks.problems() == {"replicate": "ValueError: wrong"}
    tasks.forget("key")
    assert tasks.problems() == {}
