"""The memory budget for the members of all consumer groups that a broker coordinates, shared among client hosts.

While the budget is not exhausted, a host may use as much as it wants. After that, only hosts that use less than an
equal share get more. One client with many groups therefore cannot prevent other clients from joining their groups, and
the total use is still at most twice the budget.

Pure: this module does no I/O.
"""

from collections import Counter

MEMBERS_BYTES_MAX = 128 << 20


class MemberBudget:
    """Tracks the memory that group members use for each client host, and decides whether a host may use more."""

    def __init__(self, size_bytes_max: int = MEMBERS_BYTES_MAX) -> None:
        self.used_bytes = 0
        self._size_bytes_max = size_bytes_max
        self._hosts: Counter[str] = Counter()

    def allows(self, host: str, more_bytes: int) -> bool:
        """Returns whether a member on this host may use `more_bytes` of additional memory."""
        if more_bytes <= 0 or self.used_bytes + more_bytes <= self._size_bytes_max:
            return True
        hosts = len(self._hosts) + (host not in self._hosts)
        return self._hosts[host] + more_bytes <= self._size_bytes_max // hosts

    def change(self, host: str, more_bytes: int) -> None:
        self.used_bytes += more_bytes
        self._hosts[host] += more_bytes
        if not self._hosts[host]:
            del self._hosts[host]
