"""The most recent lease of each message of a cursor.

The table does not know when a lease ends, because that time is the message's delay in `redeliveries.py`. An expired
lease stays in the table until its message is acknowledged, nacked or leased again.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from struct import pack, unpack

from pyroaring import BitMap64

from magnetar.managed_log.cursors.counts import indices_in

LEASE_BYTES = 8
LEASE_ID_END = 1 << 63


class LeaseTable:
    """Maps offsets to leases in their stored form, which is described at `CursorReturned.leases`."""

    __slots__ = ("_leases", "offsets")

    def __init__(self) -> None:
        self.offsets = BitMap64()
        self._leases: dict[int, int] = {}

    def has(self, offset: int, lease_id: int) -> bool:
        return self._leases.get(offset, -1) >> 1 == lease_id

    def is_counted(self, offset: int) -> bool:
        """Returns whether the delivery count of a leased message includes the delivery under this lease."""
        return bool(self._leases[offset] & 1)

    def put(self, offsets: BitMap64, packed: bytes) -> None:
        self.offsets |= offsets
        self._leases.update(zip(offsets, unpack(f"<{len(offsets)}Q", packed), strict=True))

    def packed(self, offsets: BitMap64) -> bytes:
        return pack(f"<{len(offsets)}Q", *map(self._leases.__getitem__, offsets))

    def remove(self, offsets: BitMap64) -> None:
        for offset in offsets & self.offsets:
            del self._leases[offset]
        self.offsets -= offsets

    def remove_range(self, start: int, end: int) -> None:
        for index in indices_in(self.offsets, start, end - start):
            del self._leases[start + index]
        self.offsets.remove_range(start, end)
        if not self._leases:
            self._leases = {}  # A dict does not shrink when its items are deleted.

    def check(self) -> None:
        """Asserts the invariants; for tests."""
        assert self.offsets == BitMap64(self._leases)


def pack_leases(ids: Sequence[int], *, is_counted: bool) -> bytes:
    """Encodes leases for `CursorRedelivery.leases`."""
    return pack(f"<{len(ids)}Q", *(lease_id << 1 | is_counted for lease_id in ids))
