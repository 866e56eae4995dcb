"""Rebalance plans, operations and moves, converted from broker responses. Plans can also be saved as JSON."""

import json
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import Any

from magnetar.client.errors import InvalidArgument
from magnetar.client.message import from_microseconds
from magnetar.v1 import metadata_pb2, rebalance_pb2

THROTTLE_DEFAULT = 50_000_000
"""The total copy rate of a saved plan, and the rate below which clients cannot slow down any operator's rebalance."""

MOVES_PER_S = 500
"""About how many segments a cluster moves in a second, however small they are. Each needs two metadata changes."""

_GOALS: dict[str, metadata_pb2.Goal] = {
    "bytes": metadata_pb2.GOAL_BYTES,
    "segments": metadata_pb2.GOAL_SEGMENTS,
    "brokers": metadata_pb2.GOAL_BROKERS,
}


@dataclass(frozen=True, slots=True)
class RebalanceMove:
    """A move from `source` to `target`: a ledger replica between bookies, or a shard between brokers.

    Attributes:
        ledger: The ledger id, or 0 for a shard move.
        source: The server that gives up the replica or shard, or `(new)` if the move adds a replica.
        state: PENDING, DONE or SKIPPED.
        reason: Why the move was skipped.
        load: The shard's fraction of the cluster's load when the move was planned.
    """

    ledger: int
    source: str
    target: str
    bytes: int
    state: str = "PENDING"
    reason: str = ""
    shard: int = 0
    load: float = 0.0

    def as_json(self) -> dict[str, Any]:
        """Returns the move as it appears in a plan's JSON."""
        if self.shard:
            return {"shard": self.shard, "from": self.source, "to": self.target, "load": self.load}
        return {"ledger": self.ledger, "from": self.source, "to": self.target, "bytes": self.bytes}


@dataclass(frozen=True, slots=True)
class BookieShare:
    """A bookie's usage before and after a plan, and the usage that it would have in the best possible distribution.

    The unit is bytes or replicas, depending on the plan's goal. `used_before` and `used_after` are the used fractions
    of the bookie's disk, or None if they are not known. `disk_total_bytes` is 0 if it is not known.
    """

    bookie: str
    before: int
    after: int
    even: float
    used_before: float | None = None
    used_after: float | None = None
    rack: str = ""
    disk_total_bytes: int = 0


@dataclass(frozen=True, slots=True)
class BrokerBalance:
    """A broker's shards and load before and after a plan. A load is a fraction of the cluster's total (0.0 if idle)."""

    broker: str
    shards_before: int
    shards_after: int
    load_before: float
    load_after: float


