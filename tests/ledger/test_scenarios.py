"""The scenarios in `scenarios/`: each pitfall of the protocol as a short text, with all events.

REWRITE_SCENARIOS=1 writes the actual events into the files instead of comparing them: check the difference.
"""

import os
from pathlib import Path

import pytest

from testing.scenario_script import Script

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_the_scenario_happens_as_written(path: Path) -> None:
    written = path.read_text()
    happened = Script().run(written)
    if os.environ.get("REWRITE_SCENARIOS"):
        path.write_text(happened)
    else:
        assert happened == written


def test_every_pitfall_has_a_scenario() -> None:
    numbers = {int(path.name.partition("_")[0]) for path in SCENARIOS}
    assert numbers >= set(range(1, 17))
