"""`magnetar run` reads a file that its user wrote."""

import multiprocessing
import re
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from magnetar.cli.data.run import MODULE, load_pipeline
from magnetar.cli.framework.command import CommandFailed

DECLARED = "from magnetar.pipelines import Pipeline\npipeline = Pipeline('p')\n"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """The modules and the path of this process are restored."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, MODULE, None)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "the file must define exactly one Pipeline as a global variable, but steps.py has 0"),
        (DECLARED + "other = Pipeline('q')", "but steps.py has 2"),
        ("\n\n1 / 0", "steps.py:3: ZeroDivisionError: division by zero"),
        ("x = (", "SyntaxError"),
        (DECLARED + "pipeline.each('a b')", "steps.py:3: InvalidArgument: a topic must"),
    ],
)
def test_a_file_that_cannot_be_used_is_one_line_with_its_place(text, words):
    Path("steps.py").write_text(text)
    with pytest.raises(CommandFailed, match=re.escape(words)) as raised:
        load_pipeline(Path("steps.py"))
    assert raised.value.exit_code == 2


def test_a_missing_file_is_named():
    with pytest.raises(CommandFailed, match=r"no such file: other\.py"):
        load_pipeline(Path("other.py"))


def test_a_file_may_have_dataclasses_and_import_its_neighbours():
    Path("neighbour_of_steps.py").write_text("name = 'p'")
    Path("steps.py").write_text(
        "from __future__ import annotations\nfrom dataclasses import dataclass\nimport neighbour_of_steps\n"
        + DECLARED
        + "@dataclass\nclass Click:\n    user: int\n"
    )
    assert load_pipeline(Path("steps.py")).name == "p"


@pytest.mark.slow
def test_a_process_pool_finds_the_functions_of_the_file():
    text = "from magnetar.pipelines import Pipeline\npipeline = Pipeline('p')\ndef place():\n    return __file__\n"
    (file := Path("my.pool.py")).write_text(text)
    load_pipeline(file)
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(sys.modules[MODULE].place).result() == str(Path.cwd() / file)