@dataclass(frozen=True, slots=True)
class RebalancePlan:
    """The moves that balance a cluster at one metadata revision. There are no moves if there is nothing to do.

    Attributes:
        skew_before: The largest deviation of a bookie or broker from its even share, relative to that share. 0 means
            perfectly even.
        skew_after: The same measure after the plan is executed.
        bookies: The effect on each bookie, if the goal balances bookies.
        brokers: The effect on each broker, if the goal balances brokers.
        notes: What the plan does not move, and why.
        throttle: The rate limit of a saved plan in bytes per second, which `apply` uses by default.
        drain: The bookies that the plan drains.
    """

    revision: int
    goal: str
    moves: tuple[RebalanceMove, ...]
    bytes: int
    skew_before: float
    skew_after: float
    bookies: tuple[BookieShare, ...] = ()
    brokers: tuple[BrokerBalance, ...] = ()
    notes: tuple[str, ...] = ()
    throttle: int | None = None
    drain: tuple[str, ...] = ()

    @property
    def of_brokers(self) -> bool:
        return self.goal == "brokers"

    def seconds_at(self, throttle: int) -> float:
        """Returns about how many seconds the plan takes with this limit in bytes per second.

        Small segments take longer than their bytes suggest, because a cluster moves only about 500 in a second.
        """
        return 0.0 if self.of_brokers else max(self.bytes / throttle, len(self.moves) / MOVES_PER_S)

    def as_json(self, throttle: int = THROTTLE_DEFAULT) -> dict[str, Any]:
        """Returns the plan in the documented JSON format, which can be saved and read back with `from_json`."""
        if self.of_brokers:
            shares = {"brokers": [asdict(one) for one in self.brokers]}
        else:
            shares = {"bookies": [asdict(one) for one in self.bookies]}
        return {
            "revision": self.revision,
            "goal": self.goal,
            "moves": [move.as_json() for move in self.moves],
            "bytes": self.bytes,
            "skew_before": self.skew_before,
            "skew_after": self.skew_after,
            "seconds_at_throttle": self.seconds_at(throttle),
            **shares,
            "notes": list(self.notes),
            "throttle": None if self.of_brokers else throttle,
            **({"drain": list(self.drain)} if self.drain else {}),
        }

    @classmethod
    def from_json(cls, text: str) -> RebalancePlan:
        """Parses a saved plan. Raises InvalidArgument if the text is not a valid plan."""
        try:
            saved = json.loads(text)
            goal, revision = str(saved["goal"]), _saved_number(saved, "revision")
            moves = tuple(_saved_move(move, of_brokers=goal == "brokers") for move in saved["moves"])
            skews = float(saved["skew_before"]), float(saved["skew_after"])
            throttle = None if saved.get("throttle") is None else _saved_number(saved, "throttle")
            drain = _saved_names(saved.get("drain", []))
        except (ValueError, TypeError, KeyError, OverflowError, RecursionError) as error:
            remedy = "create one with `magnetar rebalance plan --output json`"
            raise InvalidArgument(f"this is not a saved plan: {remedy} ({_what_is_wrong(error)})") from None
        return cls(revision, goal, moves, sum(move.bytes for move in moves), *skews, throttle=throttle, drain=drain)


def _what_is_wrong(error: Exception) -> str:
    """Describes an error that occurred while parsing a saved plan."""
    if isinstance(error, KeyError):
        return f"it has no {error}"
    return "its JSON has another structure" if isinstance(error, TypeError) else str(error)


@dataclass(frozen=True, slots=True)
class BookieTraffic:
    """Bytes that an operation moves to and from a bookie, and how many of them are done."""

    bookie: str
    bytes_in: int
    bytes_in_done: int
    bytes_out: int
    bytes_out_done: int


@dataclass(frozen=True, slots=True)
class BrokerTraffic:
    """Shards that an operation moves to and from a broker, and how many of them are done."""

    broker: str
    shards_in: int
    shards_in_done: int
    shards_out: int
    shards_out_done: int


@dataclass(frozen=True, slots=True)
class RebalanceOperation:
    """The execution of a plan by the cluster. An operation survives client and server crashes.

    Attributes:
        state: RUNNING, PAUSED, CANCELLING (unfinished copies are being deleted), CANCELLED or DONE.
        throttle: The limit on the total copy rate, in bytes per second. 0 if the operation moves shards.
        rate: Bytes or shards per second over the last few seconds. For a finished operation, the overall average.
        eta_s: The seconds remaining at this rate. None if unknown.
        problems: Why the operation is making no progress. Empty while it is making progress.
        skipped: The first moves that were not possible, with their reasons.
        notes: The moves of the plan that were left out when the operation started.
        trigger: Why automatic balancing started the operation. Empty if an operator started it.
        moves_deleted: How many moves were skipped because their segments were deleted. `list` leaves this at 0.
        adaptive: Whether `throttle` is no limit, so that bookies copy as fast as their clients permit.
    """

    operation: str
    goal: str
    state: str
    throttle: int
    percent: float
    moves: int
    moves_done: int
    moves_skipped: int
    bytes: int
    bytes_done: int
    bytes_skipped: int
    bytes_remaining: int
    rate: int
    eta_s: float | None
    problems: tuple[str, ...]
    revision: int
    rollback_of: str
    created: datetime
    updated: datetime | None
    ended: datetime | None
    bookies: tuple[BookieTraffic, ...] = ()
    brokers: tuple[BrokerTraffic, ...] = ()
    skipped: tuple[RebalanceMove, ...] = ()
    notes: tuple[str, ...] = ()
    trigger: str = ""
    moves_deleted: int = 0
    adaptive: bool = False

    @property
    def of_brokers(self) -> bool:
        return self.goal == "brokers"


