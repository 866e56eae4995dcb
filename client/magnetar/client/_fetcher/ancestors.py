"""Decides the order in which a consumer reads parent and child shards.

A split or merge *seals* the old shards (the parents), and new messages go to the shards that replace them (the
children). The older messages of a key are therefore in a shard's ancestors: its parents, and their ancestors. The
application receives those messages first. A sealed shard is *fully consumed* when all its messages are durably
acknowledged. A shard is *taken to its end* when the application has received all its messages, whether or not it has
acknowledged them.

- A reader reads a child once the application has taken all ancestors to their ends.
- The broker delivers a child to a stream consumer once all ancestors are fully consumed. With that rule alone, an
  application that acknowledges only after receiving further messages would wait forever: those messages are in the
  child, which the broker withholds until the acknowledgement arrives. So when the application has taken all ancestors
  to their ends, the client reopens the child as *followed*, which asks the broker to deliver without waiting for the
  acknowledgements. The client does this only if all ancestors report the same number of seeks. A seek reaches the
  shards one after another, so an ancestor with a lower number is about to be repositioned.
- The client reopens the child as not followed when an ancestor that is not fully consumed is repositioned by a seek,
  gets another active consumer, or becomes unreachable. Otherwise another consumer could receive old messages of a key
  while this consumer handles newer ones.
- The client reopens such an ancestor itself as followed. A new owner would otherwise make the consumer stand by until
  it has read the records of the shard's own ancestors, which looks as if another consumer were active.
- An acknowledgement in a child is not sent until all messages that the application received from the ancestors are
  acknowledged. Otherwise a restart could redeliver old messages of a key after newer ones were acknowledged.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple


class TakenEnd(NamedTuple):
    """Records that the application has received everything that a sealed shard delivered to this consumer.

    Attributes:
        offset: The end offset of the shard.
        seeks: The number of seeks of the whole subscription that the shard had applied.
        fully_consumed: Whether all messages in the shard are durably acknowledged, so that no other consumer receives
            them. Always true for a reader.
        acknowledged: Whether all messages in the shard are acknowledged, though perhaps not yet durably.
    """

    offset: int
    seeks: int
    fully_consumed: bool
    acknowledged: bool = False


class Ancestors:
    """Tracks one consumer's progress through a topic's parent and child shards.

    Attributes:
        _parents: For each shard, its parents that are in the layout.
        _ends: The ends of the sealed shards that the application has taken completely.
        _left: The shards in `_ends` that are not fully consumed.
        _withdrawn: The shards in `_ends` whose messages another consumer may get, so that their children must not be
            opened as followed.
        _reached: The shards whose ancestors have all been taken and not withdrawn.
        _waiting: The shards that are open but deliver nothing to this consumer.
        _followed: The children that were opened as followed, each with the seek count.
        _clear: The shards that delivered to this consumer although they were not opened as followed. Such a delivery
            proves that all ancestors of the shard are fully consumed.
        _checked: The shards whose ancestors need no acknowledgement. Without this cache, every acknowledgement would
            visit all ancestors.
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
        """Applies a new layout. `parents` maps each shard to its parents, some of which may have been deleted."""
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
        """Marks and returns the shards whose ancestors have now all been taken, among these and their descendants."""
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
        """Returns whether the application has taken the shard and its ancestors to their ends."""
        return shard_id in self._reached and shard_id in self._ends and shard_id not in self._withdrawn

    # --- the application ---

    def took_end(self, shard_id: int, end: TakenEnd) -> list[int]:
        """Records that a shard was taken to its end. Returns the shards whose ancestors have now all been taken."""
        self._ends[shard_id] = end
        self._withdrawn.discard(shard_id)
        if not end.fully_consumed:
            self._checked.clear()
        if end.fully_consumed or end.acknowledged:
            self._left.discard(shard_id)
        else:
            self._left.add(shard_id)
        return self._reach(self._children.get(shard_id, ()))

    def all_taken(self, shard_id: int) -> bool:
        """Returns whether the application has taken all ancestors of this shard to their ends."""
        return shard_id in self._reached

    def has_end(self, shard_id: int) -> bool:
        """Returns whether the application has taken this sealed shard to its end."""
        return shard_id in self._ends

    def is_followed(self, shard_id: int) -> bool:
        """Returns whether the application has taken the shard to its end and can receive all its children.

        This is false if the children are not known yet, or have other parents that have not been taken.
        """
        children = self._children.get(shard_id, ())
        return self._is_passed(shard_id) and bool(children) and self._reached.issuperset(children)

    def acknowledged(self, shard_id: int, floor: int) -> None:
        """Records that everything below `floor` in the shard is durably acknowledged."""
        end = self._ends.get(shard_id)
        if end is not None and floor >= end.offset:
            self._ends[shard_id] = end._replace(fully_consumed=True)
            self._left.discard(shard_id)

    def is_fully_consumed(self, shard_id: int) -> bool:
        """Returns whether the shard is known to be fully consumed.

        A delivery from a child that was not opened as followed also proves this, because a broker delivers such a child
        only after its ancestors are fully consumed.
        """
        end = self._ends.get(shard_id)
        return (end is not None and end.fully_consumed) or not self._clear.isdisjoint(self._children.get(shard_id, ()))

    def acknowledged_first(self, shard_id: int, seeks: int) -> list[tuple[int, int]]:
        """Returns the ancestors, with their end offsets, to acknowledge before a message of this shard.

        `seeks` is the subscription's number of seeks at the time when the application took the message.
        """
        if shard_id in self._clear or shard_id in self._checked or not self._parents.get(shard_id):
            return []
        ends = ((ancestor, self._ends.get(ancestor)) for ancestor in ancestors_of(shard_id, self._parents))
        unfinished = [(ancestor, end) for ancestor, end in ends if end and not end.fully_consumed]
        if not unfinished:
            self._checked.add(shard_id)
        return [(ancestor, end.offset) for ancestor, end in unfinished if end.seeks == seeks]

    # --- the brokers ---

    def opened(self, shard_id: int, *, delivers: bool) -> None:
        """Records that the shard is open. `delivers` is true if this consumer is its active consumer."""
        if not delivers:
            self._waiting.add(shard_id)
            return
        self._waiting.discard(shard_id)
        if shard_id not in self._followed:
            self._clear.add(shard_id)

    def lost(self, shard_id: int) -> None:
        """Records that the shard is no longer open."""
        self._waiting.discard(shard_id)

    def follow(self, shard_id: int, *, is_new: bool = False) -> int | None:
        """Returns the seek count with which to open or reopen the shard as followed.

        A shard that is opened as followed is delivered before its ancestors are durably acknowledged.

        Returns None if the application has not taken all ancestors to their ends. Also returns None if all ancestors
        are fully consumed, because the broker then delivers the shard without being asked.
        """
        if not self._left or shard_id not in self._reached or not (is_new or shard_id in self._waiting):
            return None
        above = ancestors_of(shard_id, self._parents)
        numbers = {self._ends[ancestor].seeks for ancestor in above}
        if len(numbers) != 1 or numbers == {self._followed.get(shard_id)} or self._left.isdisjoint(above):
            return None
        (self._followed[shard_id],) = numbers
        return self._followed[shard_id]

    def follow_again(self, shard_id: int) -> int | None:
        """Returns the seek count with which to reopen a lost shard as followed, or None to reopen it as before.

        This applies to a sealed shard that was taken to its end, like all its ancestors, but is not fully consumed.
        """
        if shard_id in self._followed or not self._is_passed(shard_id) or self._ends[shard_id].fully_consumed:
            return None
        numbers = {self._ends[one].seeks for one in (shard_id, *ancestors_of(shard_id, self._parents))}
        if len(numbers) != 1:
            return None
        (self._followed[shard_id],) = numbers
        return self._followed[shard_id]

    def comes_later(self, shard_id: int) -> bool:
        """Returns whether this consumer will get the shard after finishing an ancestor that it is receiving now."""
        if shard_id not in self._waiting:
            return False
        above = ancestors_of(shard_id, self._parents)
        return any(a not in self._waiting for a in above if a in self._left or a not in self._ends)

    def may_lose(self, shard_id: int) -> bool:
        """Returns whether losing this sealed shard to another consumer could break the order of keys.

        This is the case if the shard was taken to its end but is not fully consumed, while some child is open as
        followed.
        """
        end = self._ends.get(shard_id)
        return end is not None and not end.fully_consumed and bool(self._followed)

    def withdraw(self, shard_id: int) -> list[int]:
        """Records that another consumer may get the shard's messages. Returns the shards to reopen as not followed."""
        if shard_id not in self._ends or self._ends[shard_id].fully_consumed:
            return []
        self._withdrawn.add(shard_id)
        return self._unfollow(shard_id)

    def moved(self, shard_id: int) -> list[int]:
        """Records a seek in the shard. Returns the shards to reopen as not followed."""
        self._clear.clear()
        self._withdrawn.discard(shard_id)
        self._left.discard(shard_id)
        return [] if self._ends.pop(shard_id, None) is None else self._unfollow(shard_id)

    def _unfollow(self, shard_id: int) -> list[int]:
        """Resets the descendants of a shard that no longer counts as taken. Returns the ones that were followed."""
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
    """Returns the shard's ancestors in the layout, oldest first. A child has a higher ID than its parents."""
    found: set[int] = set()
    waiting = [shard_id]
    while waiting:
        above = [parent for parent in parents[waiting.pop()] if parent in parents and parent not in found]
        found.update(above)
        waiting += above
    return sorted(found)


def begin_at(shard_id: int, parents: Mapping[int, Sequence[int]]) -> Sequence[int] | None:
    """Returns the shards that a reader skips if it starts at a message of this shard, namely its ancestors.

    Returns None if a reader cannot start there, because some shard is neither an ancestor nor a descendant.
    """
    skipped = ancestors_of(shard_id, parents)
    newer = {shard_id}
    for other in sorted(parents):
        if not newer.isdisjoint(parents[other]):
            newer.add(other)
    return skipped if len(newer) + len(skipped) == len(parents) else None
