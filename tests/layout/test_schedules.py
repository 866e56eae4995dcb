"""Every long suite runs in a workflow."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_every_suite_runs_in_ci_or_once_a_week() -> None:
    suites = set(re.findall(r"^suite-([a-z-]+):.*##", (ROOT / "tests/suites.mk").read_text(), re.MULTILINE))
    workflow = (ROOT / ".github/workflows/suites.yaml").read_text()
    [nightly] = re.findall(r"^test-full:.*\n(.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    in_ci = re.findall(r"\bsuite-([a-z-]+)", nightly + (ROOT / ".ci/run").read_text())
    assert "cron:" in workflow
    assert suites == {*in_ci, *re.findall(r"^ +- \{suite: ([a-z-]+)", workflow, re.MULTILINE)}
