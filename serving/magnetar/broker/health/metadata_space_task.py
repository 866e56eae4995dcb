"""Measures the metadata store regularly, and reports its forecast (`metadata_space.py`) in health and metrics.

The store of `magnetar standalone` is not measured. It has no quota, and its bookie reports the disk that they share.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol, runtime_checkable

from prometheus_client import CollectorRegistry, Gauge

from magnetar.broker.health import metadata_space
from magnetar.broker.health.metadata_space import Space, decode_samples, encode_samples, full_in_s, with_sample
from magnetar.metadata.cluster.barrier import backend_of
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, Put, absent, unchanged

MEASURE_S = 600.0
RESPONSE_S = 4.0
ETCD_QUOTA_BYTES = 2 << 30
"""The default of etcd, which reports its quota only since release 3.6."""


@runtime_checkable
class _MeasuredStore(Protocol):
    async def space(self) -> tuple[int, int] | None: ...


class MetadataSpaceMetrics:
    """The gauges of the last measurement, which are NaN before the first one."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def gauge(name: str, text: str) -> Gauge:
            created = Gauge(f"magnetar_broker_metadata_{name}", text, registry=registry)
            created.set(math.nan)
            return created

        self.used = gauge("used_bytes", "Bytes in use in the metadata store, measured every ten minutes")
        self.quota = gauge("quota_bytes", "The size at which the metadata store is full")
        self.full_in = gauge("full_in_seconds", "Time until the metadata store is full, or +Inf without steady growth")


class MetadataSpaceTask:
    """Any broker adds the next sample when it is due.

    Args:
        quota_bytes: The quota of an etcd that does not report it, or 0 for etcd's default.
        may_store: Returns whether the clock is trusted.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        quota_bytes: int,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        may_store: Callable[[], bool],
    ) -> None:
        self._store = store
        self._key = keyspace.sizes()
        self._quota_bytes = quota_bytes
        self._metrics = MetadataSpaceMetrics(registry)
        self._now_us = now_us
        self._may_store = may_store

    async def round(self) -> None:
        with suppress(MetadataError):  # Other tasks report an outage.
            await self._measure(stores=self._may_store())

    async def notices(self) -> list[str]:
        """Returns the health notices. There are none if the store does not respond, which is reported elsewhere."""
        try:
            async with asyncio.timeout(RESPONSE_S):
                space = await self._measure(stores=False)
        except MetadataError, TimeoutError:
            return []
        return [] if space is None else metadata_space.notices(space)

    async def _measure(self, *, stores: bool) -> Space | None:
        backend = backend_of(self._store)
        if not isinstance(backend, _MeasuredStore) or (measured := await backend.space()) is None:
            return None
        used_bytes, quota_bytes = measured[0], measured[1] or self._quota_bytes
        space = Space(used_bytes, quota_bytes or ETCD_QUOTA_BYTES, is_assumed=not quota_bytes)
        found, now_s = await self._store.get(self._key), self._now_us() // 1_000_000
        samples = decode_samples(b"" if found is None else found.value, now_s)
        left_s = full_in_s(samples, used_bytes, space.quota_bytes)
        self._metrics.used.set(used_bytes)
        self._metrics.quota.set(space.quota_bytes)
        self._metrics.full_in.set(math.inf if left_s is None else left_s)
        if stores and (longer := with_sample(samples, now_s, used_bytes)) is not None:
            is_unchanged = absent(self._key) if found is None else unchanged(self._key, found.mod_revision)
            await self._store.txn([is_unchanged], [Put(self._key, encode_samples(longer))])
        return space._replace(full_in_s=left_s)
