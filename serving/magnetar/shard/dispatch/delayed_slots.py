"""The delayed messages of a key-ordered queue, by slot. The cursor stores them by offset.

Pure: this module does no I/O.
"""

from collections.abc import Mapping

from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import Redeliveries


class DelayedSlots(dict[int, BitMap64]):
    """Maps each slot to its delayed messages, except for those in `keyless`.

    Attributes:
        keyless: The delayed messages that are known to have no key.
        count: The number of delayed messages whose slot is known, including those without a key.
    """

    __slots__ = ("count", "keyless")

    def __init__(self, returned: Redeliveries, keyless: BitMap64) -> None:
        super().__init__()
        self.keyless = keyless & returned.delayed
        self.count = 0
        for offset, slot in returned.slots.items():
            self.add(offset, slot)

    def add(self, offset: int, slot: int) -> bool:
        """Adds a message, and returns whether it holds up its slot."""
        self.count += 1
        if offset in self.keyless:
            return False
        self.setdefault(slot, BitMap64()).add(offset)
        return True

    def remove_due(self, offsets: BitMap64, slots: Mapping[int, int]) -> None:
        for offset, slot in slots.items():
            if offset not in self.keyless:
                self[slot].discard(offset)
                if not self[slot]:
                    del self[slot]
        self.keyless -= offsets
        self.count -= len(slots)

    def remove_acked(self, returned: Redeliveries) -> list[int]:
        """Removes the messages that the cursor has acknowledged, and returns their slots."""
        self.keyless &= returned.delayed
        changed = [slot for slot in returned.acked_slots if slot in self]
        returned.acked_slots.clear()
        for slot in changed:
            self[slot] &= returned.delayed
            if not self[slot]:
                del self[slot]
        self.count = len(returned.slots)
        return changed

    def check(self, returned: Redeliveries) -> None:
        indexed = {offset: slot for slot, offsets in self.items() for offset in offsets}
        assert indexed == {offset: slot for offset, slot in returned.slots.items() if offset not in self.keyless}
        assert len(returned.slots) == self.count
