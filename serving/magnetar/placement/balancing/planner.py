"""Plans which shards to move so that all brokers have an even share of the load and of the shards.

The automatic balancer (`balance.py`) makes a few moves at a time, and only in a busy cluster. A plan, by contrast,
contains all moves at once, including moves of *quiet* shards, which have almost no traffic. A plan measures load as the
balancer does: a shard's fraction of the CPU time that all shards cost. Planning has two steps:

1. Shards with traffic move until the loads are even, or until no shard would bring two brokers closer together.
2. Quiet shards move until the shard counts are even. This changes no load. In a quiet cluster it is the only step.

Rules for every plan:

1. Nothing moves while all brokers are within TRIGGER of the average, because measured loads fluctuate. Once a broker is
   outside that range, moves continue until all are within TARGET or no remaining shard fits.
2. A move takes a shard from a broker above the average to the least loaded broker. It picks a shard that brings these
   two brokers closer together (`Levels.move`).
3. A shard moves at most once in a plan, so no move depends on another.
4. Stopping and drained brokers are not counted. They hand off their shards anyway, and receive none.
5. Shards without a live owner do not move. They are claimed at the next request.

The skew is the largest |share - average| / average of any counted broker. It is computed for both loads and shard
counts, and the larger result is used.

Pure: a plan is a function of one snapshot.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from magnetar.metadata.model.records import Owner, ShardMove
from magnetar.node.wording import by_reason, number_of
from magnetar.placement.balancing.balance import WORTH_BYTES_PER_S, WORTH_CORES, BrokerLoad, Levels, weights_of
from magnetar.placement.balancing.loads import ShardLoad
from magnetar.repair.rebalance.planner import MOVES_MAX

TRIGGER = 0.05
TARGET = 0.01


@dataclass(frozen=True, slots=True)
class BrokerSnapshot:
    """The brokers and their shards as of `revision`, and the loads measured at that time.

    Attributes:
        sessions: The session of each live broker.
        leaving: The brokers that are stopping.
        draining: The brokers that an operator has drained.
        owners: The recorded owner of every shard that has one, whether or not that owner is alive.
        changed: The revision at which each shard got its current owner.
        loads: The loads of the shards that are not quiet.
        busy: The shards that must not move, each with a readable reason.
    """

    revision: int
    sessions: Mapping[str, int]
    owners: Mapping[int, Owner]
    changed: Mapping[int, int]
    leaving: Collection[str] = ()
    draining: Collection[str] = ()
    loads: Mapping[int, ShardLoad] = field(default_factory=dict)
    busy: Mapping[int, str] = field(default_factory=dict)

    def counted(self) -> list[str]:
        return sorted(name for name in self.sessions if name not in self.leaving and name not in self.draining)

    def placed(self) -> dict[str, set[int]]:
        """Returns the shards of each live broker that is neither stopping nor drained."""
        placed: dict[str, set[int]] = {name: set() for name in self.counted()}
        for shard_id, owner in self.owners.items():
            if owner.broker_id in placed and self.is_alive(owner):
                placed[owner.broker_id].add(shard_id)
        return placed

    def is_alive(self, owner: Owner) -> bool:
        return self.sessions.get(owner.broker_id) == owner.session


@dataclass(frozen=True, slots=True)
class PlannedBroker:
    """A broker before and after the plan.

    Loads are fractions of the cluster's load, and are all 0.0 if the cluster is quiet.
    """

    broker_id: str
    shards_before: int
    shards_after: int
    load_before: float
    load_after: float


@dataclass(frozen=True, slots=True)
class ShardPlan:
    """The moves and their effect. `weights` has the load of each shard that is not quiet."""

    revision: int
    moves: tuple[ShardMove, ...]
    brokers: tuple[PlannedBroker, ...]
    weights: Mapping[int, float]
    skew_before: float
    skew_after: float
    notes: tuple[str, ...] = ()


def plan(snapshot: BrokerSnapshot, shards: Collection[int] | None = None, targets: Collection[str] = ()) -> ShardPlan:
    """Returns the moves that even out the brokers. The plan has no moves if they are already even.

    Args:
        shards: If given, only these shards may move, although all shards are counted.
        targets: If given, shards move only to these brokers, until they have an even share. The remaining brokers are
            not evened out among themselves. By default all brokers are evened out.
    """
    placed = snapshot.placed()
    counted = {shard_id for owned in placed.values() for shard_id in owned}
    fixed = {shard_id for shard_id in counted if shard_id in snapshot.busy or _is_left_out(shard_id, shards)}
    weights = weights_of([_measured(snapshot, name, owned) for name, owned in placed.items()])
    loads = Levels(weights, placed, fixed)
    numbers = Levels(dict.fromkeys(counted, 1.0), placed, counted)
    before = dict(loads.loads), dict(numbers.loads), _skew(loads, numbers)
    moves = list(_even_out(loads, MOVES_MAX, targets))
    after = _placed_after(placed, moves)
    numbers = Levels(dict.fromkeys(counted, 1.0), after, fixed | weights.keys())
    moves += _even_out(numbers, MOVES_MAX - len(moves), targets)
    return ShardPlan(
        snapshot.revision,
        tuple(moves),
        tuple(
            PlannedBroker(name, round(before[1][name]), round(numbers.loads[name]), before[0][name], loads.loads[name])
            for name in placed
        ),
        weights,
        before[2],
        _skew(loads, numbers),
        tuple(_notes(snapshot, loads, numbers, counted, len(moves))),
    )


def _is_left_out(shard_id: int, shards: Collection[int] | None) -> bool:
    return shards is not None and shard_id not in shards


def _measured(snapshot: BrokerSnapshot, broker_id: str, shards: Collection[int]) -> BrokerLoad:
    return BrokerLoad(broker_id, tuple(snapshot.loads[s] for s in sorted(shards) if s in snapshot.loads))


def _even_out(levels: Levels, moves_max: int, targets: Collection[str]) -> Iterator[ShardMove]:
    if _skew(levels) <= TRIGGER:
        return
    for _ in range(moves_max):
        move = _next(levels, targets)
        if move is None:
            return
        yield move


def _next(levels: Levels, targets: Collection[str]) -> ShardMove | None:
    target = levels.emptiest(targets)
    lacks = levels.loads[target] < levels.average * (1 - TARGET)
    if targets and not lacks:
        return None
    for source in levels.fullest_first():
        if levels.loads[source] <= levels.average * (1.0 if lacks else 1 + TARGET):
            return None
        shard_id = levels.move(source, target)
        if shard_id is not None:
            return ShardMove(shard_id, source, target)
    return None


def _placed_after(placed: Mapping[str, set[int]], moves: Sequence[ShardMove]) -> dict[str, set[int]]:
    after = {name: set(shards) for name, shards in placed.items()}
    for move in moves:
        after[move.source].discard(move.shard_id)
        after[move.target].add(move.shard_id)
    return after


def _skew(*levels: Levels) -> float:
    return max(
        (abs(load - one.average) / one.average for one in levels if one.average for load in one.loads.values()),
        default=0.0,
    )


def _notes(
    snapshot: BrokerSnapshot, loads: Levels, numbers: Levels, counted: Collection[int], moves: int
) -> Iterator[str]:
    for name in sorted(snapshot.sessions):
        if name in snapshot.leaving or name in snapshot.draining:
            yield f"broker {name} is {_why_not(snapshot, name)} and not counted: it hands off its shards anyway"
    ownerless = sum(not snapshot.is_alive(owner) for owner in snapshot.owners.values())
    if ownerless:
        yield f"not counted, because brokers will claim them: {number_of(ownerless, 'shard')} without a live owner"
    busy = sum(shard_id in snapshot.busy for shard_id in counted)
    if busy:
        yield f"left out, because another rebalance is moving them: {number_of(busy, 'shard')}"
    if len(loads.loads) > 1 and counted and not loads.weights and not moves:
        yield (
            f"less than {WORTH_BYTES_PER_S / 1000:g} kB/s is published in the cluster, and its traffic costs less than "
            f"{100 * WORTH_CORES:g} % of a core, too little to compare loads: the plan evens out only the numbers of "
            "shards"
        )
    if moves >= MOVES_MAX:
        yield f"a plan has at most {MOVES_MAX:,} moves: create another plan when they are done"
    elif _skew(loads, numbers) > TRIGGER:
        yield (
            "this plan cannot make the brokers more even: a plan moves each shard at most once, splits no shard, "
            "moves only the shards that --topic selects, and moves no busy shard just to even out the shard counts"
        )


def _why_not(snapshot: BrokerSnapshot, broker_id: str) -> str:
    """Returns the reason why a broker accepts no shards, or "" if it accepts them."""
    if broker_id not in snapshot.sessions:
        return "gone"
    if broker_id in snapshot.leaving:
        return "stopping"
    return "being drained" if broker_id in snapshot.draining else ""


def objection(snapshot: BrokerSnapshot, move: ShardMove) -> str:
    """Returns the reason why this move is not allowed now, or "" if it is allowed."""
    owner = snapshot.owners.get(move.shard_id)
    if owner is None:
        return "it has no owner: its topic was deleted, or no client has used it yet"
    if move.shard_id in snapshot.busy:
        return snapshot.busy[move.shard_id]
    if owner.broker_id != move.source:
        return f"its owner is {owner.broker_id}, not {move.source}"
    if move.source == move.target:
        return f"{move.target} already owns it"
    for broker_id in (move.target, move.source):
        why_not = _why_not(snapshot, broker_id)
        if why_not:
            return f"{broker_id} is {why_not}"
    return ""


def objections(snapshot: BrokerSnapshot, moves: Sequence[ShardMove], revision: int) -> list[str]:
    """Returns the reasons why a plan created at `revision` cannot be applied: later changes and invalid moves."""
    if revision > snapshot.revision:
        return [
            f"the plan belongs to another cluster: it was created at metadata revision {revision}, but this cluster "
            f"has only reached {snapshot.revision}"
        ]
    found = [
        f"broker {name} registered after the plan was created"
        for name, session in sorted(snapshot.sessions.items())
        if session > revision
    ]
    seen: set[int] = set()
    problems: list[tuple[str, int, str]] = []
    for move in moves:
        problem = objection(snapshot, move)
        if not problem and snapshot.changed[move.shard_id] > revision:
            problem = "its owner changed after the plan was created"
        if move.shard_id in seen:
            problem = "the plan moves it more than once"
        seen.add(move.shard_id)
        if problem:
            problems.append(("shard", move.shard_id, problem))
    return [*found, *by_reason(problems)]
