"""FAULTS.md and TROUBLES.md name only tests that exist, and the first one names every case."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
FAULTS = (TESTS / "FAULTS.md").read_text()
TROUBLES = (TESTS / "kafka/TROUBLES.md").read_text()
CASES = 36
REFERENCE = re.compile(r"`([\w/]+\.(?:py|txt)(?:::\w+)?)`")
CASE_TEXTS = {
    int(number): text for number, text in re.findall(r"^(\d+)\. ((?:.|\n(?! *\d+\. |\n))*)", FAULTS, re.MULTILINE)
}


@cache
def names_in(path: Path) -> set[str]:
    nodes = ast.walk(ast.parse(path.read_text()))
    return {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


def test_every_case_is_there() -> None:
    assert list(CASE_TEXTS) == list(range(1, CASES + 1))


def test_a_case_is_shown_by_a_test_or_says_why_not() -> None:
    for number, text in CASE_TEXTS.items():
        assert REFERENCE.search(text) or "Not yet:" in text, number


@pytest.mark.slow
def test_a_test_that_is_named_exists() -> None:
    for reference in sorted(set(REFERENCE.findall(FAULTS + TROUBLES))):
        path, _, name = reference.partition("::")
        assert (TESTS / path).is_file(), reference
        assert not name or (name.startswith("test_") and name in names_in(TESTS / path)), reference
