"""Tracks an operation's progress: its record and its moves, as they should be stored in the metadata store.

Pure: this module does no I/O.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

from magnetar.metadata.model.records import (
    CopyMove,
    Move,
    MoveState,
    Operation,
    OperationState,
    ShardMove,
    ShardOperation,
)

MOVES_PER_PAGE = 1000
RATE_WINDOW_US = 20_000_000
HEARTBEAT_US = 2_000_000
"""The record is stored at least this often, to show that a process is working on the operation."""
NEGLECTED_US = 30_000_000
"""An operation counts as neglected if its record was not stored for this long, which is longer than a failover
takes.
"""
PROBLEMS_MAX = 8
"""The maximum number of problems that are listed individually. Further problems are only counted."""

MoveIndex = tuple[int, int]
"""The number of a move's page, and its position in the page."""

OperationT = TypeVar("OperationT", bound=Operation)
MoveT = TypeVar("MoveT", CopyMove, ShardMove)


class OperationProgress[OperationT: Operation, MoveT: (CopyMove, ShardMove)](ABC):
    """The progress of one unfinished operation.

    Attributes:
        operation: The operation's record, as it should be stored.
        pages: The pages of moves, as they should be stored. The pages listed in `changed` are not stored yet.
        _rates: Samples of (time, `_done()`) from the last RATE_WINDOW_US.
    """

    def __init__(self, operation: OperationT, pages: Iterable[Sequence[MoveT]]) -> None:
        self.operation = operation
        self.pages: list[list[MoveT]] = [list(page) for page in pages]
        self.changed: set[int] = set()
        self._rates: deque[tuple[int, int]] = deque()

    @abstractmethod
    def _done(self) -> int:
        """Returns the amount of finished work, in the unit of the operation's rate."""

    @abstractmethod
    def _with_rate(self, done_per_s: int) -> OperationT: ...

    @property
    def is_running(self) -> bool:
        return self.operation.state is OperationState.RUNNING

    @property
    def is_cancelled(self) -> bool:
        return self.operation.state is OperationState.CANCELLED

    def move(self, index: MoveIndex) -> MoveT:
        return self.pages[index[0]][index[1]]

    def pending(self) -> Iterator[MoveIndex]:
        """Yields the moves that are neither done nor skipped, in order."""
        for number, page in enumerate(self.pages):
            for index, move in enumerate(page):
                if move.state is MoveState.PENDING:
                    yield number, index

    def finish(self, index: MoveIndex, state: MoveState, reason: str = "") -> None:
        """Marks the move as done, or as skipped for this reason."""
        move = self.move(index)
        page, position = index
        self.pages[page][position] = replace(move, state=state, reason=reason)
        self.changed.add(page)
        if state is MoveState.DONE:
            self.operation = replace(self.operation, moves_done=self.operation.moves_done + 1)
        else:
            self.operation = replace(self.operation, moves_skipped=self.operation.moves_skipped + 1)

    def keep(self, now_us: int, problems: Sequence[str]) -> None:
        """Updates the rate and the problems in the record if anything has changed, and at least every HEARTBEAT_US."""
        self._rates.append((now_us, self._done()))
        while len(self._rates) > 2 and self._rates[1][0] <= now_us - RATE_WINDOW_US:
            self._rates.popleft()
        shown = _limited(problems)
        if not self.changed and shown == self.operation.problems and now_us < self.operation.updated_us + HEARTBEAT_US:
            return
        (first_us, first), (last_us, last) = self._rates[0], self._rates[-1]
        if last_us > first_us:
            self.operation = self._with_rate(max(0, (last - first) * 1_000_000 // (last_us - first_us)))
        self.operation = replace(self.operation, problems=shown, updated_us=now_us)

    def end(self, now_us: int) -> None:
        state = OperationState.CANCELLED if self.is_cancelled else OperationState.DONE
        self.operation = self._with_rate(self._done() * 1_000_000 // max(1, now_us - self.operation.created_us))
        self.operation = replace(self.operation, state=state, updated_us=now_us, ended_us=now_us, problems=())


def neglected(operation: Operation, now_us: int) -> str:
    """Returns a warning if the operation should be running but no process is working on it, or else an empty string."""
    idle_us = now_us - max(operation.created_us, operation.updated_us)
    if operation.ended_us or operation.state is OperationState.PAUSED or idle_us < NEGLECTED_US:
        return ""
    kind = "broker" if isinstance(operation, ShardOperation) else "bookie"
    return f"no {kind} has worked on the operation for {idle_us // 1_000_000} s: check the logs of the {kind}s"


def paged(moves: Sequence[Move]) -> list[Sequence[Move]]:
    return [moves[start : start + MOVES_PER_PAGE] for start in range(0, len(moves), MOVES_PER_PAGE)]


def reverse[MoveT: (CopyMove, ShardMove)](moves: Iterable[MoveT]) -> list[MoveT]:
    """Returns the moves that undo the completed moves, in reverse order."""
    done = [move for move in moves if move.state is MoveState.DONE]
    return [replace(move, source=move.target, target=move.source, state=MoveState.PENDING) for move in reversed(done)]


def _limited(problems: Sequence[str]) -> tuple[str, ...]:
    if len(problems) <= PROBLEMS_MAX:
        return tuple(problems)
    return (*problems[:PROBLEMS_MAX], f"and {len(problems) - PROBLEMS_MAX} more like these")
