"""Summarises the plan of a rebalance for the command line and the console."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from magnetar.text.format import human_seconds, number_of
from magnetar.text.quantities import human_rate

if TYPE_CHECKING:
    from magnetar.client import BookieShare, RebalancePlan


class RackShare(NamedTuple):
    """The sums over the bookies of a rack. `used_before` and `used_after` are those of its fullest disk."""

    rack: str
    bookies: int
    before: int
    after: int
    even: float
    used_before: float | None
    used_after: float | None


def rack_shares(bookies: Iterable[BookieShare]) -> list[RackShare]:
    """Returns the totals of each rack, in the order of their names. Bookies without a rack count as one."""
    racks: dict[str, list[BookieShare]] = {}
    for one in bookies:
        racks.setdefault(one.rack, []).append(one)
    return [
        RackShare(
            rack,
            len(members),
            sum(one.before for one in members),
            sum(one.after for one in members),
            sum(one.even for one in members),
            max((one.used_before for one in members if one.used_before is not None), default=None),
            max((one.used_after for one in members if one.used_after is not None), default=None),
        )
        for rack, members in sorted(racks.items())
    ]


def estimated_time(plan: RebalancePlan, throttle: int) -> str:
    """Returns how long a plan for bookies takes, and whether the rate or the number of segments decides that."""
    seconds = plan.seconds_at(throttle)
    if seconds > max(1.0, plan.bytes / throttle):
        return f"about {human_seconds(seconds)} for {number_of(len(plan.moves), 'small segment')}"
    return f"{human_seconds(seconds)} at {human_rate(throttle)}"
