"""Computes the limits within which a bookie makes the copies of each rebalancing operation.

An operation's rate is divided evenly among all targets that have tasks of the operation. Each rebalancing has its own
throttle: its copies do not count against the repair rate, and repair does not count against the operation's rate.

Pure: this module does no I/O.
"""

from collections import Counter

from magnetar.ledger.pacing.controller import FLOOR
from magnetar.ledger.pacing.throttle import Throttle
from magnetar.metadata.model.records import CopyOperation, CopyTask, Operation

CATCH_UP_S = 3.0
"""How much lost time a copy may make up after it has waited for a busy disk, so that the operation keeps its average
rate.
"""
OPERATOR_FLOOR = 50_000_000
"""The total rate of an operator's rebalance that clients cannot lower."""


class OperationRates:
    """The throttles of all stored operations. Tell it of each change of an operation or a task."""

    def __init__(self) -> None:
        self._operations: dict[str, CopyOperation] = {}
        self._throttles: dict[str, Throttle] = {}
        self._tasks: dict[str, Counter[str]] = {}
        """The number of tasks of each operation, by target."""

    def __contains__(self, operation_id: str) -> bool:
        return operation_id in self._operations

    def keep(self, operation: Operation) -> None:
        if isinstance(operation, CopyOperation):
            self._operations[operation.operation_id] = operation

    def forget(self, operation_id: str) -> None:
        self._operations.pop(operation_id, None)
        self._throttles.pop(operation_id, None)

    def forget_all(self) -> None:
        self._operations.clear()
        self._throttles.clear()

    def count(self, task: CopyTask, change: int) -> None:
        """Records that a task was added (1) or removed (-1)."""
        if task.operation and task.target:
            targets = self._tasks.setdefault(task.operation, Counter())
            targets[task.target] += change
            if not targets[task.target]:
                del targets[task.target]
            if not targets:
                del self._tasks[task.operation]

    def throttle(self, operation_id: str, now: float) -> Throttle | None:
        """Returns the operation's throttle, set to this bookie's share, or None if it is unknown or has no limit."""
        operation = self._operations.get(operation_id)
        if operation is None or operation.adaptive:
            return None
        share = self._share(operation_id, operation.bytes_per_s)
        throttle = self._throttles.setdefault(operation_id, Throttle(share, now, CATCH_UP_S))
        if throttle.bytes_per_s != share:
            throttle.set_rate(share, now)
        return throttle

    def floor(self, operation_id: str) -> float:
        """Returns the rate of the operation's copies to this bookie that clients cannot lower."""
        operation = self._operations.get(operation_id)
        if operation is None or operation.trigger:
            return FLOOR
        return max(FLOOR, self._share(operation_id, OPERATOR_FLOOR))

    def _share(self, operation_id: str, bytes_per_s: int) -> int:
        return max(1, bytes_per_s // max(1, len(self._tasks.get(operation_id, ()))))
