"""Decides which checks of a release run at the same time. Pure.

A check starts if all of these hold, and earlier checks in the list are considered first:

1. It is expected to end within the time that is left.
2. The running checks are in its group. A check that measures time or memory has a group of its own.
3. It and the running checks together need no more than the machine's cores, on average.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

CORES = 2.0
SHARED = "shared"


class Check(NamedTuple):
    """One call of make.

    Attributes:
        name: Its name in the results.
        minutes: How long it is expected to take.
        cores: The CPU time that it needs, divided by its duration.
        make: The target and the variables. By default, the target has the check's name.
        group: Only checks of one group run at the same time.
    """

    name: str
    minutes: float
    cores: float
    make: str = ""
    group: str = SHARED


def to_start(waiting: Sequence[Check], running: Sequence[Check], minutes_left: float = math.inf) -> list[Check]:
    """Returns the waiting checks that start now."""
    started: list[Check] = []
    for check in waiting:
        together = [*running, *started, check]
        is_one_group = all(other.group == check.group for other in together)
        if check.minutes <= minutes_left and is_one_group and math.fsum(one.cores for one in together) <= CORES:
            started.append(check)
    return started


def plan(checks: Sequence[Check], first_minute: float = 0.0, last_minute: float = math.inf) -> dict[Check, float]:
    """Returns the minute in which each check starts if all take their expected time. It omits those that do not fit."""
    starts: dict[Check, float] = {}
    ends: dict[Check, float] = {}
    now = first_minute
    while True:
        for check in to_start([one for one in checks if one not in starts], list(ends), last_minute - now):
            starts[check], ends[check] = now, now + check.minutes
        if not ends:
            return starts
        now = min(ends.values())
        ends = {check: end for check, end in ends.items() if end > now}
