"""Reads `selection.toml`, and applies it as a pytest plugin to the tests of a release."""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

SELECTION = Path(__file__).with_name("selection.toml")


class Selection(NamedTuple):
    """What runs for one release. Tests are named relative to `tests/`, with or without their parameters.

    Attributes:
        expected: For each test that has to fail, the reason and a part of its error message.
        internal: The reason for each test that does not run, because it is no test of a public interface.
    """

    tests: list[str]
    quick: list[str]
    released_helpers: list[str]
    current_fixtures: list[str]
    expected: dict[str, tuple[str, str]]
    internal: dict[str, tuple[str, str]]

    @staticmethod
    def releases(file: Path) -> list[str]:
        return tomllib.loads(file.read_text())["releases"]

    @classmethod
    def load(cls, file: Path, release: str) -> Selection:
        found = tomllib.loads(file.read_text())

        def reasons(table: str, field: str) -> dict[str, tuple[str, str]]:
            entries = [one for one in found.get(table, ()) if release in one.get("releases", [release])]
            return {test: (one[field], one.get("fails_with", "")) for one in entries for test in one["tests"]}

        expected = reasons("corrected", "wrong_result") | reasons("optional", "option") | reasons("extended", "added")
        helpers = found["released_helpers"], found["current_fixtures"]
        return cls(found["tests"], found["quick"].get(release, []), *helpers, expected, reasons("internal", "uses"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--release")
    parser.addoption("--selection", type=Path)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selection = Selection.load(config.getoption("selection"), config.getoption("release"))
    config.hook.pytest_deselected(items=[item for item in items if _reason(selection.internal, item)])
    items[:] = [item for item in items if not _reason(selection.internal, item)]
    for item in items:
        if expected := _reason(selection.expected, item):
            reason, fails_with = expected
            raises = pytest.RaisesExc(match=re.escape(fails_with))
            item.add_marker(pytest.mark.xfail(reason=reason, raises=raises, strict=True))


def _reason(reasons: dict[str, tuple[str, str]], item: pytest.Item) -> tuple[str, str] | None:
    name = item.nodeid.removeprefix("tests/")
    return reasons.get(name) or reasons.get(name.partition("[")[0])
