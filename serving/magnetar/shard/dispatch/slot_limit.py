"""Limits how many unacknowledged messages of one slot are held by a consumer, or by all consumers together.

A slot is the 16-bit hash of a message key. A key-ordered worker of the client library runs many handlers concurrently,
but handles the messages of one slot one at a time. Without a limit, one busy key would fill the worker's buffer, and
its idle handlers would never get messages with other keys. Only consumers that ask for a limit have one, because a
program that collects many messages before it acknowledges any would otherwise wait forever.

A subscription's limit per key counts the messages of all its consumers, and the leased ones.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from pyroaring import BitMap64

from magnetar.shard.dispatch.offset_set import OffsetSet, indices
from magnetar.shard.dispatch.slot_assignment import SlotIndex


class SlotLimit:
    """Counts pending messages by slot. Methods take messages as a bit set that begins at `start`."""

    def __init__(self, messages_max: int, slots: SlotIndex) -> None:
        assert messages_max > 0
        self.messages_max = messages_max
        self.counts: Counter[int] = Counter()
        self._slots = slots
        self._counted = OffsetSet()

    def admit(self, start: int, bits: int, allowance: int) -> tuple[int, int]:
        """Chooses up to `allowance` messages to deliver, lowest offset first, and counts them.

        Returns:
            The chosen messages, and the messages that were passed over because their slots are at the limit.
        """
        chosen = excess = 0
        for index in indices(bits):
            if allowance <= 0:
                break
            slot = self._slots[start + index]
            if self.counts[slot] >= self.messages_max:
                excess |= 1 << index
            else:
                self.counts[slot] += 1
                chosen |= 1 << index
                allowance -= 1
        self._counted.add(start, chosen)
        return chosen, excess

    def add(self, start: int, bits: int) -> None:
        """Counts messages, even beyond the limit, unless they are counted already."""
        bits &= ~self._counted.window(start, bits.bit_length())
        self._counted.add(start, bits)
        self.counts.update(self._slots.of(start, bits))

    def remove(self, start: int, bits: int) -> set[int]:
        """Stops counting messages that are no longer pending, and returns their slots."""
        return self._subtract(self._slots.of(start, self._counted.remove(start, bits)))

    def capacity(self, slot: int) -> int:
        """Returns how many of the slot's withheld messages may be released now.

        After a slot reaches the limit, its delivery resumes only when its count has fallen to half of the limit, so
        that its messages are delivered in groups.
        """
        count = self.counts[slot]
        return 0 if count > self.messages_max // 2 else self.messages_max - count

    def _subtract(self, slots: Iterable[int]) -> set[int]:
        changed = set()
        for slot in slots:
            changed.add(slot)
            self.counts[slot] -= 1
            if not self.counts[slot]:
                del self.counts[slot]
        return changed


class KeyLimit(SlotLimit):
    """A subscription's limit per key.

    Attributes:
        has_uncounted: Whether the slot of a leased message is unknown, because the queue was plain at its delivery.
    """

    def __init__(self, messages_max: int, slots: SlotIndex) -> None:
        super().__init__(messages_max, slots)
        self.has_uncounted = False
        self._leased = BitMap64()
        self.leased_slots: dict[int, int] = {}

    def capacity(self, slot: int) -> int:
        return max(0, self.messages_max - self.counts.get(slot, 0))

    def excess(self, start: int, bits: int) -> int:
        """Returns the messages that would exceed the limit if all were delivered."""
        found = 0
        added: dict[int, int] = {}
        for index, slot in zip(indices(bits), self._slots.of(start, bits), strict=True):
            count = added[slot] = added.get(slot, 0) + 1
            if count + self.counts.get(slot, 0) > self.messages_max:
                found |= 1 << index
        return found

    def count_leases(self, leased: BitMap64, slots: Mapping[int, int]) -> set[int]:
        """Counts these leased messages in place of the former ones. Returns the slots in which leases have ended."""
        ended = self._leased - leased
        self._leased -= ended
        for offset in leased - self._leased:
            if (slot := slots.get(offset)) is not None:
                self._leased.add(offset)
                self.leased_slots[offset] = slot
                self.counts[slot] += 1
        self.has_uncounted = len(self._leased) < len(leased)
        return self._subtract(map(self.leased_slots.pop, ended))
