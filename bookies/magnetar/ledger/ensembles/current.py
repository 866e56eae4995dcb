"""Keeps the *current ensembles* of a broker: the few bookies to which it writes its new segments.

Adds to the same bookie share frames and fsyncs, so a broker writes to as few bookies as its traffic needs:

- Usually all shards use the first bookies in the broker's order of preference (see `rotation.py`). The next one in that
  order is the spare for all ledgers. The rules for racks and hosts come first (see `placement/domains.py`).
- While bookies are saturated (see `conditions.py`), more bookies share the shards (see `width.py`). A broker spreads
  only its own load, because brokers that evened out each other's load would all move at once. If that moves nothing,
  it takes its busiest shard away from the bookies that it shares with them, with a chance of WAY_CHANCE.
- Slow and cordoned bookies are avoided, and open ledgers leave them.
- Some of the active segments on a disk that runs ahead of the others end, and continue elsewhere (see `leads.py`).
- A shard's cursor ledger follows its messages.

To *move* a ledger is to end it, so that its shard continues in a new one. Moves are limited, and only a cordon moves an
idle ledger. Nothing is stored. As long as a bookie reports no load, every ledger draws its own bookies at random.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import chain, zip_longest
from typing import NamedTuple

from magnetar.ledger.ensembles.conditions import Conditions
from magnetar.ledger.ensembles.leads import Leads, Outlook, Rank
from magnetar.ledger.ensembles.rotation import Fills, Rotation
from magnetar.ledger.ensembles.width import Width
from magnetar.ledger.errors import NotEnoughBookies
from magnetar.ledger.placement.domains import Crowding
from magnetar.ledger.placement.ensemble import Preference, Randomness, choose_ensemble, usable_bookies
from magnetar.ledger.placement.replication import Replication
from magnetar.ledger.placement.striping import repeats
from magnetar.metadata.model.records import VACANT, BookieRegistration

MOVES_MAX = 128
"""The most ledgers that one review moves. Each move costs two or three writes to the metadata store."""
DECISIONS_MAX = 2 * MOVES_MAX
"""The most segments on disks that are ahead for which one review seeks other bookies."""
GAIN_SHARE_MIN = 0.05
"""A shard moves only to bookies that together have this much of an average bookie's load less than its own."""
OWN_SHARE_MIN = 0.1
"""A broker with a smaller part of a saturated bookie's writes is accordingly less likely to react in one review."""
LONG_COMMIT_S = 0.1
"""If the commits of a saturated bookie take this long, the width triples. Otherwise it doubles."""
SHARED_MIN = 1 / 3
"""A broker makes way only if others cause this part of a saturated bookie's writes."""
WAY_CHANCE = 0.4
QUIET_SHARE = 0.8
"""Together with the shard, each of its new bookies must take less than this part of the saturated one's writes."""
_NEW_LEDGER = 1 << 63


class MoveReason(StrEnum):
    SATURATED = "saturated"
    SLOW = "slow"
    CORDONED = "cordoned"
    FOLLOWING = "following"
    FILLING = "filling"


class OpenLedger(NamedTuple):
    """A ledger that the broker is writing. `is_ending` says that it has already been asked to end."""

    shard_id: int
    is_cursor: bool
    members: tuple[str, ...]
    replication: Replication
    bytes_per_s: float
    is_ending: bool = False


class Move(NamedTuple):
    ledger: OpenLedger
    reason: MoveReason


@dataclass(frozen=True, slots=True)
class _Assignment:
    members: tuple[str, ...]
    member_bytes_per_s: float


