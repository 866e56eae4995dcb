"""The report of a command that compares two copies of the same data: its differences, table, JSON and exit code."""

import enum
from collections import Counter
from dataclasses import dataclass
from typing import Any

from magnetar.cli.framework.command import EXIT_ERROR, EXIT_SOMETHING_TO_DO, EXIT_UNHEALTHY, Output, ending_with
from magnetar.cli.framework.output import emit_json, emit_table, number_of, plain, printable

LISTED_MAX = 1_000
"""The number of differences of each severity that a report lists. Further ones are only counted."""


class Severity(enum.StrEnum):
    """What a difference means, from the most to the least serious."""

    DIVERGENCE = "divergence"
    """The copies differ, and waiting will not change that."""
    UNKNOWN = "unknown"
    """A part could not be compared."""
    LAG = "lag"
    """One copy is behind the other, and can still catch up."""
    NOTICE = "notice"
    """The difference loses nothing, and does not affect the result."""


_RESULTS = {
    Severity.DIVERGENCE: (EXIT_UNHEALTHY, "Some differences will not resolve by themselves"),
    Severity.UNKNOWN: (EXIT_ERROR, "The comparison is incomplete"),
    Severity.LAG: (EXIT_SOMETHING_TO_DO, "One copy is behind"),
}


@dataclass(frozen=True, slots=True)
class Difference:
    """One way in which the copies differ.

    Attributes:
        kind: What was compared, as a fixed word for programs, such as "messages".
        subject: Where the difference is, such as a topic and its partition.
        detail: What each copy has.
        remedy: What to do. The table prints equal remedies only once.
    """

    severity: Severity
    kind: str
    subject: str
    detail: str
    remedy: str = ""


class Report:
    """The differences that a comparison has found.

    Attributes:
        compared: How many things were compared, by a singular noun such as "topic".
    """

    def __init__(self) -> None:
        self.compared: Counter[str] = Counter()
        self._counts = dict.fromkeys(Severity, 0)
        self._listed: dict[Severity, list[Difference]] = {severity: [] for severity in Severity}

    def add(self, *differences: Difference) -> None:
        for difference in differences:
            self._counts[difference.severity] += 1
            if self._counts[difference.severity] <= LISTED_MAX:
                self._listed[difference.severity].append(difference)

    @property
    def differences(self) -> list[Difference]:
        """The listed differences, the most serious first."""
        return [difference for listed in self._listed.values() for difference in listed]

    @property
    def worst(self) -> Severity | None:
        """The severity that decides the result, or None if there are at most notices."""
        return next((severity for severity in _RESULTS if self._counts[severity]), None)

    def as_json(self) -> dict[str, Any]:
        return {
            "result": self.worst or "ok",
            "compared": {f"{noun}s".replace(" ", "_"): count for noun, count in self.compared.items()},
            "counts": dict(self._counts),
            "differences": plain(self.differences),
        }

    def finish(self, output: Output, if_ok: str = "The copies match") -> None:
        """Prints the report, and ends the command with 10 for divergence, 1 if a part is unknown, or 3 for lag."""
        exit_code, verdict = (0, if_ok) if self.worst is None else _RESULTS[self.worst]
        with ending_with(exit_code):
            if output is Output.json:
                emit_json(self.as_json())
            else:
                self._print_differences()
                compared = ", ".join(number_of(count, noun) for noun, count in self.compared.items())
                print(f"{verdict} (checked {compared or 'nothing'})")

    def _print_differences(self) -> None:
        if not (listed := self.differences):
            return
        remedies = dict.fromkeys(one.remedy for one in listed if one.remedy)
        marks = {remedy: f"[{number}]" for number, remedy in enumerate(remedies, 1)}
        rows = [(one.severity, one.kind, one.subject, one.detail, marks.get(one.remedy)) for one in listed]
        emit_table(("severity", "kind", "subject", "difference", "remedy"), rows)
        if omitted := sum(self._counts.values()) - len(listed):
            print(f"and {omitted:,} more")
        print()
        for remedy, mark in marks.items():
            print(mark, printable(remedy))
