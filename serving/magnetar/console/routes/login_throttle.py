"""Limits how often an address may try a wrong token.

Tokens are too long to guess. The limit keeps a program that retries endlessly from loading the cluster.

Pure: this module does no I/O.
"""

from collections import OrderedDict, deque
from collections.abc import Callable

WRONG_MAX = 10
"""Maximum number of failed attempts from one address within WRONG_S."""
WRONG_S = 60.0
ADDRESSES_MAX = 10_000
"""Maximum number of tracked addresses. Above it, the address with the oldest failure is evicted."""
ADDRESS_CHARACTERS_MAX = 45
"""The length of the longest IPv6 address. A proxy may forward any text that a client claims as its address."""


class WrongAttempts:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._failed: OrderedDict[str, deque[float]] = OrderedDict()

    def wait_s(self, address: str) -> float:
        """Returns the seconds until the address may try again, or 0 if it may try now."""
        times = self._failed.get(address[:ADDRESS_CHARACTERS_MAX])
        return max(0.0, times[0] + WRONG_S - self._now()) if times and len(times) == WRONG_MAX else 0.0

    def add(self, address: str) -> None:
        address = address[:ADDRESS_CHARACTERS_MAX]
        self._failed.setdefault(address, deque(maxlen=WRONG_MAX)).append(self._now())
        self._failed.move_to_end(address)
        if len(self._failed) > ADDRESSES_MAX:
            self._failed.popitem(last=False)
