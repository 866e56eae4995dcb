"""Limits how many pipelined requests all connections of a port start in one iteration of the event loop.

Renewing a lease, or getting a response from a bookie, takes several iterations. If each of them first handled all the
requests that have arrived, an overloaded broker would lose its session and declare its bookies failed.
"""

import asyncio


class IterationBudget:
    """A connection may always start one request in an iteration, and calls `take` before each further one."""

    def __init__(self, requests_max: int) -> None:
        self._requests_max = requests_max
        self._taken = 0

    def take(self) -> bool:
        """Returns False if the request has to wait for the next iteration."""
        if not self._taken:
            asyncio.get_running_loop().call_soon(self._refill)
        self._taken += 1
        return self._taken <= self._requests_max

    def _refill(self) -> None:
        self._taken = 0
