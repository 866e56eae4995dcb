"""An edit of the source changes a query, and a value that the program loads does not."""

import runpy
import sys
from itertools import count
from textwrap import indent

import pytest

from magnetar.pipelines._runtime.edits.changes import changed_part, record_of, with_other_values

HEAD = "import os\nfrom functools import partial\nfrom magnetar.pipelines import Pipeline\n"
FUNCTION = "@pipeline.function\ndef f(x: int) -> int:\n    return x * {}\n"
PROGRAMS = {
    "constant": "RATE = VALUE\n" + FUNCTION.format("RATE"),
    "derived": "BASE = VALUE\nRATE = BASE * 2\n" + FUNCTION.format("RATE"),
    "item": "RATES = {}\nRATES['a'] = VALUE\n" + FUNCTION.format("RATES['a']"),
    "method": "RATES = {}\nRATES.update(a=VALUE)\n" + FUNCTION.format("RATES['a']"),
    "filled": "RATES = []\ndef fill(to):\n    to.append(VALUE)\nfill(RATES)\n" + FUNCTION.format("RATES[0]"),
    "global": "def setup(rate):\n    global RATE\n    RATE = rate\nsetup(VALUE)\n" + FUNCTION.format("RATE"),
    "helper": "def rate(default=VALUE):\n    return default\n" + FUNCTION.format("rate()"),
    "module": "import tariff\n" + FUNCTION.format("tariff.RATE"),
    "imported": "from tariff import RATE as rate\n" + FUNCTION.format("rate"),
    "star": "from tariff import *\n" + FUNCTION.format("RATE"),
    "imported function": "from tariff import f\npipeline.function(f)\n",
    "factory": "def add(rate):\n" + indent(FUNCTION.format("rate"), " ") + "add(VALUE)\n",
    "main": "def main():\n other = OTHER\n rate = VALUE\n" + indent(FUNCTION.format("rate"), " ") + "main()\n",
    "passed pipeline": "def add(pipeline):\n rate = VALUE\n" + indent(FUNCTION.format("rate"), " ") + "add(pipeline)\n",
    "built pipeline": "RATE = VALUE\ndef build():\n pipeline = Pipeline('p')\n"
    + indent(FUNCTION.format("RATE"), " ")
    + " return pipeline\npipeline = build()\n",
    "local pipeline": "def add(p):\n rate = VALUE\n"
    + indent(FUNCTION.format("rate").replace("pipeline", "p"), " ")
    + "def main(p):\n add(p)\n p.view('v', 'SELECT OTHER')\nmain(pipeline)\n",
    "same default": "rate = VALUE\ndef get(rate=rate):\n    return rate\n" + FUNCTION.format("get()"),
    "logged": "import logging\ndef load():\n logging.debug('loading')\n return VALUE\nRATE = load()\n"
    + "logging.debug('OTHER')\n"
    + FUNCTION.format("RATE"),
    "edited remarks": "import logging\ndef load():\n 'Loads OTHER'\n logging.debug('OTHER')\n return VALUE\n"
    + "with open(__file__):\n RATE = load()\n print('OTHER')\n"
    + FUNCTION.format("RATE"),
    "time zone": "from datetime import *\nZONE = timezone(timedelta(hours=VALUE))\n" + FUNCTION.format("ZONE"),
    "named zone": "from zoneinfo import ZoneInfo\nZONE = ZoneInfo('Etc/GMT-' + str(VALUE))\n" + FUNCTION.format("ZONE"),
    "proxy": "from types import MappingProxyType\nRATES = MappingProxyType({1: VALUE})\n" + FUNCTION.format("RATES"),
    "private": "from tariff import Tariff\n" + FUNCTION.format("Tariff._RATE"),
    "slots": "from tariff import Slotted\nt = Slotted()\nt.rate = VALUE\n" + FUNCTION.format("t.rate"),
    "local": "rate = OTHER\nRATE = VALUE\n" + FUNCTION.format("(rate := RATE) * rate"),
    "two files": "with open(__file__) as file:\n RATE = file and VALUE\nwith open(__file__) as file:\n other = OTHER\n"
    + FUNCTION.format("RATE"),
    "partial": "def g(rate, x):\n    return x\npipeline.function(partial(g, VALUE), name='f', returns='BIGINT')\n",
}
TAIL = "UNUSED = OTHER\npipeline.sql('SELECT f(x) FROM a', to='b')\npipeline.sql('SELECT OTHER FROM a', to='c')\n"
TARIFF = "import os\nUNUSED = OTHER\nRATE = VALUE\ndef f(x: int) -> int:\n    return x * RATE\n"
TARIFF += "class Tariff:\n    _RATE = VALUE\nclass Slotted:\n    __slots__ = ['rate']\n"
LOADED = "int(os.environ['RATE'])"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Returns the record of a program. Each start loads another value, and has edits that do not concern it."""
    numbers = count()

    def start(program, value):
        (folder := tmp_path / (number := str(next(numbers)))).mkdir()
        for name, text in (("main", f"{HEAD}pipeline = Pipeline('p')\n{program}{TAIL}"), ("tariff", TARIFF)):
            (folder / f"{name}.py").write_text(text.replace("VALUE", value).replace("OTHER", number))
        monkeypatch.setenv("RATE", number)
        monkeypatch.syspath_prepend(folder)
        try:
            pipeline = runpy.run_path(str(folder / "main.py"))["pipeline"]
            return record_of(pipeline, pipeline.queries[0])
        finally:
            sys.modules.pop("tariff", None)

    return start


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_an_edited_value_changes_the_query_and_a_loaded_one_does_not(start, program):
    assert "uses a constant" in changed_part(start(program, "3"), start(program, "4"))
    assert changed_part(start(program, "3"), start(program, "1 + 2")) is None or "default=" in program
    before, now = start(program, LOADED), start(program, LOADED)
    assert (changed_part(before, now), with_other_values(before, now)) == (None, ["f"])
    assert changed_part(before._replace(sources={}), now) is None, "the record of 0.4.0 has no sources"


def test_a_literal_that_is_edited_during_the_upgrade_changes_the_query(start):
    before = start(PROGRAMS["derived"], "3")._replace(sources={})
    assert changed_part(before, start(PROGRAMS["derived"], "3")) is None
    assert "uses a constant" in changed_part(before, start(PROGRAMS["derived"], "4"))


@pytest.mark.process
def test_an_edited_array_changes_the_query(start):
    program = "import numpy\nWEIGHTS = numpy.array([VALUE, 1])\n" + FUNCTION.format("WEIGHTS[0]")
    assert changed_part(start(program, "3"), start(program, "3")) is None
    assert "uses a constant" in changed_part(start(program, "3"), start(program, "4"))


def test_an_upgrade_does_not_change_a_query_whose_values_had_no_digest(start):
    now = start(PROGRAMS["private"], "3")
    assert len(now.uses["f"].split()) == 2
    before = now._replace(uses={"f": "61a31dc107c445f7"}, sources={})  # As 0.4.0 has stored it.
    assert (changed_part(before, now), with_other_values(before, now)) == (None, [])


def test_tracked_values_change_the_query_wherever_they_come_from(start):
    plain = PROGRAMS["constant"]
    tracking = plain.replace(".function", ".function(track_values=True)")
    assert "uses a constant" in changed_part(start(tracking, LOADED), start(tracking, LOADED))
