"""The memory for members of all consumer groups that a broker coordinates, shared by the hosts of their clients. Pure.

While there is room, a host takes what it wants. Then only those get more that have less than an equal part. So one
client with many groups does not keep others from joining theirs, and all together take at most twice the room.
"""

from __future__ import annotations

from collections import Counter

MEMBERS_BYTES_MAX = 128 << 20


class MemberBudget:
    """See the module."""

    def __init__(self, size_bytes_max: int = MEMBERS_BYTES_MAX) -> None:
        self.used_bytes = 0
        self._size_bytes_max = size_bytes_max
        self._hosts: Counter[str] = Counter()

    def allows(self, host: str, more_bytes: int) -> bool:
        """Whether a member on this host may take so much more."""
        if more_bytes <= 0 or self.used_bytes + more_bytes <= self._size_bytes_max:
            return True
        hosts = len(self._hosts) + (host not in self._hosts)
        return self._hosts[host] + more_bytes <= self._size_bytes_max // hosts

    def change(self, host: str, more_bytes: int) -> None:
        self.used_bytes += more_bytes
        self._hosts[host] += more_bytes
        if not self._hosts[host]:
            del self._hosts[host]
