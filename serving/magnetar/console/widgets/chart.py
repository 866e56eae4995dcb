"""Line charts, drawn on the server as SVG paths.

A chart fills the width of the page. Only the lines are stretched, and all labels are placed beside them.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from math import ceil, floor, isnan, log10

WIDTH, HEIGHT = 1000, 200
STEPS_MAX = 5
"""The maximum number of intervals on an axis."""

DAY_S = 86_400
TIME_STEPS_S = (30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, DAY_S, 2 * DAY_S, 7 * DAY_S)


@dataclass(frozen=True, slots=True)
class ChartLine:
    """One line of a chart. `path` fits an SVG of WIDTH by HEIGHT, and `last` is the current value, if known."""

    label: str
    last: str
    path: str


@dataclass(frozen=True, slots=True)
class Chart:
    """A line chart.

    Attributes:
        values: The labels of the vertical axis, evenly spaced from the top edge down to 0.
        times: The labels of the time axis in UTC, each after its position as a percentage of the width.
        empty: Why there are no lines.
        span: The entry of `spans` that is shown.
    """

    title: str
    lines: Sequence[ChartLine]
    values: Sequence[str] = ()
    times: Sequence[tuple[float, str]] = ()
    empty: str = ""
    span: str = ""
    spans: Sequence[str] = ()


def chart(
    title: str, series: Sequence[tuple[str, Sequence[float]]], shown: Callable[[float], str], end_s: float, step_s: int
) -> Chart | None:
    """Builds a chart of values that are `step_s` apart and end at `end_s`. Returns None for fewer than two values."""
    known = [value for _, values in series for value in values if not isnan(value)]
    if sum(not isnan(value) for value in series[0][1]) < 2:
        return None
    ticks = _value_ticks(max(known))
    lines = [
        ChartLine(label, "" if isnan(values[-1]) else shown(values[-1]), _path(values, ticks[0]))
        for label, values in series
    ]
    times = _time_ticks(end_s - (len(series[0][1]) - 1) * step_s, end_s)
    return Chart(title, lines, [shown(tick).replace(".0 ", " ") for tick in ticks], times)


def _value_ticks(largest: float) -> list[int]:
    """Returns round numbers, descending from at least `largest` to 0 in steps of 1, 2 or 5 times a power of ten."""
    least = max(1.0, largest / STEPS_MAX)
    power = 10 ** floor(log10(least))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least)
    return list(range(max(1, ceil(largest / step)) * step, -1, -step))


def _time_ticks(start_s: float, end_s: float) -> list[tuple[float, str]]:
    step_s = next((one for one in TIME_STEPS_S if one * STEPS_MAX >= end_s - start_s), TIME_STEPS_S[-1])
    form = "%H:%M:%S" if step_s < 60 else "%H:%M"
    return [
        (
            round(100 * (time_s - start_s) / (end_s - start_s), 1),
            datetime.fromtimestamp(time_s, UTC).strftime(form if time_s % DAY_S else "%d %b"),
        )
        for time_s in range(ceil(start_s / step_s) * step_s, floor(end_s) + 1, step_s)
    ]


def _path(values: Sequence[float], top: float) -> str:
    """Returns the SVG path of a line, which is broken wherever values are missing."""
    parts, follows = [], False
    for index, value in enumerate(values):
        if isnan(value):
            follows = False
            continue
        x, y = WIDTH * index / max(1, len(values) - 1), HEIGHT - HEIGHT * value / top
        parts.append(f"{'L' if follows else 'M'}{x:.0f} {y:.0f}")
        follows = True
    return "".join(parts)
