"""The stored results of a release's checks, and the tables that show them."""

import json
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from release.schedule import CORES, SHARED, Check

PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"
PYTEST_SUMMARY = re.compile(r"\d+ (passed|skipped).* in [\d.]+s")


class Result(NamedTuple):
    state: str = NOT_RUN
    commit: str = ""
    minutes: float = 0.0
    cores: float = 0.0
    skipped_tests: int = 0

    def counts_for(self, commits: Collection[str]) -> bool:
        return self.state == PASSED and self.commit in commits


def judge(exit_code: int, log: Iterable[str]) -> Result:
    """A check in which pytest skipped all tests has not run, although it succeeds."""
    summaries = [line for line in log if PYTEST_SUMMARY.search(line)]
    state = FAILED if exit_code else PASSED if all("passed" in line for line in summaries) else NOT_RUN
    return Result(state, skipped_tests=sum(map(int, re.findall(r"(\d+) skipped", "".join(summaries)))))


def load(folder: Path, name: str) -> Result:
    path = folder / f"{name}.json"
    return Result(**json.loads(path.read_text())) if path.exists() else Result()


def store(folder: Path, name: str, result: Result) -> None:
    (new := folder / f"{name}.new").write_text(json.dumps(result._asdict()))
    new.replace(new.with_suffix(".json"))


def table_of_results(results: Mapping[str, Result], commits: Collection[str]) -> str:
    """Returns plain text of at most 72 columns, which fits into the message of a commit."""
    lines = [f"{'check':25} {'result':7} {'commit':8} minutes cores"]
    for name, one in results.items():
        state, remark = one.state, f"{one.skipped_tests} skipped" if one.skipped_tests else ""
        if one.commit and one.commit not in commits:
            state, remark = NOT_RUN, f"{one.state} there"
        figures = f"{one.minutes:7.1f} {one.cores:5.1f}" if one.commit else ""
        lines.append(f"{name:25} {state:7} {one.commit:8.8} {figures}  {remark}".rstrip())
    passed = sum(one.counts_for(commits) for one in results.values())
    return "\n".join([*lines, "", f"{passed} of {len(results)} checks have passed."])


def table_of_plan(starts: Mapping[Check, float], measured: Collection[str]) -> str:
    lines = [f"{'check':25} {'starts':>6} {'minutes':>7}  {'source':9}  runs beside"]
    for check, start in starts.items():
        source = "measured" if check.name in measured else "estimated"
        beside = ", ".join(one.name for one in starts if one != check and one.group == check.group != SHARED)
        beside = beside or ("others" if check.group == SHARED and check.cores < CORES else "nothing")
        lines.append(f"{check.name:25} {start:6.0f} {check.minutes:7.0f}  {source:9}  {beside}")
    return "\n".join(lines)
