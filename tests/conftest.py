"""Settings for all tests: Hypothesis generates the same examples in each run, and in CI a skipped test is a failure.

With pytest-xdist, every worker process collects all tests. The collection hooks below make that faster.
"""

import gc
import os
import signal
from collections.abc import Generator
from contextlib import suppress

import pytest
import structlog
from hypothesis import HealthCheck, given, settings, strategies

import magnetar.wire.grpc_environment  # noqa: F401  Servers run in this process, and need the settings of a command.

settings.register_profile("magnetar", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("magnetar")

# By default, structlog draws each traceback with rich, which blocks the event loop for long enough to cause timeouts.
RENDERER = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
structlog.configure(processors=[*structlog.get_config()["processors"][:-1], RENDERER])

# A shell starts background jobs with SIGINT ignored. The servers that the tests start would inherit that setting.
signal.signal(signal.SIGINT, signal.default_int_handler)


ALARM_AGAIN_S = 10.0
"""The interval at which the timeout alarm repeats. A test needs less time than this to clean up after a timeout."""

BEGUN_FIRST = ("tests/docs/", "tests/end_to_end/")
"""The folders whose tests run first, because each of them takes several seconds and mostly waits."""

COLLECT_AFTER = 50_000
"""The number of allocations between garbage collections. Python's default threshold slows the tests down."""


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """Repeats the timeout alarm until the test ends.

    If the alarm interrupts a callback of an event loop, the loop only logs the exception, and the test continues.
    """
    is_set = yield
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    if left_s:
        signal.setitimer(signal.ITIMER_REAL, left_s, ALARM_AGAIN_S)
    return is_set


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Excludes the collected modules and tests from garbage collection, because they live until the run ends."""
    # The first test registers Hypothesis's random generator, and would warn if the generator's owner were frozen.
    given(strategies.none())(lambda nothing: None)()
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(COLLECT_AFTER)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Makes each worker import the modules of a folder starting at a different module.

    In a new clone, pytest has to compile every test module, and caches the result. If all workers imported the modules
    in the same order, each worker would compile each module instead of finding it in the cache.
    """
    report = yield
    process = getattr(collector.config, "workerinput", None)
    if process and isinstance(collector, pytest.Directory):
        modules = [node for node in report.result if isinstance(node, pytest.Module)]
        first = len(modules) * int(process["workerid"].removeprefix("gw")) // process["workercount"]
        for module in (*modules[first:], *modules[:first]):
            # What fails or is skipped here is imported again, and reported, when its tests are collected.
            with suppress(Exception, pytest.skip.Exception):
                _ = module.obj
    return report


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Moves the long tests to the start of the first workers' shares, so that they do not run alone at the end.

    pytest-xdist gives each worker an equal, contiguous share of the list.
    """
    processes = getattr(config, "workerinput", {}).get("workercount", 1)
    part = len(items) // processes
    leading = [[item for item in items if item.nodeid.startswith(folder)] for folder in BEGUN_FIRST]
    items[:] = [item for item in items if not item.nodeid.startswith(BEGUN_FIRST)]
    for number, tests in enumerate(leading):
        items[number * part : number * part] = tests


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if os.environ.get("CI") and reporter is not None and reporter.stats.get("skipped"):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
        reporter.write_line("a skipped test is a failure, because CI installs all that the tests need", red=True)


@pytest.fixture
def deleting_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the brokers of this process treat each topic without a retention as if it had set a retention of 0."""
    monkeypatch.setattr("magnetar.managed_log.trimming.Trimmer._has_default", False)
