"""Sorts the waiting messages of a key-ordered queue by the consumer that must receive them.

A slot is *draining* while some of its messages are pending at a consumer that it is not assigned to. No message of the
slot is delivered until those messages are acknowledged or released.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping, Set

from magnetar.shard.dispatch.offset_set import OffsetSet, indices
from magnetar.shard.dispatch.slot_assignment import ONLY, SET, Assignment, SlotIndex, bits_of
from magnetar.wire.slots import SLOTS


class Routes:
    """Follows the assignment of slots. Methods take messages as a bit set that begins at `start`.

    Attributes:
        ready: For each consumer, the waiting messages of its slots, excluding draining slots.
        parked: The waiting messages of draining slots.
        stuck: For each consumer, its pending messages whose slots are now assigned to another consumer.
        draining: For each slot with stuck messages, the number of stuck messages per consumer.
        drained: The slots that finished draining since the last pass. Their messages are still parked.
    """

    def __init__(self, assignment: Assignment, slots: SlotIndex) -> None:
        self._assignment = assignment
        self._slots = slots
        self.ready: dict[int, OffsetSet] = {}
        self.parked = OffsetSet()
        self.stuck: dict[int, OffsetSet] = {}
        self.draining: dict[int, dict[int, int]] = {}
        self.drained: set[int] = set()

    def add_waiting(self, start: int, bits: int, slots: Iterable[int]) -> None:
        owner, draining = self._assignment.owner, self.draining
        parked = 0
        ready: dict[int, int] = {}
        for index, slot in zip(indices(bits), slots, strict=True):
            if slot in draining:
                parked |= 1 << index
            elif (consumer := owner(slot)) is not None:
                ready[consumer] = ready.get(consumer, 0) | 1 << index
        self.parked.add(start, parked)
        for consumer, theirs in ready.items():
            self.ready[consumer].add(start, theirs)

    def remove_waiting(self, start: int, bits: int) -> None:
        for offsets in (*self.ready.values(), self.parked) if bits else ():
            offsets.remove(start, bits)

    def add_held(self, consumer: int, start: int, bits: int, owners: bytes) -> None:
        """Marks pending messages as stuck if their slots are assigned to another consumer. A stopped one has no slots.

        `owners` has the consumer index for the slot of each message.
        """
        if (at := self._assignment.index.get(consumer)) is not None:
            bits &= ~bits_of(owners.translate(ONLY[at]))
        if bits:
            self.stuck.setdefault(consumer, OffsetSet()).add(start, bits)
        for slot in self._slots.of(start, bits):
            self.drained.discard(slot)
            holders = self.draining.setdefault(slot, {})
            holders[consumer] = holders.get(consumer, 0) + 1

    def remove_held(self, consumer: int, start: int, bits: int) -> list[int]:
        """Accounts for messages that are no longer pending. Returns the slots that have thereby finished draining."""
        stuck, finished = self.stuck.get(consumer), []
        for slot in self._slots.of(start, stuck.remove(start, bits)) if stuck else ():
            holders = self.draining[slot]
            holders[consumer] -= 1
            if not holders[consumer]:
                del holders[consumer]
            if not holders:
                del self.draining[slot]
                finished.append(slot)
        self.drained.update(finished)
        return finished

    def unpark(self) -> None:
        """Moves the parked messages of slots that have finished draining to `ready`."""
        if self.drained and self.parked:
            table = _digits(self.drained)
            for start, bits in self.parked.pieces():
                if freed := bits & self._slots.mask(start, table):
                    self.parked.remove(start, freed)
                    self._make_ready(start, freed)
        self.drained.clear()

    def ready_slots(self, consumer: int) -> dict[int, None]:
        """Returns the slots of the consumer's ready messages, in the order of their first messages."""
        pieces = self.ready[consumer].pieces()
        return dict.fromkeys(slot for start, bits in pieces for slot in self._slots.of(start, bits))

    def move(self, slots: Set[int], source: int, target: int) -> None:
        """Assigns slots without pending messages to another consumer."""
        self._assignment.move(slots, target)
        for start, bits in self.ready[source].pieces():
            pairs = zip(indices(bits), self._slots.of(start, bits), strict=True)
            moved = sum(1 << index for index, slot in pairs if slot in slots)
            self.ready[target].add(start, self.ready[source].remove(start, moved))

    def rebuild(self, held: Mapping[int, Iterable[tuple[int, int]]], waiting: OffsetSet) -> None:
        """Recomputes everything after a reassignment. `held` has each consumer's pending messages by chunk."""
        self.stuck, self.draining = {}, {}
        self.drained.clear()
        for consumer, pieces in held.items():
            for start, bits in pieces:
                if bits:
                    self.add_held(consumer, start, bits, self._slots.owners(start, self._assignment.table))
        draining = _digits(self.draining)
        self.ready = {consumer: OffsetSet() for consumer in held}
        self.parked.clear()
        for start, bits in waiting.pieces():
            parked = bits & self._slots.mask(start, draining) if self.draining else 0
            self.parked.add(start, parked)
            self._make_ready(start, bits ^ parked)

    def _make_ready(self, start: int, bits: int) -> None:
        """Adds the messages to their consumers' ready sets. `start` must be the first offset of a chunk."""
        owners = self._slots.owners(start, self._assignment.table)
        for consumer, at in self._assignment.index.items():
            if theirs := bits & bits_of(owners.translate(ONLY[at])):
                self.ready[consumer].add(start, theirs)

    def check(self, held: Mapping[int, Iterable[int]], waiting: OffsetSet) -> None:
        owner, slots = self._assignment.owner, self._slots
        assert self.ready.keys() == held.keys()
        if self._assignment.index:
            assert sorted(offset for one in (*self.ready.values(), self.parked) for offset in one) == list(waiting)
        for consumer, offsets in self.ready.items():
            assert all(owner(slots[offset]) == consumer and slots[offset] not in self.draining for offset in offsets)
        assert {slots[offset] for offset in self.parked} <= {*self.draining, *self.drained}
        draining: dict[int, dict[int, int]] = {}
        for consumer, pending in held.items():
            for slot in (slots[offset] for offset in pending if owner(slots[offset]) != consumer):
                holders = draining.setdefault(slot, {})
                holders[consumer] = holders.get(consumer, 0) + 1
        assert draining == self.draining


def _digits(slots: Iterable[int]) -> bytearray:
    table = bytearray(b"0" * SLOTS)
    for slot in slots:
        table[slot] = SET
    return table
