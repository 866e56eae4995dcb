"""Line charts, drawn on the server as SVG paths.

A chart fills the width of the page. Only the lines are stretched, and all labels are placed beside them.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isnan

WIDTH, HEIGHT = 1000, 200


@dataclass(frozen=True, slots=True)
class ChartLine:
    """One line of a chart. `path` fits an SVG of WIDTH by HEIGHT, and `last` is the newest value as text."""

    label: str
    last: str
    path: str


@dataclass(frozen=True, slots=True)
class Chart:
    """A line chart.

    Attributes:
        top: The value at the top edge, as text. The bottom edge is 0.
        begins: The time at the left edge.
        empty: Why there are no lines.
        span: The entry of `spans` that is shown.
    """

    title: str
    lines: Sequence[ChartLine]
    top: str
    begins: str
    empty: str = ""
    span: str = ""
    spans: Sequence[str] = ()


def chart(
    title: str, series: Sequence[tuple[str, Sequence[float]]], shown: Callable[[float], str], begins: str
) -> Chart | None:
    """Builds a chart. Returns None if there are fewer than two values to draw a line between."""
    known = [value for _, values in series for value in values if not isnan(value)]
    if sum(not isnan(value) for value in series[0][1]) < 2:
        return None
    top = max(known) or 1.0
    lines = [ChartLine(label, shown(_last(values)), _path(values, top)) for label, values in series]
    return Chart(title, lines, shown(top), begins)


def _last(values: Sequence[float]) -> float:
    return next((value for value in reversed(values) if not isnan(value)), 0.0)


def _path(values: Sequence[float], top: float) -> str:
    """Returns the SVG path of a line, which is broken wherever values are missing."""
    parts, follows = [], False
    for index, value in enumerate(values):
        if isnan(value):
            follows = False
            continue
        x, y = WIDTH * index / max(1, len(values) - 1), HEIGHT - (HEIGHT - 2) * value / top
        parts.append(f"{'L' if follows else 'M'}{x:.0f} {y:.0f}")
        follows = True
    return "".join(parts)
