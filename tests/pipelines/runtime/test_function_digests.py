"""The digest of what a function uses changes with the program, and with nothing else."""

import os
import subprocess
import sys

import pytest

from magnetar.pipelines._runtime.edits import function_digests
from magnetar.pipelines._runtime.edits.function_digests import uses_digest
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.step_records import StepRecord

PROGRAM = """
import dataclasses, enum, functools, re, threading
from decimal import Decimal

RATE, UNUSED = Decimal("0.15"), 101
LANDS = {"north": {"no", "se", "fi", "dk"}, "limit": [102]}
PATTERN, LOCK = re.compile("x103"), threading.Lock()

class Size(enum.Enum):
    SMALL = 104

@dataclasses.dataclass
class Settings:
    bonus: int
    def doubled(self):
        return self.bonus * 105

class Lazy:
    __class__ = property(lambda self: 1 / 0)

SETTINGS, LAZY = Settings(106), Lazy()

@functools.cache
def helper(n, step=107):
    # comment 108
    return 109 if n < 0 else helper(n - step)

def points(n):
    with LOCK:
        return [RATE * one for one in (LANDS, LAZY, PATTERN, Size.SMALL, SETTINGS.doubled(), helper(n))]
"""


def digest(path, text):
    path.write_text(text)
    namespace = {"__name__": path.stem, "__file__": str(path)}
    module = sys.modules[path.stem] = type(sys)(path.stem)
    vars(module).update(namespace)
    try:
        exec(compile(text, str(path), "exec", dont_inherit=True), vars(module))
        return uses_digest(module.points)
    finally:
        del sys.modules[path.stem]


@pytest.mark.parametrize("value", ["0.15", '"fi"', *map(str, range(101, 110))])
def test_only_values_and_code_that_the_function_reaches_count(tmp_path, value):
    edited = PROGRAM.replace(value, "7")
    is_same = digest(tmp_path / "before.py", PROGRAM) == digest(tmp_path / "after.py", edited)
    assert is_same == (value in ("101", "108"))


@pytest.mark.slow
def test_the_digest_is_the_same_in_every_process(tmp_path):
    loading = f"import runpy; print(runpy.run_path({function_digests.__file__!r})['uses_digest'](points))"
    (path := tmp_path / "steps.py").write_text(PROGRAM + loading)
    found = {subprocess.check_output([sys.executable, path], env=os.environ | {"PYTHONHASHSEED": one}) for one in "123"}
    assert len(found) == 1


def test_a_record_of_an_earlier_release_has_no_such_digest():
    stored = (
        b'{"kind": "rows", "query": "", "inputs": [], "target": "t", "key": [], "deletes_unmatched": false, '
        b'"functions": {"f": "00"}}'
    )
    assert StepRecord.decode(StateRow(stored)).uses == {}


def test_the_constants_of_an_installed_program_count_but_not_those_of_its_libraries(tmp_path):
    def installed(name, source, **names):
        (path := tmp_path / "site-packages" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
        exec(compile(source, str(path), "exec"), names)
        return names

    library = installed("library/tools.py", "SIZE = 1\ndef pad(x):\n    return x + SIZE\n")
    rates = installed("shop/rates.py", "RATE = 2\ndef rate():\n    return RATE\n")
    source = "def points(x):\n    return pad(x) * rate()\n"
    points = installed("shop/steps.py", source, pad=library["pad"], rate=rates["rate"])["points"]
    before = uses_digest(points)
    library["SIZE"] = 5
    assert uses_digest(points) == before
    rates["RATE"] = 3
    assert uses_digest(points) != before


@pytest.mark.parametrize("lines_above", [0, 3])
@pytest.mark.parametrize(
    ("definition", "of_0_5_0_on_python_3_11"),
    [
        ("class T:\n    r: int = 1", "c6644990a30a1922"),
        ("@dataclasses.dataclass\nclass T:\n    r: int = 1", "e68c17af2179138a"),
        ("@dataclasses.dataclass(frozen=True)\nclass T:\n    r: int = 1", "5a68be3eb4f08e0f"),
        ("@dataclasses.dataclass(frozen=True, slots=True, order=True)\nclass T:\n    r: int = 1", "ccf26201379804da"),
        ("class T(pydantic.BaseModel):\n    r: int = 1", "1ae96b982fbf5bb4"),
        ("class T(typing.NamedTuple):\n    r: int = 1", "f07bcfb338c9af06 7c205f8a2eb6c198"),
        ("class T(enum.Enum):\n    r = 1", "9587ab87e2b36c97"),
    ],
    ids=["annotated", "dataclass", "frozen", "slots", "pydantic", "named-tuple", "enum"],
)
def test_a_class_has_the_same_digest_on_another_line_and_after_an_upgrade(
    tmp_path, definition, of_0_5_0_on_python_3_11, lines_above
):
    text = "import dataclasses, enum, pydantic, typing\n" + "\n" * lines_above + definition + "\ndef f(x): return T.r\n"
    assert digest(tmp_path / "steps.py", text + "points = f\n") == of_0_5_0_on_python_3_11
