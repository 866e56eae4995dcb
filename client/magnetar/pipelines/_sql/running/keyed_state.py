"""The state of a running step. The cost of each operation is independent of the number of keys.

The pipeline's state is divided into *spaces*, which are named collections of keys and values. A running step uses the
spaces that are named `running/<step>/<operator> <purpose>`.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from magnetar.pipelines._model.event_time import SECOND_US
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import RUNNING, PipelineState

EXPIRED_KEYS_MAX = 10_000
"""The number of keys that one operator expires in one commit."""

EXPIRY_PERIODS = 64
"""The number of periods into which the time to live is divided. The keys of one period expire together."""


class Space:
    """Text values by key. Changes reach the pipeline's state only when `keep` is called."""

    def __init__(self, state: PipelineState, name: str) -> None:
        self._state, self._name = state, name
        self.changes: dict[str, str | None] = {}
        """The new value of each changed key, or None if the key is deleted."""

    def get(self, key: str) -> str | None:
        if key in self.changes:
            return self.changes[key]
        row = self._state.rows(self._name).get(key)
        return None if row is None else row.value.decode()

    @property
    def is_empty(self) -> bool:
        return not self._state.rows(self._name)

    def kept_keys(self) -> Iterator[str]:
        return iter(self._state.rows(self._name))

    def keep(self) -> None:
        for key, value in self.changes.items():
            self._state.put(self._name, key, None if value is None else StateRow(value.encode()))
        self.changes.clear()


class StepState:
    """All spaces of one step. The changes that a group of rows makes are kept or undone together."""

    def __init__(self, state: PipelineState, step: str) -> None:
        self._state, self._step = state, step
        self._spaces: dict[str, Space] = {}
        self.facts = self.space("step")
        """The definition of the step, and the counter from which the method `numbers` takes its results."""

    def space(self, name: str) -> Space:
        if name not in self._spaces:
            self._spaces[name] = Space(self._state, f"{RUNNING}{self._step}/{name}")
        return self._spaces[name]

    def of_step(self, step: str) -> StepState:
        """Returns the state of another step, from which to read what that step has kept."""
        return StepState(self._state, step)

    def numbers(self, count: int) -> range:
        """Returns ascending numbers that the step has not used before."""
        first = int(self.facts.get("numbers") or 0)
        self.facts.changes["numbers"] = str(first + count)
        return range(first, first + count)

    def keep(self) -> None:
        for space in self._spaces.values():
            space.keep()

    def undo(self) -> None:
        for space in self._spaces.values():
            space.changes.clear()


class Member(NamedTuple):
    """A value in the list of a key. Its id has no line break."""

    key: str
    id: str
    value: str


class Lists:
    """An unordered list of members for each key. Each member is a state row of its own.

    Args:
        removes: Whether `remove` is used, which needs a second state row for each member.
    """

    def __init__(self, state: StepState, name: str, *, removes: bool) -> None:
        self._sizes, self._members = state.space(f"{name} sizes"), state.space(f"{name} members")
        self._places = state.space(f"{name} places") if removes else None

    def kept_keys(self) -> Iterator[str]:
        return self._sizes.kept_keys()

    def size(self, key: str) -> int:
        return int(self._sizes.get(key) or 0)

    def members(self, key: str, limit: int | None = None) -> list[Member]:
        size = self.size(key)
        return [self.member(key, at) for at in range(0 if limit is None else max(0, size - limit), size)]

    def add(self, member: Member) -> None:
        size = self.size(member.key)
        self._sizes.changes[member.key] = str(size + 1)
        self._put(member, size)

    def key_of(self, id: str) -> str | None:
        assert self._places is not None
        place = self._places.get(id)
        return None if place is None else place.partition(" ")[2]

    def with_id(self, id: str) -> Member:
        """Returns a member that is known to exist. Only for lists that use `remove`."""
        assert self._places is not None
        at, _, key = (self._places.get(id) or "").partition(" ")
        return self.member(key, int(at))

    def remove(self, id: str) -> Member | None:
        """Removes a member, and moves the last member of its list into the gap. Returns None for an unknown id."""
        assert self._places is not None
        if (place := self._places.get(id)) is None:
            return None
        at, _, key = place.partition(" ")
        found, last = self.member(key, int(at)), self.size(key) - 1
        if int(at) != last:
            self._put(self.member(key, last), int(at))
        self._members.changes[f"{last} {key}"] = self._places.changes[id] = None
        self._sizes.changes[key] = str(last) if last else None
        return found

    def remove_rows(self, ids: Iterable[str]) -> list[Member]:
        """Removes all rows that have these ids. See `Feed.read` for how the rows of one id are numbered."""
        found: list[Member] = []
        for id in ids:
            first = len(found)
            while (member := self.remove(f"{id}#{len(found) - first}")) is not None:
                found.append(member)
        return found

    def replace(self, key: str, members: list[Member]) -> list[Member]:
        """Replaces the list of a key, and returns the former members. Not for lists that use `remove`."""
        assert self._places is None
        former = self.members(key)
        for at, member in enumerate(members):
            if at >= len(former) or former[at] != member:
                self._put(member, at)
        for at in range(len(members), len(former)):
            self._members.changes[f"{at} {key}"] = None
        if len(members) != len(former):
            self._sizes.changes[key] = str(len(members)) if members else None
        return former

    def member(self, key: str, at: int) -> Member:
        stored = self._members.get(f"{at} {key}")
        assert stored is not None
        id, _, value = stored.partition("\n")
        return Member(key, id, value)

    def _put(self, member: Member, at: int) -> None:
        place = f"{at} {member.key}"
        self._members.changes[place] = f"{member.id}\n{member.value}"
        if self._places is not None:
            self._places.changes[member.id] = place


class Expiry:
    """Finds the keys that have had no row for the time to live.

    Time is divided into periods, and each period has a list of the keys whose last row arrived in that period.

    Args:
        ttl_us: The time to live, or None if keys never expire.
    """

    def __init__(self, state: StepState, name: str, ttl_us: int | None) -> None:
        self._periods, self._ttl_us = Lists(state, f"{name} expiry", removes=True), ttl_us

    def touch(self, keys: Iterable[str], time_us: int) -> None:
        """Records that these keys have had a row that was published no later than this time."""
        if self._ttl_us is None:
            return
        period_us = max(SECOND_US, self._ttl_us // EXPIRY_PERIODS)
        end_us = -(-time_us // period_us) * period_us
        for key in keys:
            if (known := self._periods.key_of(key)) is None or int(known) < end_us:
                self._periods.remove(key)
                self._periods.add(Member(str(end_us), key, ""))

    def take_due(self, now_us: int | None) -> list[str]:
        """Forgets and returns some of the keys that have expired by this time."""
        found: list[str] = []
        if self._ttl_us is not None and now_us is not None:
            for end in [one for one in self._periods.kept_keys() if int(one) + self._ttl_us <= now_us]:
                found += [member.id for member in self._periods.members(end, EXPIRED_KEYS_MAX - len(found))]
        for key in reversed(found):
            self._periods.remove(key)
        return found
