"""The failure that a consumer raises next, and the event that wakes its waiting calls.

A permanent failure of a fetcher ends the consumer. Other failures are raised by the application's next call: an
acknowledgement that failed and was not awaited, or a shard that was unreachable for the whole timeout, unless the shard
has responded by the time of that call.
"""

import asyncio

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._fetcher.shard_fetcher import ShardFetcher
from magnetar.client.errors import MagnetarError, RetriableError


class ConsumerStatus:
    """Holds at most one failure until a call raises it.

    Attributes:
        changed: Set when a batch arrives, or when a fetcher opens, finishes or fails.
        failure: The error that the application's next call raises.
    """

    def __init__(self, lifetime: Lifetime) -> None:
        self.lifetime = lifetime
        self.changed = asyncio.Event()
        self.failure: MagnetarError | None = None
        self._unreachable: ShardFetcher | None = None

    async def change(self) -> None:
        """Waits until `changed` is set again."""
        self.changed.clear()
        await self.changed.wait()

    def raise_failure(self, *, outages: bool = True) -> None:
        """Raises `failure`, if any, and clears it.

        Args:
            outages: Whether to raise a failure that only reports an outage. If not, it is kept for a later call.
        """
        if not outages and (self._unreachable is not None or isinstance(self.failure, RetriableError)):
            return
        failure, self.failure, self._unreachable = self.failure, None, None
        if failure is not None:
            raise failure.again()

    def reached(self, fetcher: ShardFetcher) -> None:
        if self._unreachable is fetcher:
            self._unreachable, self.failure = None, None

    def fetcher_failed(self, error: MagnetarError) -> None:
        self.lifetime.fail(error)
        self._keep_failure(error)
        self.changed.set()

    def request_failed(self, error: MagnetarError) -> None:
        if self.failure is None or self._unreachable is not None:
            self._keep_failure(error)
        self.changed.set()

    def unreachable(self, fetcher: ShardFetcher, error: MagnetarError) -> None:
        if self.failure is None:
            self._keep_failure(error, unreachable=fetcher)
        self.changed.set()

    def _keep_failure(self, error: MagnetarError, unreachable: ShardFetcher | None = None) -> None:
        self.failure, self._unreachable = error, unreachable
        self.lifetime.time_slice.end_budgets()
