"""The rate at which a bookie makes the copies of each rebalancing: its share of the operation's rate. Pure.

All targets with tasks of an operation share its rate evenly. A rebalancing has a throttle of its own: its copies do not
count against the rate of repair, and repair does not count against the rate of the operation.
"""

from __future__ import annotations

from collections.abc import Iterable

from magnetar.metadata.model.records import CopyOperation, CopyTask, Operation
from magnetar.repair.throttle import Throttle

CATCH_UP_S = 3.0
"""A copy that waited for a busy disk may catch up on this time, so that the operation's rate is reached on average."""


class OperationRates:
    """The throttles of all stored operations. `keep` and `forget` follow the changes of the store."""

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
        """The operation's throttle at its current rate; None for an unknown operation. `tasks`: all with operations."""
        rate = self._bytes_per_s.get(operation_id)
        if rate is None:
            return None
        targets = {task.target for task in tasks if task.operation == operation_id and task.target}
        share = max(1, rate // max(1, len(targets)))
        throttle = self._throttles.setdefault(operation_id, Throttle(share, now, CATCH_UP_S))
        if throttle.bytes_per_s != share:
            throttle.set_rate(share, now)
        return throttle
