"""Checks the cluster's feature level before the client uses a feature that older brokers would mishandle."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import OrderRefused

DELIVERY = "delivery"
"""The feature that lets brokers store delivery counts and delays."""
LEASES = "leases"
"""The feature that lets brokers store the leases of queue messages."""
LEASE_RETURNS = "lease-returns"
"""The feature that lets a lease end without a failed attempt."""
COMPACTION = "compaction"
"""The feature that lets batches hold tombstones."""
FILTERS = "filters"
"""The feature that lets subscriptions have filters."""
FILTER_CHANGES = "filter-changes"
SUBSCRIPTION_CONTROLS = "subscription-controls"
"""The feature that lets the filter of a subscription be replaced."""
PULSAR_EXTRAS = "pulsar-extras"
"""The feature that lets batches say that Pulsar's hashes have chosen their partition."""


async def check_delivery(brokers: Brokers, otherwise: str) -> None:
    """Checks that the `delivery` feature is enabled. See `check_feature`."""
    await check_feature(brokers, DELIVERY, otherwise)


async def check_filters(brokers: Brokers) -> None:
    """Checks that the `filters` feature is enabled, because an older broker would ignore a filter."""
    await check_feature(brokers, FILTERS, "subscriptions cannot have filters")


async def check_feature(brokers: Brokers, feature: str, otherwise: str) -> None:
    """Checks that a feature is enabled.

    Args:
        otherwise: The start of the error message, which describes the limitation without the feature.

    Raises:
        OrderRefused: The feature is not enabled.
        MagnetarError: The request failed.
    """
    from magnetar.v1 import admin_pb2  # It is slow to import, and most programs do not need it.

    request = admin_pb2.ClusterLevelRequest().SerializeToString()
    response = await brokers.call(ADMIN_SERVICE + "ClusterLevel", request, several=True)
    if feature not in admin_pb2.ClusterLevelResponse.FromString(response).features:
        raise OrderRefused(
            f"{otherwise} at the cluster's current feature level: raise the level with `magnetar cluster level "
            "--raise`, after which the cluster cannot be downgraded"
        )


class FeatureCheck:
    """Checks a feature until a check succeeds. The feature level never decreases, so one success is enough.

    Concurrent calls return in the order in which they began.

    Attributes:
        waiting: The number of calls in progress.
    """

    def __init__(self, brokers: Brokers, feature: str, otherwise: str) -> None:
        self._check = partial(check_feature, brokers, feature, otherwise)
        self._is_enabled = False
        self._lock = asyncio.Lock()
        self.waiting = 0

    async def require(self) -> None:
        """Raises the errors of `check_feature`."""
        async with self._turn():
            if not self._is_enabled:
                await self._check()
                self._is_enabled = True

    async def wait(self) -> None:
        """Waits for the calls that are in progress."""
        async with self._turn():
            pass

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        self.waiting += 1
        try:
            async with self._lock:
                yield
        finally:
            self.waiting -= 1
