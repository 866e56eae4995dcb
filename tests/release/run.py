"""Runs every test and suite that a release needs, and says whether the commit can be released: `make release-check`.

`checks.py` lists the checks, and `schedule.py` decides which of them overlap. The results and logs are kept, so a
second run continues with the checks that have not passed, and expects those that have passed to take as long again.
"""

import argparse
import math
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from release import results
from release.checks import CHECKS, INSTALLATION
from release.results import PASSED, Result
from release.schedule import Check, plan, to_start

POLL_S = 0.2
STOP_S = 60.0


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def check_unchanged(commit: str, *, untracked_files: str) -> None:
    if git("status", "--porcelain", f"--untracked-files={untracked_files}") or git("rev-parse", "HEAD") != commit:
        sys.exit("the checkout has changes, so a result would belong to no commit: commit them, and run this again")


def say(text: str) -> None:
    print(time.strftime("%H:%M"), text, file=sys.stderr, flush=True)


def environment_of_checks() -> dict[str, str]:
    """Variables such as ONLY and SEED would narrow a check, so it gets none of them from the caller."""
    text = Path("Makefile").read_text() + Path("tests/suites.mk").read_text()
    options = set(re.findall(r"\$\(([A-Z_]+)\)", text)) - set(re.findall(r"([A-Z_]+) [:?]?= ", text))
    removed = {*options, "CI", "MAKEFLAGS", "PYTEST_ADDOPTS", "PYTHONPATH"}
    return {name: value for name, value in os.environ.items() if name not in removed}


class Running:
    """A check that runs in its own process group."""

    def __init__(self, check: Check, folder: Path) -> None:
        self._log, self._began = folder / f"{check.name}.log", time.monotonic()
        say(f"{check.name} starts, and should take {check.minutes:.0f} min; its log is {self._log}")
        with self._log.open("wb") as output:
            self._make = subprocess.Popen(
                ["make", *shlex.split(check.make or check.name)], env=environment_of_checks(),
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0,
            )  # fmt: skip

    def result(self) -> Result | None:
        """Returns None until the check has ended."""
        pid, status, usage = os.wait4(self._make.pid, os.WNOHANG)
        if not pid:
            return None
        self._make.returncode, seconds = os.waitstatus_to_exitcode(status), time.monotonic() - self._began
        with self._log.open(errors="replace") as log:
            result = results.judge(self._make.returncode, log)
        return result._replace(minutes=seconds / 60, cores=(usage.ru_utime + usage.ru_stime) / seconds)

    def stop(self) -> None:
        """Interrupts the check first, so that its tests can remove their servers, mounts and networks."""
        if self._make.poll() is None:
            os.killpg(self._make.pid, signal.SIGINT)
            try:
                self._make.wait(STOP_S)
            except subprocess.TimeoutExpired:
                os.killpg(self._make.pid, signal.SIGKILL)


def run(checks: Sequence[Check], folder: Path, commit: str, deadline_s: float) -> None:
    """Runs the checks that are expected to end before the deadline. A check that takes longer is not stopped."""
    waiting, running = list(checks), dict[Check, Running]()
    try:
        while True:
            for check in to_start(waiting, list(running), (deadline_s - time.monotonic()) / 60):
                waiting.remove(check)
                running[check] = Running(check, folder)
            if not running:
                return
            time.sleep(POLL_S)
            for check in list(running):
                if result := running[check].result():
                    del running[check]
                    check_unchanged(commit, untracked_files="no")  # Running checks may have temporary files.
                    results.store(folder, check.name, result._replace(commit=commit))
                    say(f"{check.name}: {result.state} after {result.minutes:.0f} min")
    finally:
        for one in running.values():
            one.stop()


def print_plan(checks: Sequence[Check], known: dict[str, Result], within_minutes: float) -> None:
    installation, *others = checks
    starts = {installation: 0.0} | plan(others, installation.minutes, within_minutes)
    print(results.table_of_plan(starts, [name for name, one in known.items() if one.state == PASSED]))
    total = max(start + check.minutes for check, start in starts.items())
    print(f"\nThis run is expected to take {total:.0f} minutes.")
    if later := [check.name for check in others if check not in starts]:
        print(f"It has no time for {', '.join(later)}.")


def parse_options(names: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=names, help="run this check, even if it has passed")
    parser.add_argument("--since", help="also accept the results of this commit and of those after it")
    parser.add_argument(
        "--within", type=float, default=math.inf, help="start no check that would end after this many minutes"
    )
    parser.add_argument("--results", type=Path, default=Path("build/release-check"), help="the folder of the results")
    parser.add_argument("--dry-run", action="store_true", help="only print the plan and the results so far")
    return parser.parse_args()


def main(checks: Sequence[Check]) -> int:
    # A shell starts background jobs with SIGINT ignored. The checks would inherit that, and could not be stopped.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    names = [check.name for check in checks]
    options = parse_options(names)
    folder, deadline_s = options.results, time.monotonic() + 60 * options.within
    commits = [head := git("rev-parse", "HEAD")]
    if options.since:
        commits += git("rev-list", "HEAD", "--not", f"{options.since}^@").split()
    known = {name: results.load(folder, name) for name in names}
    wanted = options.only or [name for name in names if not known[name].counts_for(commits)]
    minutes = {name: one.minutes for name, one in known.items() if one.state == PASSED}
    waiting = [one._replace(minutes=minutes.get(one.name, one.minutes)) for one in checks if one.name in wanted]
    if waiting and options.dry_run:
        print_plan([INSTALLATION, *waiting], known, options.within)
        if any(one.commit for one in known.values()):
            print(f"\n{results.table_of_results(known, commits)}")
        return 0
    check_unchanged(head, untracked_files="normal")
    folder.mkdir(parents=True, exist_ok=True)
    try:
        if waiting:
            run([INSTALLATION], folder, head, math.inf)
            if results.load(folder, INSTALLATION.name).state != PASSED:
                sys.exit(f"the tools of the checks could not be installed: see {folder / INSTALLATION.name}.log")
            run(waiting, folder, head, deadline_s)
    except KeyboardInterrupt:
        return 130
    finally:
        known = {name: results.load(folder, name) for name in names}
        print(results.table_of_results(known, commits))
    return 0 if all(one.counts_for(commits) for one in known.values()) else 1


if __name__ == "__main__":
    sys.exit(main(CHECKS))
