"""Computes the rate at which a bookie makes the copies of each rebalancing operation.

An operation's rate is divided evenly among all targets that have tasks of the operation. Each rebalancing has its own
throttle: its copies do not count against the repair rate, and repair does not count against the operation's rate.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable

from magnetar.metadata.model.records import CopyOperation, CopyTask, Operation
from magnetar.repair.throttle import Throttle

CATCH_UP_S = 3.0
"""How much lost time a copy may make up after it has waited for a busy disk, so that the operation keeps its average
rate.
"""


class OperationRates:
    """The throttles of all stored operations. Call `keep` and `forget` as operations change in the metadata store."""

    def __init__(self) -> None:
        self._bytes_per_s: dict[str, int] = {}
        self._throttles: dict[str, Throttle] = {}

    def keep(self, operation: Operation) -> None:
        if isinstance(operation, CopyOperation):
            self._bytes_per_s[operation.operation_id] = operation.bytes_per_s

    def forget(self, operation_id: str) -> None:
        self._bytes_per_s.pop(operation_id, None)
        self._throttles.pop(operation_id, None)

    def forget_all(self) -> None:
        self._bytes_per_s.clear()
        self._throttles.clear()

    def throttle(self, operation_id: str, tasks: Iterable[CopyTask], now: float) -> Throttle | None:
        """Returns the operation's throttle, set to this bookie's current share, or None for an unknown operation.

        `tasks` must contain all tasks that belong to an operation.
        """
        rate = self._bytes_per_s.get(operation_id)
        if rate is None:
            return None
        targets = {task.target for task in tasks if task.operation == operation_id and task.target}
        share = max(1, rate // max(1, len(targets)))
        throttle = self._throttles.setdefault(operation_id, Throttle(share, now, CATCH_UP_S))
        if throttle.bytes_per_s != share:
            throttle.set_rate(share, now)
        return throttle
