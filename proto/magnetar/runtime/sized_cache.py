"""A cache for values whose sizes differ by orders of magnitude.

Pure: this module does no I/O.
"""

from collections import OrderedDict

ENTRY_BYTES = 500
"""The estimated overhead of an entry."""


class SizedCache[K, V]:
    """Evicts the least recently used values when their total size exceeds a limit."""

    def __init__(self, size_bytes_max: int) -> None:
        self._free_bytes = size_bytes_max
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()

    def get(self, key: K) -> V | None:
        if key not in self._entries:
            return None
        self._entries.move_to_end(key)
        return self._entries[key][0]

    def put(self, key: K, value: V, size_bytes: int) -> None:
        """Adds a value, unless the key is already cached."""
        if key not in self._entries:
            self._entries[key] = value, size_bytes + ENTRY_BYTES
            self._free_bytes -= size_bytes + ENTRY_BYTES
        while self._free_bytes < 0:
            self._free_bytes += self._entries.popitem(last=False)[1][1]