@dataclass(frozen=True, slots=True)
class RebalanceVerification:
    """The result of verifying all ledgers that an operation moved. `trimmed` counts ledgers deleted since then."""

    operation: str
    ledgers: int
    trimmed: int
    entries: int
    copies: int
    bytes: int
    problems: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AutoBalancing:
    """The settings and the state of automatic balancing of bookies.

    Attributes:
        state: OFF, WAITING, IDLE, MOVING, HELD (it would undo an operator's decision) or BLOCKED.
        reason: Why it is in this state.
        skew: The skew of the bookies at the last check, or None if it is not known.
        throttle: The copy rate for each bookie that receives data, in bytes per second.
        delay: The seconds for which the servers must be unchanged before segments move.
        adaptive: Whether `throttle` is no limit, so that bookies copy as fast as their clients permit.
    """

    enabled: bool
    state: str
    reason: str
    skew: float | None
    throttle: int
    delay: float
    adaptive: bool = False


# --- protobuf conversions ---


def goal_message(goal: str) -> metadata_pb2.Goal:
    if goal not in _GOALS:
        raise InvalidArgument(f"the goal of a rebalancing must be one of {', '.join(_GOALS)} (goal=`{goal}`)")
    return _GOALS[goal]


def _goal_name(goal: metadata_pb2.Goal) -> str:
    return metadata_pb2.Goal.Name(goal).removeprefix("GOAL_").lower()


def plan_of(plan: rebalance_pb2.PlanRebalanceResponse) -> RebalancePlan:
    moves = tuple(move_of(move) for move in plan.moves)
    return RebalancePlan(
        plan.revision,
        _goal_name(plan.goal),
        moves,
        sum(move.bytes for move in moves),
        plan.skew_before,
        plan.skew_after,
        tuple(map(_share_of, plan.bookies)),
        tuple(
            BrokerBalance(b.broker_id, b.shards_before, b.shards_after, b.load_before, b.load_after)
            for b in plan.brokers
        ),
        tuple(plan.notes),
        drain=tuple(plan.drain),
    )


def _share_of(share: rebalance_pb2.BookieShare) -> BookieShare:
    is_known = share.HasField("used_before")
    return BookieShare(
        share.bookie_id,
        share.before,
        share.after,
        share.even,
        used_before=share.used_before if is_known else None,
        used_after=share.used_after if is_known else None,
        rack=share.rack,
        disk_total_bytes=share.disk_total_bytes,
    )


def balancing_of(response: rebalance_pb2.ConfigureBalancingResponse) -> AutoBalancing:
    settings, status = response.settings, response.status
    state = rebalance_pb2.BalancingState.Name(status.state).removeprefix("BALANCING_STATE_")
    skew = status.skew if status.HasField("skew") else None
    return AutoBalancing(
        settings.enabled, state, status.reason, skew, settings.bytes_per_s, settings.delay_s, settings.adaptive
    )


def move_of(move: rebalance_pb2.RebalanceMove) -> RebalanceMove:
    state = metadata_pb2.MoveState.Name(move.state).removeprefix("MOVE_STATE_")
    return RebalanceMove(
        move.ledger_id, move.source, move.target, move.size_bytes, state, move.reason, move.shard_id, move.load
    )


