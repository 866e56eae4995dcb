"""A simulated table for a pipeline's results. It follows the `Sink` contract, but is often unavailable.

Like a database, it outlives all instances of the pipeline. A write may raise an error after its rows were stored.
"""

import random
from typing import Any

from magnetar.pipelines.sinks import Conflict, SinkRejected, SinkUnavailable

AWAY, REFUSES = 0.2, 0.02
"""Shares of the calls that fail before they do anything, and of the writes that are refused."""
UNANSWERED = 0.1
"""Share of the writes that are stored, and fail all the same."""


class SimulatedTable:
    """See `magnetar.pipelines.sinks.Sink`."""

    name = "simulated:numbers"
    key = None
    widens = False

    def __init__(self, rng: random.Random) -> None:
        self.pause_s = rng.choice([0.0, 0.0, 2.0])
        self.fails = rng.random() < 0.5
        self.rows: list[dict[str, Any]] = []
        self._numbers: dict[str, int] = {}
        self._rng = rng

    def last(self, writer: str) -> int:
        self._fail(AWAY)
        return self._numbers.get(writer, 0)

    def write(self, writer: str, after: int, last: int, rows: Any) -> None:
        self._fail(AWAY)
        if self.fails and self._rng.random() < REFUSES:
            raise SinkRejected("the table does not take these rows")
        if self._numbers.get(writer, 0) != after:
            raise Conflict("another write was faster")
        self._numbers[writer] = last
        self.rows += rows.to_pylist()
        self._fail(UNANSWERED)

    def _fail(self, share: float) -> None:
        if self.fails and self._rng.random() < share:
            raise SinkUnavailable("the table is away")
