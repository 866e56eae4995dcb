"""The order in which a consumer takes shards that continue others. Pure.

A split or merge seals shards, and their children continue them. So the older messages of a key are in the ancestors of
a shard: its parents, and their ancestors. The user gets those first.

- A reader reads a child once its user has taken all ancestors to their ends.
- To a stream consumer the broker delivers a child once all ancestors are drained: everything in them is durably
  acknowledged. A user who acknowledges late would wait without end. So when the user has taken all ancestors to their
  ends, the client opens the child again and says so: the consumer has followed. The ends must be of the same number of
  `seeks`, as a seek of the whole subscription reaches the shards one after the other.
- The client withdraws this when an ancestor that is not drained was moved, has another active consumer, or is out of
  reach. Else that consumer would get old messages of a key while newer ones are handled here.
- An acknowledgement waits until the ancestors are acknowledged to the ends that the user took. Else a restart could
  deliver old messages of a key again after newer ones were acknowledged.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple


class TakenEnd(NamedTuple):
    """The user has received everything of a sealed shard that came here.

    offset        where the shard ends
    seeks         of the whole subscription, which the shard had applied
    drained       everything in it is durably acknowledged, so no other consumer gets it. Always so for a reader
    acknowledged  the same, but perhaps not durably yet
    """

    offset: int
    seeks: int
    drained: bool
    acknowledged: bool = False


class Ancestors:
    """
    _parents    of each shard, those that are in the layout
    _ends       of sealed shards that the user has taken to their ends
    _left       of these, the ones with unacknowledged messages
    _withdrawn  of these, the ones that do not count for following
    _reached    shards whose ancestors have all been taken, and not withdrawn
    _waiting    shards that are open, and of which nothing is delivered here
    _followed   children that were opened as followed, with the number of seeks
    _clear      shards that were delivered here without that: their brokers knew that all ancestors are drained
    _checked    shards whose ancestors need no acknowledgement. Without it each acknowledgement would visit them all
    """

    def __init__(self) -> None:
        self._parents: dict[int, tuple[int, ...]] = {}
        self._children: dict[int, list[int]] = {}
        self._ends: dict[int, TakenEnd] = {}
        self._left: set[int] = set()
        self._withdrawn: set[int] = set()
        self._reached: set[int] = set()
        self._waiting: set[int] = set()
        self._followed: dict[int, int] = {}
        self._clear: set[int] = set()
        self._checked: set[int] = set()

    # --- the layout ---

    def adopt(self, parents: Mapping[int, Sequence[int]]) -> None:
        """The topic has these shards; of each its parents, which may be retired."""
        self._parents = {shard: tuple(p for p in above if p in parents) for shard, above in parents.items()}
        self._children = {}
        for shard_id, above in self._parents.items():
            for parent in above:
                self._children.setdefault(parent, []).append(shard_id)
        for retired in self._ends.keys() - parents.keys():
            del self._ends[retired]
        for retired in self._followed.keys() - parents.keys():
            del self._followed[retired]
        for known in (self._left, self._withdrawn, self._clear, self._checked):
            known.intersection_update(parents)
        self._reached = set()
        self._reach(shard_id for shard_id, above in self._parents.items() if not above)

    def _reach(self, shards: Iterable[int]) -> list[int]:
        """Returns those of these shards, and of the shards below them, whose ancestors have all been taken now."""
        found = []
        waiting = list(shards)
        while waiting:
            shard_id = waiting.pop()
            if shard_id not in self._reached and all(map(self._is_passed, self._parents[shard_id])):
                self._reached.add(shard_id)
                found.append(shard_id)
                if self._is_passed(shard_id):
                    waiting += self._children.get(shard_id, ())
        return found

    def _is_passed(self, shard_id: int) -> bool:
        """The user has taken the shard and its ancestors to their ends."""
        return shard_id in self._reached and shard_id in self._ends and shard_id not in self._withdrawn

    # --- the user ---

    def took_end(self, shard_id: int, end: TakenEnd) -> list[int]:
        """Returns the shards whose ancestors have all been taken now."""
        self._ends[shard_id] = end
        self._withdrawn.discard(shard_id)
        if not end.drained:
            self._checked.clear()
        if end.drained or end.acknowledged:
            self._left.discard(shard_id)
        else:
            self._left.add(shard_id)
        return self._reach(self._children.get(shard_id, ()))

    def all_taken(self, shard_id: int) -> bool:
        """The user has taken all ancestors of this shard to their ends."""
        return shard_id in self._reached

    def has_end(self, shard_id: int) -> bool:
        """The user has taken it to its end: others continue it."""
        return shard_id in self._ends

    def is_followed(self, shard_id: int) -> bool:
        """The user has taken it to its end, and gets all shards that continue it. They may not be known yet, or
        continue other shards, too, which were not taken."""
        children = self._children.get(shard_id, ())
        return self._is_passed(shard_id) and bool(children) and self._reached.issuperset(children)

    def acknowledged(self, shard_id: int, floor: int) -> None:
        """Everything below this offset is durably acknowledged."""
        end = self._ends.get(shard_id)
        if end is not None and floor >= end.offset:
            self._ends[shard_id] = end._replace(drained=True)
            self._left.discard(shard_id)

    def is_drained(self, shard_id: int) -> bool:
        """As far as known here: a child that is delivered shows it, too."""
        end = self._ends.get(shard_id)
        return (end is not None and end.drained) or not self._clear.isdisjoint(self._children.get(shard_id, ()))

    def acknowledged_first(self, shard_id: int, seeks: int) -> list[tuple[int, int]]:
        """Before a message of this shard, which the user took under this number of seeks: ancestors and their ends."""
        if shard_id in self._clear or shard_id in self._checked or not self._parents.get(shard_id):
            return []
        ends = ((ancestor, self._ends.get(ancestor)) for ancestor in ancestors_of(shard_id, self._parents))
        undrained = [(ancestor, end) for ancestor, end in ends if end and not end.drained]
        if not undrained:
            self._checked.add(shard_id)
        return [(ancestor, end.offset) for ancestor, end in undrained if end.seeks == seeks]

    # --- the brokers ---

    def opened(self, shard_id: int, *, delivers: bool) -> None:
        """The shard is open here. delivers: this is its active consumer."""
        if not delivers:
            self._waiting.add(shard_id)
            return
        self._waiting.discard(shard_id)
        if shard_id not in self._followed:
            self._clear.add(shard_id)

    def lost(self, shard_id: int) -> None:
        """The shard is not open now."""
        self._waiting.discard(shard_id)

    def follow(self, shard_id: int, *, is_new: bool = False) -> int | None:
        """The consumer has followed: with this number of seeks the shard has to be opened, for the first time or again.

        None: it has not, or all ancestors are drained, and the shard's broker hears of that without the client.
        """
        if not self._left or shard_id not in self._reached or not (is_new or shard_id in self._waiting):
            return None
        above = ancestors_of(shard_id, self._parents)
        numbers = {self._ends[ancestor].seeks for ancestor in above}
        if len(numbers) != 1 or numbers == {self._followed.get(shard_id)} or self._left.isdisjoint(above):
            return None
        (self._followed[shard_id],) = numbers
        return self._followed[shard_id]

    def comes_later(self, shard_id: int) -> bool:
        """Nothing of the shard is delivered here now, but an ancestor is, and then this shard."""
        if shard_id not in self._waiting:
            return False
        above = ancestors_of(shard_id, self._parents)
        return any(a not in self._waiting for a in above if a in self._left or a not in self._ends)

    def may_lose(self, shard_id: int) -> bool:
        """Another consumer could get its messages, after this one has followed somewhere."""
        end = self._ends.get(shard_id)
        return end is not None and not end.drained and bool(self._followed)

    def withdraw(self, shard_id: int) -> list[int]:
        """Another consumer may get its messages. Returns the shards that must be opened again, as not followed."""
        if shard_id not in self._ends or self._ends[shard_id].drained:
            return []
        self._withdrawn.add(shard_id)
        return self._unfollow(shard_id)

    def moved(self, shard_id: int) -> list[int]:
        """The subscription was moved there. Returns as `withdraw`."""
        self._clear.clear()
        self._withdrawn.discard(shard_id)
        self._left.discard(shard_id)
        return [] if self._ends.pop(shard_id, None) is None else self._unfollow(shard_id)

    def _unfollow(self, shard_id: int) -> list[int]:
        """Below a shard that has ceased to count as taken."""
        found = []
        waiting = list(self._children.get(shard_id, ()))
        while waiting:
            below = waiting.pop()
            if below in self._reached:
                self._reached.remove(below)
                waiting += self._children.get(below, ())
                if self._followed.pop(below, None) is not None:
                    found.append(below)
        return sorted(found)


def ancestors_of(shard_id: int, parents: Mapping[int, Sequence[int]]) -> list[int]:
    """The ancestors that are in the layout, the oldest first: a child has a higher id than its parents."""
    found: set[int] = set()
    waiting = [shard_id]
    while waiting:
        above = [parent for parent in parents[waiting.pop()] if parent in parents and parent not in found]
        found.update(above)
        waiting += above
    return sorted(found)


def begin_at(shard_id: int, parents: Mapping[int, Sequence[int]]) -> Sequence[int] | None:
    """The shards that a reader skips if it starts at a message of this one: its ancestors. None: it cannot start there,
    because others have no order to it."""
    skipped = ancestors_of(shard_id, parents)
    newer = {shard_id}
    for other in sorted(parents):
        if not newer.isdisjoint(parents[other]):
            newer.add(other)
    return skipped if len(newer) + len(skipped) == len(parents) else None