def described_operation(description: rebalance_pb2.RebalanceDescription) -> RebalanceOperation:
    traffic = tuple(
        BookieTraffic(b.bookie_id, b.bytes_in, b.bytes_in_done, b.bytes_out, b.bytes_out_done)
        for b in description.bookies
    )
    brokers = tuple(
        BrokerTraffic(b.broker_id, b.shards_in, b.shards_in_done, b.shards_out, b.shards_out_done)
        for b in description.brokers
    )
    skipped = tuple(move_of(move) for move in description.skipped)
    return replace(
        operation_of(description.operation),
        bookies=traffic,
        brokers=brokers,
        skipped=skipped,
        moves_deleted=description.moves_deleted,
    )


def operation_of(operation: metadata_pb2.Operation) -> RebalanceOperation:
    planned = operation.size_bytes - operation.bytes_skipped
    remaining = max(0, planned - operation.bytes_done)
    moves_planned = operation.moves - operation.moves_skipped
    if planned:
        percent = 100.0 * operation.bytes_done / planned
    else:
        percent = 100.0 * operation.moves_done / moves_planned if moves_planned else 100.0
    running = operation.state == metadata_pb2.OPERATION_STATE_RUNNING
    speed = operation.rate or (0 if operation.problems else operation.bytes_per_s)
    of_brokers = operation.goal == metadata_pb2.GOAL_BROKERS
    to_do = max(0, moves_planned - operation.moves_done) if of_brokers else remaining
    return RebalanceOperation(
        operation=operation.operation_id,
        goal=_goal_name(operation.goal),
        state=_state_name(operation),
        throttle=operation.bytes_per_s,
        percent=percent,
        moves=operation.moves,
        moves_done=operation.moves_done,
        moves_skipped=operation.moves_skipped,
        bytes=operation.size_bytes,
        bytes_done=operation.bytes_done,
        bytes_skipped=operation.bytes_skipped,
        bytes_remaining=remaining,
        rate=operation.rate,
        eta_s=to_do / speed if running and speed else None,
        problems=tuple(operation.problems),
        revision=operation.revision,
        rollback_of=operation.rollback_of,
        created=from_microseconds(operation.created_us),
        updated=_time(operation.updated_us),
        ended=_time(operation.ended_us),
        trigger=operation.trigger,
        adaptive=operation.adaptive,
    )


def _state_name(operation: metadata_pb2.Operation) -> str:
    if operation.state == metadata_pb2.OPERATION_STATE_CANCELLED and not operation.ended_us:
        return "CANCELLING"
    return metadata_pb2.OperationState.Name(operation.state).removeprefix("OPERATION_STATE_")


def _time(time_us: int) -> datetime | None:
    return from_microseconds(time_us) if time_us else None


# --- saved plans ---


def _saved_move(move: Any, *, of_brokers: bool) -> RebalanceMove:
    source, target = _saved_name(move, "from"), _saved_name(move, "to")
    if of_brokers:
        return RebalanceMove(0, source, target, 0, shard=_saved_number(move, "shard"), load=float(move["load"]))
    return RebalanceMove(_saved_number(move, "ledger"), source, target, _saved_number(move, "bytes"))


def _saved_name(saved: Any, name: str | int) -> str:
    """Returns a name from a saved plan. Raises ValueError if it cannot be encoded because of a lone surrogate."""
    return str(saved[name]).encode().decode()


def _saved_names(saved: Any) -> tuple[str, ...]:
    if not isinstance(saved, list):
        raise TypeError("not a list")
    return tuple(_saved_name(saved, index) for index in range(len(saved)))


def _saved_number(saved: Any, name: str) -> int:
    number = saved[name]
    if type(number) is not int:
        raise ValueError(f"a value is not a whole number ({name}=`{number}`)")
    if not 0 <= number < 1 << 64:
        raise ValueError(f"a value is out of range ({name}=`{number}`)")
    return number
