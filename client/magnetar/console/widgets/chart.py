"""Line charts as SVG paths, drawn by the server. Pure.

They are as wide as the page: only the lines are stretched, and all texts stand beside them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isnan

WIDTH, HEIGHT = 1000, 200


@dataclass(frozen=True, slots=True)
class ChartLine:
    """path: of an SVG of WIDTH and HEIGHT. last: its newest value, in words."""

    label: str
    last: str
    path: str


@dataclass(frozen=True, slots=True)
class Chart:
    """top: the value at the upper edge, in words; the lower edge is 0. begins: the time at the left edge. span: the
    one of `spans` that is shown. empty: why there are no lines."""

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
    """None: there are fewer than two values to draw a line between."""
    known = [value for _, values in series for value in values if not isnan(value)]
    if sum(not isnan(value) for value in series[0][1]) < 2:
        return None
    top = max(known) or 1.0
    lines = [ChartLine(label, shown(_last(values)), _path(values, top)) for label, values in series]
    return Chart(title, lines, shown(top), begins)


def _last(values: Sequence[float]) -> float:
    return next((value for value in reversed(values) if not isnan(value)), 0.0)


def _path(values: Sequence[float], top: float) -> str:
    """A line of several parts if there are gaps."""
    parts, follows = [], False
    for index, value in enumerate(values):
        if isnan(value):
            follows = False
            continue
        x, y = WIDTH * index / max(1, len(values) - 1), HEIGHT - (HEIGHT - 2) * value / top
        parts.append(f"{'L' if follows else 'M'}{x:.0f} {y:.0f}")
        follows = True
    return "".join(parts)
