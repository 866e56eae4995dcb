"""The steps of a rebalancing: which copies are started, withdrawn or skipped, and that it ends."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.metadata.model.records import (
    BookieRegistration,
    BookieState,
    CopyClaim,
    CopyMove,
    CopyOperation,
    CopyReason,
    CopyTask,
    Fragment,
    Goal,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    MoveState,
    OperationState,
)
from magnetar.metadata.txns.copies import StoredLedger, StoredTask, moved
from magnetar.repair.rebalance.operations import LOOK_MAX, Observed, OperationStep, RunningOperation
from magnetar.repair.rebalance.progress import NEGLECTED_US, PROBLEMS_MAX, neglected, paged, reverse
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from magnetar.repair.window import SMALL_WEIGHT

MIB = 1 << 20
REVISION = 5


def ledger(number: int, bookies: Iterable[str] = "abc") -> LedgerRecord:
    return LedgerRecord(
        number, 1, LedgerPurpose.DATA, LedgerState.CLOSED, 1, b"token", 3, 2, (Fragment(0, tuple(bookies)),),
        last_entry=9, length=MIB,
    )  # fmt: skip


@dataclass
class World:
    """A metadata store, and bookies whose replicators do what the test says."""

    operation: CopyOperation
    pages: list[list[CopyMove]]
    ledgers: dict[int, LedgerRecord]
    tasks: dict[int, CopyTask] = field(default_factory=dict)
    bookies: dict[str, BookieRegistration] = field(default_factory=dict)
    draining: set[str] = field(default_factory=set)
    given_up: set[str] = field(default_factory=set)
    enabled: bool = True
    now_us: int = 1_000_000
    runner: RunningOperation | None = None

    @classmethod
    def of(cls, count: int, *, bytes_per_s: int = 1 * MIB, targets: str = "d") -> World:
        moves = [CopyMove(n, "a", targets[n % len(targets)], MIB) for n in range(1, count + 1)]
        operation = CopyOperation(
            operation_id="rebalance-1",
            goal=Goal.BYTES,
            state=OperationState.RUNNING,
            bytes_per_s=bytes_per_s,
            revision=REVISION,
            moves=count,
            size_bytes=count * MIB,
            pages=1,
            mark=b"mark",
        )
        bookies = {name: BookieRegistration(name, f"{name}:1") for name in "abc" + targets}
        pages = [list(page) for page in paged(moves)]
        return cls(operation, pages, {n: ledger(n) for n in range(1, count + 1)}, bookies=bookies)

    def observed(self) -> Observed:
        tasks = [StoredTask(task, 1) for task in self.tasks.values()]
        snapshot = LedgerSnapshot(9, self.bookies, {}, (), {}, self.draining)
        seen = Observed(self.now_us, snapshot, self.given_up, self.enabled, tasks, {})
        assert self.runner is not None
        found = {n: self.ledgers.get(n) for n in self.runner.to_read(seen)}
        return replace(seen, ledgers={n: None if one is None else StoredLedger(one, 1) for n, one in found.items()})

    def step(self) -> OperationStep:
        """One complete pass."""
        self.now_us += 500_000
        if self.runner is None:
            self.runner = RunningOperation(self.operation, self.pages)
        step = self.runner.step(self.observed())
        self.operation, self.pages = self.runner.operation, [list(page) for page in self.runner.pages]
        self.runner.changed.clear()
        for stored, task in step.create:
            assert task.ledger_id not in self.tasks
            assert stored.record == self.ledgers[task.ledger_id]
            self.tasks[task.ledger_id] = task
        for stored, taken in step.withdraw:
            self.ledgers[taken.task.ledger_id] = replace(stored.record, copy=None)
            del self.tasks[taken.task.ledger_id]
        for orphan in step.orphans:
            del self.tasks[orphan.task.ledger_id]
        return step

    def crash(self) -> None:
        self.runner = None

    def become(self, state: OperationState) -> None:
        self.operation = replace(self.operation, state=state)
        self.crash()

    def claim(self, number: int) -> None:
        task = self.tasks[number]
        self.ledgers[number] = replace(self.ledgers[number], copy=CopyClaim(task.target, task.replica_slot, b"m"))

    def copy(self, *numbers: int) -> None:
        for number in numbers:
            task = self.tasks.pop(number)
            self.ledgers[number] = moved(self.ledgers[number], task.replica_slot, task.target)

    def moves(self) -> list[CopyMove]:
        return [move for page in self.pages for move in page]

    def states(self) -> str:
        return "".join(move.state.name[0] for move in self.moves())

    def reason(self, number: int) -> str:
        return next(move.reason for move in self.moves() if move.ledger_id == number)


def test_a_target_gets_only_what_it_can_copy_until_the_next_step() -> None:
    world = World.of(100)
    assert [task.ledger_id for _, task in world.step().create] == [1, 2, 3, 4]
    assert world.step().create == []
    world.copy(1, 2)
    world.step()
    world.step()
    assert set(world.tasks) == {3, 4, 5, 6}
    assert all(t.reason is CopyReason.REBALANCE and t.operation == "rebalance-1" for t in world.tasks.values())
    slow = World.of(100, bytes_per_s=10)
    assert len(slow.step().create) == 2
    fast = World.of(1100, bytes_per_s=1 << 40)
    assert len(fast.step().create) == LOOK_MAX / SMALL_WEIGHT


def test_the_rate_is_shared_by_the_targets_that_have_something_to_do() -> None:
    world = World.of(100, bytes_per_s=2 * MIB, targets="de")
    assert [task.target for _, task in world.step().create] == list("eeee" + "dddd")


def test_it_ends_when_every_move_is_done_and_counts_what_was_moved() -> None:
    world = World.of(5)
    for _ in range(10):
        world.step()
        world.copy(*list(world.tasks))
    assert (world.operation.state, world.states()) == (OperationState.DONE, "DDDDD")
    assert (world.operation.moves_done, world.operation.bytes_done) == (5, 5 * MIB)
    assert world.operation.ended_us


def test_the_next_process_continues_an_operation_from_its_record() -> None:
    world = World.of(8)
    world.step()
    world.copy(1, 3)
    world.crash()
    world.step()
    world.step()
    assert world.states() == "DPDPPPPP"
    assert set(world.tasks) == {2, 4, 5, 6}


def test_a_paused_operation_starts_no_copy_and_finishes_claimed_ones() -> None:
    world = World.of(8)
    world.step()
    world.claim(1)
    world.become(OperationState.PAUSED)
    world.step()
    assert set(world.tasks) == {1}
    world.copy(1)
    assert not world.step().create
    assert world.states() == "DPPPPPPP"
    world.become(OperationState.RUNNING)
    assert [task.ledger_id for _, task in world.step().create] == [2, 3, 4, 5]


def test_a_cancelled_operation_withdraws_its_tasks_with_their_claims() -> None:
    world = World.of(8)
    world.step()
    world.claim(1)
    world.copy(2)
    world.become(OperationState.CANCELLED)
    world.step()
    assert world.tasks == {}
    assert world.ledgers[1].copy is None
    assert not world.operation.ended_us
    world.step()
    assert world.operation.state is OperationState.CANCELLED
    assert world.operation.ended_us
    assert world.states() == "PDPPPPPP"


def test_a_rollback_undoes_the_moves_in_reverse() -> None:
    moves = [
        CopyMove(1, "a", "d", 5, MoveState.DONE),
        CopyMove(2, "a", "d", 5),
        CopyMove(3, "b", "e", 6, MoveState.DONE),
    ]
    assert reverse(moves) == [CopyMove(3, "e", "b", 6), CopyMove(1, "d", "a", 5)]


def test_a_ledger_that_was_trimmed_is_skipped_and_its_task_goes() -> None:
    world = World.of(6)
    world.step()
    del world.ledgers[2], world.tasks[2], world.ledgers[5]
    world.step()
    world.copy(1, 3, 4)
    world.step()
    assert world.reason(2) == world.reason(5) == "the ledger was trimmed or deleted"
    world.bookies.pop("d")
    world.given_up.add("d")
    world.step()
    del world.ledgers[6]
    world.step()
    world.step()
    assert world.operation.ended_us
    assert world.tasks == {}


def test_a_copy_that_another_task_moved_is_skipped() -> None:
    world = World.of(2)
    world.ledgers[1] = ledger(1, "xbc")
    world.ledgers[2] = ledger(2, "abd")
    world.step()
    assert world.reason(1) == "a has no copy of it: another task moved or repaired it"
    assert world.reason(2) == "d already has a copy of it"
    assert world.operation.state is OperationState.DONE
    assert world.operation.moves_skipped == 2


def test_a_ledger_that_is_copied_for_another_reason_waits_and_delays_no_other() -> None:
    world = World.of(3)
    world.tasks[1] = CopyTask(1, "b", "d", CopyReason.LOST)
    world.ledgers[2] = replace(world.ledgers[2], copy=CopyClaim("e", "c", b"other"))
    assert [task.ledger_id for _, task in world.step().create] == [3]
    assert world.operation.problems == (
        "ledger 1: it is being copied for another reason",
        "ledger 2: it is being copied for another reason",
    )
    del world.tasks[1]
    world.ledgers[2] = replace(world.ledgers[2], copy=None)
    assert [task.ledger_id for _, task in world.step().create] == [1, 2]


def test_a_target_that_is_away_is_waited_for_and_one_that_is_lost_is_not() -> None:
    world = World.of(4, targets="de")
    gone = world.bookies.pop("d")
    assert {task.target for _, task in world.step().create} == {"e"}
    assert world.operation.problems == ("d has no session: its moves wait until it returns",)
    world.bookies["d"] = gone
    assert {task.target for _, task in world.step().create} == {"d"}
    assert not world.operation.problems
    world.claim(2)
    world.bookies.pop("d")
    world.given_up.add("d")
    world.copy(1, 3)
    world.step()
    assert world.ledgers[2].copy is None
    world.step()
    assert world.states() == "DSDS"
    assert world.reason(2) == "d is lost"
    assert world.operation.state is OperationState.DONE


def test_a_full_or_draining_target_gets_nothing() -> None:
    world = World.of(4)
    world.bookies["d"] = replace(world.bookies["d"], state=BookieState.READ_ONLY)
    assert not world.step().create
    assert "read-only" in world.operation.problems[0]
    world.draining.add("d")
    world.step()
    assert world.states() == "SSSS"


def test_while_repair_is_off_no_copy_starts_and_the_operation_has_a_problem() -> None:
    world = World.of(4)
    world.enabled = False
    assert not world.step().create
    assert "`magnetar cluster repair --on`" in world.operation.problems[0]


def test_the_problems_of_its_tasks_are_shown_and_counted_when_they_are_many() -> None:
    world = World.of(40, bytes_per_s=1 << 40)
    world.step()
    world.tasks = {n: replace(task, problem="no source answers") for n, task in world.tasks.items()}
    world.step()
    assert world.operation.problems[0] == "ledger 1: no source answers"
    assert len(world.operation.problems) == PROBLEMS_MAX + 1


def test_the_measured_rate_is_that_of_the_last_seconds() -> None:
    world = World.of(400, bytes_per_s=2 * MIB)
    for _ in range(80):
        world.step()
        if world.tasks:
            world.copy(min(world.tasks))
    assert abs(world.operation.copied_bytes_per_s - 2 * MIB) < 0.1 * MIB


EVENTS = st.sampled_from(["step", "step", "step", "copy", "claim", "crash", "trim", "pause", "resume", "lose", "back"])


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(st.lists(st.tuples(EVENTS, st.integers(1, 12)), max_size=60), st.booleans())
def test_whatever_happens_an_operation_ends_with_an_outcome_for_each_move(
    events: list[tuple[str, int]], cancel: bool
) -> None:
    world = World.of(12, bytes_per_s=3 * MIB, targets="de")
    gone: dict[str, BookieRegistration] = {}
    for event, number in events:
        match event:
            case "step":
                world.step()
            case "copy" if number in world.tasks:
                world.copy(number)
            case "claim" if number in world.tasks and world.tasks[number].target in world.bookies:
                world.claim(number)
            case "trim":
                world.ledgers.pop(number, None)
            case "crash":
                world.crash()
            case "pause" if world.operation.state is OperationState.RUNNING:
                world.become(OperationState.PAUSED)
            case "resume" if world.operation.state is OperationState.PAUSED:
                world.become(OperationState.RUNNING)
            case "lose" if "d" in world.bookies:
                gone["d"] = world.bookies.pop("d")
            case "back" if gone:
                world.bookies.update(gone)
        for n in [n for n in world.tasks if n not in world.ledgers]:
            del world.tasks[n]
        if world.operation.ended_us:
            break
    if not world.operation.ended_us:
        world.become(OperationState.CANCELLED if cancel else OperationState.RUNNING)
    if "d" not in world.bookies:
        world.given_up.add("d")
    for _ in range(40):
        if world.operation.ended_us:
            break
        world.step()
        for n in list(world.tasks):
            if world.tasks[n].target in world.bookies:
                world.copy(n)
    assert world.operation.ended_us
    assert world.tasks == {}
    for move in world.moves():
        record = world.ledgers.get(move.ledger_id)
        assert record is None or record.copy is None
        if record is not None:
            assert (move.target in record.bookies()) == (move.state is MoveState.DONE)
        if world.operation.state is OperationState.DONE:
            assert move.state is not MoveState.PENDING


def test_an_operation_that_no_process_works_on_has_a_problem() -> None:
    operation = World.of(1).operation
    late_us = operation.created_us + NEGLECTED_US
    assert neglected(operation, late_us - 1) == ""
    assert "no bookie has worked on the operation for 30 s" in neglected(operation, late_us)
    assert neglected(replace(operation, updated_us=late_us), late_us) == ""
    for waiting in (replace(operation, state=OperationState.PAUSED), replace(operation, ended_us=1)):
        assert neglected(waiting, late_us) == ""


def test_a_move_into_another_rack_is_done_when_the_source_keeps_only_fragments_that_the_target_has() -> None:
    world = World.of(1)
    world.bookies = {name: BookieRegistration(name, name, rack) for name, rack in zip("abcd", "xxyz", strict=True)}
    world.ledgers[1] = replace(ledger(1), fragments=(Fragment(0, tuple("adc")), Fragment(5, tuple("abc"))))
    world.step()
    world.copy(1)
    world.step()
    assert world.states() == "D"
