"""What holds for every test: the same examples in each run, Ctrl-C as usual, an end, and no skipped test in CI.

Each process that runs tests in parallel collects all of them: here is what makes that quick, too.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator
from contextlib import suppress

import pytest
from hypothesis import settings

settings.register_profile("magnetar", derandomize=True, deadline=None)
settings.load_profile("magnetar")

# A shell that starts the tests in the background has them ignore SIGINT, and every process that they start.
signal.signal(signal.SIGINT, signal.default_int_handler)


ALARM_AGAIN_S = 10.0
"""Longer than a test needs to end after its timeout."""

BEGUN_FIRST = ("tests/docs/", "tests/end_to_end/")
"""Their tests take seconds each, in which they mostly wait."""

COLLECT_AFTER = 50_000
"""The garbage collector runs after so many new objects. With Python's default it slows the tests down."""


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """The alarm of a test that takes too long comes again and again until the test ends.

    An event loop only logs what is raised in one of its callbacks. After a single alarm there the test would go on.
    """
    is_set = yield
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    if left_s:
        signal.setitimer(signal.ITIMER_REAL, left_s, ALARM_AGAIN_S)
    return is_set


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests live until the end: the garbage collector does not go through them again and again."""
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
    """Each process imports the modules of a folder from another one on.

    In a new clone pytest compiles all of them, and stores the result. In the same order, each process would compile
    each module.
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
    """Each process gets an equal part of the list. Long tests lead the first parts: at the end they would run alone."""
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
        reporter.write_line("a skipped test is a failure here: CI has all that a test may need", red=True)
