"""Runs every test and suite that a release needs, one at a time, and says whether the commit can be released.

Results and logs are kept in `build/release-check`, so a second run continues with the checks that have not passed.
Each check has its own files, so runs with different `--only` can share a machine that has enough cores.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"
FOLDER = Path("build/release-check")
OPTIONS = {"sim": ["SEEDS=500"], "suite-soak": ["TOPICS=500"]}
"""The simulator starts at a random seed, which its log names."""
INCLUDED = {"suite-released-quick", "suite-kafka-differential", "suite-spark-flink"}
"""The suites that are a part of another."""


class Result(NamedTuple):
    state: str = NOT_RUN
    commit: str = ""
    minutes: float = 0.0
    skipped_tests: int = 0


def targets() -> list[str]:
    """Returns the parts of `test-full`, followed by the other suites."""
    [full] = re.findall(r"(?m)^test-full:.*\n.* -j 1 (.*)", Path("Makefile").read_text())
    suites = re.findall(r"(?m)^(suite-[a-z-]+):.*##", Path("tests/suites.mk").read_text())
    return [target for target in dict.fromkeys([*full.split(), *suites]) if target not in INCLUDED]


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def check_unchanged(commit: str) -> None:
    if git("status", "--porcelain") or git("rev-parse", "HEAD") != commit:
        sys.exit("the checkout has changes, so a result would belong to no commit: commit them, and run this again")


def run(target: str, commit: str) -> Result:
    """Runs a target. Variables such as ONLY and SEED would narrow it, so it gets none from the caller."""
    names = set(
        re.findall(r"\$\(([A-Z_]+)\)", text := Path("Makefile").read_text() + Path("tests/suites.mk").read_text())
    )
    names -= set(re.findall(r"([A-Z_]+) [:?]?= ", text))
    unset = [f"--unset={name}" for name in sorted({*names, "CI", "MAKEFLAGS", "PYTEST_ADDOPTS"})]
    began, log = time.monotonic(), FOLDER / f"{target}.log"
    print(f"running {target}; its log is {log}", file=sys.stderr, flush=True)
    with log.open("w+", errors="replace") as output:
        command = ["env", *unset, "make", target, *OPTIONS.get(target, [])]
        code = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        output.seek(0)
        summaries = [line for line in output if re.search(r"\d+ (passed|skipped).* in [\d.]+s", line)]
    skipped = sum(map(int, re.findall(r"(\d+) skipped", "".join(summaries))))
    state = FAILED if code else PASSED if all("passed" in line for line in summaries) else NOT_RUN
    return Result(state, commit, round((time.monotonic() - began) / 60, 1), skipped)


def load() -> dict[str, Result]:
    paths = {target: FOLDER / f"{target}.json" for target in targets()}
    return {name: Result(**json.loads(path.read_text())) if path.exists() else Result() for name, path in paths.items()}


def store(target: str, result: Result) -> None:
    (new := FOLDER / f"{target}.new").write_text(json.dumps(result._asdict()))
    new.replace(new.with_suffix(".json"))


def unfinished(results: dict[str, Result], commits: Collection[str]) -> list[str]:
    return [target for target, one in results.items() if one.state != PASSED or one.commit not in commits]


def report(results: dict[str, Result], commits: Collection[str]) -> None:
    print(f"{'check':28} {'result':8} {'commit':9} minutes")
    for target, one in results.items():
        state, remark = one.state, f"skipped tests: {one.skipped_tests}" if one.skipped_tests else ""
        if one.commit and one.commit not in commits:
            state, remark = NOT_RUN, f"{one.state} at that other commit"
        print(f"{target:28} {state:8} {one.commit:9.8} {one.minutes or '':>7}  {remark}".rstrip())
    print(f"{len(results) - len(unfinished(results, commits))} of {len(results)} checks have passed")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=targets(), help="run this check, even if it has passed")
    parser.add_argument("--since", help="also accept the results of this commit and of those after it")
    parser.add_argument("--dry-run", action="store_true", help="only print the results so far")
    options = parser.parse_args()
    commits = [head := git("rev-parse", "HEAD")]
    if options.since:
        commits += git("rev-list", "HEAD", "--not", f"{options.since}^@").split()
    FOLDER.mkdir(parents=True, exist_ok=True)
    try:
        check_unchanged(head)
        for target in () if options.dry_run else options.only or unfinished(load(), commits):
            result = run(target, head)
            check_unchanged(head)
            store(target, result)
    except KeyboardInterrupt:
        return 130
    finally:
        report(load(), commits)
    return 1 if unfinished(load(), commits) else 0


if __name__ == "__main__":
    sys.exit(main())