class CurrentEnsembles:
    """The placement of one broker's ledgers.

    Attributes:
        conditions: Must be told the result of each probe.
        own: The bytes per second that the broker wrote to each bookie, as of the last review.
    """

    def __init__(self, rng: Randomness, segment_bytes: int) -> None:
        self.conditions = Conditions()
        self.own: dict[str, float] = {}
        self._rng = rng
        self._rotation = Rotation(rng, segment_bytes)
        self._width = Width()
        self._leads = Leads(rng)
        self._outlook = Outlook((), {}, {})
        self._successors: dict[int, tuple[str, ...]] = {}
        """The bookies for the next segment of each shard that is leaving a disk that is ahead."""
        self._registered: dict[str, BookieRegistration] = {}
        self._added_bytes: dict[str, float] = {}
        """About how much each bookie has stored since it last reported its disk."""
        self._recent_bytes = defaultdict[str, float](float)
        """What the broker has written to each bookie since the last review."""
        self._reviewed_at: float | None = None
        self._fills: Fills | None = None
        """None if it has to be computed again."""
        self._rates: dict[str, float] = {}
        self._positions: dict[str, int] = {}
        self._wide: frozenset[str] = frozenset()
        self._usable: set[str] = set()
        self._chosen: set[str] = set()
        """The bookies that messages were placed on since the order last changed."""
        self._assigned: dict[int, _Assignment] = {}
        self._load: defaultdict[str, float] = defaultdict(float)
        """What `own` will be once the shards are on the bookies that they were assigned to."""
        self._usual_bytes_per_s = 1.0
        self._has_more_moves = False

    # --- choosing bookies ---

    def follow(self, registered: Sequence[BookieRegistration]) -> None:
        """Takes note of the registered bookies."""
        before, self._registered = self._registered, {bookie.bookie_id: bookie for bookie in registered}
        if before == self._registered:
            return
        self._added_bytes = {
            name: added
            for name, added in self._added_bytes.items()
            if name in before
            and name in self._registered
            and before[name].disk_stored_bytes == self._registered[name].disk_stored_bytes
            and before[name].disk_free_bytes == self._registered[name].disk_free_bytes
        }
        if before.keys() != self._registered.keys():
            self.conditions.keep_only(self._registered)
            self._rotation.follow(registered)
        if self._registered.keys() - before.keys():
            self._width.bookie_joined()
        self._arrange()

    def preference(self, shard_id: int = 0, *, is_cursor: bool = False) -> Preference:
        """Returns how to choose among the bookies for a ledger of this shard, or for a spare."""
        avoided = self.conditions.avoided
        if not self.conditions.are_known:
            return Preference(avoided)
        wide, load, positions = self._wide, self._load, self._positions
        kept = self._assigned[shard_id].members if shard_id in self._assigned else ()

        successor, pressed = self._successors.get(shard_id, ()), self._outlook.pressed

        def rank(name: str) -> tuple[float, ...]:
            position = positions.get(name, len(positions))
            if name in successor or (is_cursor and name in kept):
                return False, -1, 0, position
            if name in wide:
                return (name in pressed, 0, 0, position) if name in kept else (name in pressed, 1, load[name], position)
            return name in pressed, 2, 0, position

        return Preference(avoided, rank)

    def placed(self, shard_id: int, members: tuple[str, ...], expected_bytes: float) -> None:
        """Takes note of the bookies of a shard's next segment, and of how much each will probably get."""
        if self._successors.pop(shard_id, None) is None:
            self._chosen.update(members)
        if self._reviewed_at is not None:
            former = self._unassign(shard_id)
            self._assign(shard_id, members, former.member_bytes_per_s if former else self._usual_bytes_per_s)
            self._rotation.placed(shard_id, members, expected_bytes)
            self._rotate(self._reviewed_at)

    def wrote(self, members: Iterable[str], size_bytes: float) -> None:
        """Takes note of the bytes that a ledger has added to each of its bookies, which report them only later."""
        for name in members:
            self._added_bytes[name] = self._added_bytes.get(name, 0.0) + size_bytes
            self._recent_bytes[name] += size_bytes
        self._fills = None

    def _current_fills(self) -> Fills:
        if self._fills is None:
            usable = {name: bookie for name, bookie in self._registered.items() if name in self._usable}
            self._fills = Fills(usable, self._added_bytes, self._rates)
        return self._fills

    def _rotate(self, now: float) -> None:
        # A burst that has just begun is not yet part of `own`. Reviews are about a second apart.
        own = self.own | {name: size for name, size in self._recent_bytes.items() if size > self.own.get(name, 0.0)}
        current = self._wide or self._chosen
        if self.conditions.are_known and self._rotation.review(current, own, self._current_fills(), now):
            self._chosen = set()
            self._arrange()

    def _assign(self, shard_id: int, members: tuple[str, ...], member_bytes_per_s: float) -> None:
        self._assigned[shard_id] = _Assignment(members, member_bytes_per_s)
        for name in members:
            self._load[name] += member_bytes_per_s

    def _unassign(self, shard_id: int) -> _Assignment | None:
        if (former := self._assigned.pop(shard_id, None)) is not None:
            for name in former.members:
                self._load[name] -= former.member_bytes_per_s
        return former

    def _arrange(self) -> None:
        """Derives the bookies that share the shards from the order. They are taken from each rack in turn."""
        self._positions = {name: position for position, name in enumerate(self._rotation.order)}
        self._usable = usable_bookies(self._registered.values(), self.conditions.avoided)
        racks: dict[str, list[str]] = {}
        for name in self._rotation.order:
            if name in self._usable:
                racks.setdefault(self._registered[name].rack, []).append(name)
        in_turn = [name for name in chain.from_iterable(zip_longest(*racks.values())) if name is not None]
        self._wide = frozenset(in_turn[: self._width.bookies])

    def _draw(self, ledger: OpenLedger, preference: Preference) -> tuple[str, ...]:
        """Returns the bookies that a new ledger would keep, or the present ones if it would lack a replica or spread.

        Its writer would replace a silent member, possibly with the very bookie that the move was meant to leave.
        """
        wanted, silent = ledger.replication, self.conditions.silent
        registered = [bookie for name, bookie in self._registered.items() if name not in silent]
        try:
            members = choose_ensemble(
                wanted.quorum,
                registered,
                _NEW_LEDGER,
                self._rng,
                rack_members_max=wanted.rack_members_max,
                preference=preference,
            )
        except NotEnoughBookies:
            return ledger.members
        is_useless = VACANT in members or self._crowding(members, wanted) > self._crowding(ledger.members, wanted)
        return ledger.members if is_useless else members

    def _crowding(self, members: tuple[str, ...], wanted: Replication) -> Crowding:
        bookies = ((name, self._registered.get(name)) for name in members)
        places = tuple((one.rack, one.host) if one else (name, name) for name, one in bookies)
        return repeats(places, wanted.replicas.write_quorum, wanted.replicas.ack_quorum)

    # --- reviews ---

    def review(self, ledgers: Collection[OpenLedger], now: float) -> list[Move]:
        """Returns the ledgers to move. Call this about once per second, with at least the recently written ledgers."""
        self._rates = {name: float(load.bytes_per_s) for name, load in self.conditions.loads().items()}
        elapsed_s, self._reviewed_at = 0.0 if self._reviewed_at is None else now - self._reviewed_at, now
        self.conditions.update(now)
        self._arrange()
        self._measure(ledgers)
        self._rotation.written({shard: one.member_bytes_per_s * elapsed_s for shard, one in self._assigned.items()})
        self._follow_disks(elapsed_s)
        fills = self._current_fills()
        ending = {one.shard_id for one in ledgers if one.is_ending and not one.is_cursor}
        self._successors = {shard: members for shard, members in self._successors.items() if shard in ending}
        movable = sorted((one for one in ledgers if not one.is_ending), key=lambda one: -one.bytes_per_s)
        moves = self._leave_avoided(movable)
        if moves or not self.conditions.are_known:
            return moves
        segments = [one for one in movable if not one.is_cursor and one.bytes_per_s]
        if segments and (moves := self._follow_traffic(segments, fills, now)):
            self._width.shards_moved(now)
            return moves
        self._rotate(now)
        if moves := self._leave_filling(segments, fills, now):
            self._leads.shards_moved(now)
            return moves
        return self._gather_cursors([one for one in movable if one.is_cursor and one.bytes_per_s])

    def _follow_disks(self, elapsed_s: float) -> None:
        """Adds what other brokers have probably written. A bookie that has just reported its disk has counted that."""
        others_part = max(0.0, 1 - sum(self.own.values()) / max(1.0, sum(self._rates.values())))
        added, self._fills = self._added_bytes, None
        self._recent_bytes.clear()
        for name, rate in self._rates.items():
            added[name] = added[name] + others_part * rate * elapsed_s if name in added else 0.0
        self._outlook = Outlook(self._registered.values(), added, self._rates)
        self._leads.follow(self._outlook, elapsed_s)

    def _measure(self, ledgers: Iterable[OpenLedger]) -> None:
        before, self._assigned, self._load = self._assigned, {}, defaultdict(float)
        own: defaultdict[str, float] = defaultdict(float)
        for ledger in ledgers:
            if ledger.is_cursor or not ledger.bytes_per_s:
                continue
            rate = _member_rate(ledger)
            for name in ledger.members:
                own[name] += rate
            is_moving = ledger.is_ending and ledger.shard_id in before
            self._assign(ledger.shard_id, before[ledger.shard_id].members if is_moving else ledger.members, rate)
        self.own = {name: rate for name, rate in own.items() if name != VACANT}
        rates = [one.member_bytes_per_s for one in self._assigned.values()]
        self._usual_bytes_per_s = sum(rates) / len(rates) if rates else 1.0

    def _leave_avoided(self, ledgers: Iterable[OpenLedger]) -> list[Move]:
        """Moves the ledgers whose successors would have fewer cordoned members, or else fewer slow ones.

        No ledger moves to more slow members. If the disk of one hangs, the writer would replace it with the cordoned
        bookie again, and the shard would begin a new segment after every timeout.
        """
        cordoned, slow = {name for name, one in self._registered.items() if one.cordoned}, self.conditions.slow
        reasons: dict[tuple[frozenset[str], Replication], MoveReason | None] = {}
        moves: list[Move] = []
        for ledger in ledgers if cordoned or slow else ():
            members = frozenset(ledger.members)
            if not (members & cordoned or (members & slow and ledger.bytes_per_s)):
                continue
            if (key := (members, ledger.replication)) not in reasons:
                target = set(self._draw(ledger, self.preference()))
                gains = len(members & cordoned) - len(target & cordoned), len(members & slow) - len(target & slow)
                is_better = any(gains) and min(gains) >= 0
                reasons[key] = None if not is_better else MoveReason.CORDONED if gains[0] else MoveReason.SLOW
            if (reason := reasons[key]) is not None and len(moves) < MOVES_MAX:
                moves.append(Move(ledger, reason))
        return moves

    def _leave_filling(self, segments: Sequence[OpenLedger], fills: Fills, now: float) -> list[Move]:
        """Continues the pass over the disks that are ahead, and returns the moves that take writes off them."""
        current = self._leads.due_pass(self._outlook, {one.shard_id: one.members for one in segments}, now)
        if current is None:
            return []
        by_shard, moves, rates = {one.shard_id: one for one in segments}, list[Move](), dict(fills.rates)
        # A shard that saturated its new bookie would move straight back.
        rate_max = QUIET_SHARE * self._width.limit_bytes_per_s

        def has_capacity(ledger: OpenLedger, name: str) -> bool:
            return (
                name in rates
                and name not in self.conditions.saturated
                and rates[name] + _member_rate(ledger) < rate_max
            )

        def draw(ledger: OpenLedger, rank: Rank) -> tuple[str, ...]:
            return self._draw(ledger, Preference(self.conditions.avoided, rank))

        for _ in range(min(len(current.shards), DECISIONS_MAX)):
            if len(moves) == MOVES_MAX:
                break
            if (ledger := by_shard.get(current.shards.pop())) is None:
                continue
            if members := current.successor(ledger.members, partial(draw, ledger), partial(has_capacity, ledger)):
                self._successors[ledger.shard_id] = members
                moves.append(Move(ledger, MoveReason.FILLING))
                for name in rates.keys() & set(members).difference(ledger.members):
                    rates[name] += _member_rate(ledger)
        return moves

    def _follow_traffic(self, segments: Sequence[OpenLedger], fills: Fills, now: float) -> list[Move]:
        """Adapts the width, and returns the moves that take load off saturated bookies."""
        width, saturated = self._width, self.conditions.saturated & self.own.keys() & fills.rates.keys()
        if self._has_more_moves:
            return self._spread(segments)
        if not width.is_settled(now):
            return []
        size = len(segments[0].members)
        width.conclude(self._wide, saturated, fills.rates, now)
        if not saturated:
            others = [max(0.0, fills.rates[name] - self.own.get(name, 0.0)) for name in sorted(self._wide)]
            width.shrink_if_due(self.own, sum(others) / max(1, len(others)), size, now)
        self._arrange()
        own_share = max((self.own[name] / max(1.0, fills.rates[name]) for name in saturated), default=0.0)
        if not saturated or self._rng.random() * OWN_SHARE_MIN >= own_share:
            return []
        width.note_saturation(min(fills.rates[name] for name in saturated), now)
        if 2 * len(saturated) < len(self._wide) and (moves := self._spread(segments)):
            return moves
        if not width.may_grow(now):
            return self._spread(segments)
        can_grow = len(self._usable) > max(size, len(self._wide))
        moves = self._grow(segments, fills, saturated) if can_grow else self._spread(segments)
        return moves or self._make_way(segments, fills, saturated, now)

    def _make_way(self, segments: Iterable[OpenLedger], fills: Fills, saturated: set[str], now: float) -> list[Move]:
        """May move the busiest shard from bookies that other brokers saturate as well to bookies with less traffic."""
        shared = {name for name in saturated if self.own[name] <= (1 - SHARED_MIN) * fills.rates[name]}
        if (ledger := next((one for one in segments if not shared.isdisjoint(one.members)), None)) is None:
            return []
        rate, busiest = _member_rate(ledger), max(fills.rates[name] for name in shared.intersection(ledger.members))
        free = sorted(self._usable - self.conditions.saturated)
        quiet = {name: self._rng.random() for name in free if fills.rates[name] + rate < QUIET_SHARE * busiest}
        staying = set(ledger.members) - shared
        target = self._draw(
            ledger, Preference(self.conditions.avoided, lambda n: (n not in staying, quiet.get(n, 1.0)))
        )
        if not (staying | quiet.keys()).issuperset(target):
            return []
        self._width.shards_moved(now)  # The others need as long to see whether a broker has made way.
        if self._rng.random() >= WAY_CHANCE:
            return []
        self._unassign(ledger.shard_id)
        self._assign(ledger.shard_id, target, rate)
        self._rotation.put_first(target)
        self._arrange()
        return [Move(ledger, MoveReason.SATURATED)]

    def _grow(self, segments: Sequence[OpenLedger], fills: Fills, saturated: Collection[str]) -> list[Move]:
        """Adds the bookies with the least traffic, and the emptiest of those, unless no shard would move to them."""
        loads, order = self.conditions.loads(), self._rotation.order
        factor = 3 if any(loads[name].commit_s >= LONG_COMMIT_S for name in saturated) else 2
        count = min(len(self._usable), factor * max(len(segments[0].members), len(self._wide)))
        busiest = max(1.0, *fills.rates.values())

        def rank(name: str) -> tuple[float, ...]:
            if name in self._wide or name in saturated:
                return (0,)
            return 1, round(4 * fills.rates[name] / busiest), self._rng.random() * fills.shares[name]

        self._rotation.put_first(sorted((name for name in order if name in self._usable), key=rank))
        self._width.grow(count, self.own, fills.rates)
        self._arrange()
        if not (moves := self._spread(segments)):
            self._rotation.order = order
            self._width.give_up()
            self._arrange()
        return moves

    def _spread(self, segments: Iterable[OpenLedger]) -> list[Move]:
        """Moves shards, the busiest first, from saturated bookies to those of the broker's that have less load."""
        moves: list[Move] = []
        saturated, load = self.conditions.saturated, self._load
        stuck: set[tuple[frozenset[str], Replication]] = set()
        least_gain = GAIN_SHARE_MIN * sum(self.own.values()) / max(1, len(self._wide))
        for ledger in segments if self._wide - saturated else ():
            key, rate = (frozenset(ledger.members), ledger.replication), _member_rate(ledger)
            if key in stuck or saturated.isdisjoint(ledger.members) or len(moves) == MOVES_MAX:
                continue
            self._unassign(ledger.shard_id)
            target = self._draw(ledger, self.preference())
            gain = sum(load[name] for name in ledger.members) - sum(load[name] for name in target)
            if gain > max(least_gain, rate / 2):
                moves.append(Move(ledger, MoveReason.SATURATED))
            elif gain + rate * len(target) <= least_gain or (rate <= least_gain and gain <= 0):
                stuck.add(key)
            self._assign(ledger.shard_id, target if moves and moves[-1].ledger is ledger else ledger.members, rate)
        self._has_more_moves = len(moves) == MOVES_MAX
        return moves

    def _gather_cursors(self, cursors: Iterable[OpenLedger]) -> list[Move]:
        """Moves the cursor ledgers that make the broker write to a bookie that gets none of its messages."""
        targets: dict[tuple[tuple[str, ...], Replication], bool] = {}
        moves: list[Move] = []
        for ledger in cursors if self.own else ():
            if self.own.keys() >= set(ledger.members) or VACANT in ledger.members or len(moves) == MOVES_MAX:
                continue
            assigned = self._assigned.get(ledger.shard_id)
            if (key := (assigned.members if assigned else (), ledger.replication)) not in targets:
                target = self._draw(ledger, self.preference(ledger.shard_id, is_cursor=True))
                targets[key] = self.own.keys() >= set(target)
            if targets[key]:
                moves.append(Move(ledger, MoveReason.FOLLOWING))
        return moves


def _member_rate(ledger: OpenLedger) -> float:
    return ledger.bytes_per_s * ledger.replication.replicas.write_quorum / len(ledger.members)
