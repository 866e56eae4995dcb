"""Limits how many unacknowledged messages of one slot a key-ordered consumer holds.

A slot is the 16-bit hash of a message key. A key-ordered worker of the client library runs many handlers concurrently,
but handles the messages of one slot one at a time. Without a limit, one busy key would fill the worker's buffer, and
its idle handlers would never get messages with other keys. Only consumers that ask for a limit have one, because a
program that collects many messages before it acknowledges any would otherwise wait forever.

Pure: this module does no I/O.
"""

from collections import Counter

from magnetar.shard.dispatch.offset_set import OffsetSet, indices
from magnetar.shard.dispatch.slot_assignment import SlotIndex


class SlotLimit:
    """Counts one consumer's pending messages by slot. Methods take messages as a bit set that begins at `start`.

    After a slot reaches the limit, its delivery resumes only when its count has fallen to half of the limit, so that
    its messages are delivered in groups.
    """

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
        """Counts messages that the consumer already holds, even beyond the limit."""
        self._counted.add(start, bits)
        self.counts.update(self._slots[start + index] for index in indices(bits))

    def remove(self, start: int, bits: int) -> set[int]:
        """Stops counting messages that are no longer pending, and returns their slots."""
        slots = [self._slots[start + index] for index in indices(self._counted.remove(start, bits))]
        for slot in slots:
            self.counts[slot] -= 1
            if not self.counts[slot]:
                del self.counts[slot]
        return set(slots)

    def capacity(self, slot: int) -> int:
        """Returns how many of the slot's withheld messages may be released now."""
        count = self.counts[slot]
        return 0 if count > self.messages_max // 2 else self.messages_max - count
