"""Bounded exponential backoff with jitter.

Pure: the source of randomness is an argument.
"""

from collections.abc import Callable

FIRST_DELAY_S = 0.02
DELAY_S_MAX = 2.0


class ExponentialBackoff:
    """Computes the delays between attempts. Call `reset` after making progress.

    Args:
        uniform: Returns a random number that is uniformly distributed between 0 and 1.
    """

    __slots__ = ("_attempts", "_first_s", "_max_s", "_uniform")

    def __init__(
        self, uniform: Callable[[], float], *, first_s: float = FIRST_DELAY_S, max_s: float = DELAY_S_MAX
    ) -> None:
        self._uniform = uniform
        self._first_s = first_s
        self._max_s = max_s
        self._attempts = 0

    def next_s(self, *, at_least_s: float = 0.0, at_once: bool = False) -> float:
        """Returns the next delay in seconds.

        The delay is between half and all of a bound that doubles with each attempt, up to the maximum.

        Args:
            at_least_s: The minimum delay that the broker requested. It is capped at the maximum.
            at_once: Whether the first attempt after a `reset` is made without a delay, as when a broker has named the
                next address to try.
        """
        attempts = self._attempts
        self._attempts += 1
        if at_once and attempts == 0:
            return 0.0
        # The exponent is capped because a float would overflow after about a thousand attempts.
        bound_s = min(self._max_s, self._first_s * 2.0 ** min(attempts, 30))
        return max(min(at_least_s, self._max_s), bound_s * (0.5 + 0.5 * self._uniform()))

    def reset(self) -> None:
        self._attempts = 0
