"""Shares a broker's write capacity between tenants, without any configured limit.

Batches reach the bookies' disks in the order in which the broker accepts them. A tenant that publishes as fast as it
can fills that queue, and every other tenant's batch then waits for the whole queue. While several tenants publish, each
may therefore have only SHARE_BYTES in the queue, and its further batches wait in its own connections. A tenant that is
alone on the broker may use the whole queue. Behind slow bookies, `broker_api/admission.py` keeps the queue short.
"""

import asyncio
import math
from collections import deque

from magnetar.shard.producers.budget import ByteBudget

SHARE_BYTES = 512 << 10
"""A tenant's next batch waits while the tenant has this many bytes that are accepted but not yet stored."""
BATCH_COST_BYTES = 4 << 10
"""Added to the size of each batch, because many small batches cost more than one large batch."""
ACTIVE_S = 10.0
"""How long after its last batch a tenant still counts as publishing."""
COUNTED_S = 0.1
"""The longest time for which a batch counts toward its tenant's share.

Without this limit, a shard that cannot write would block its tenant's other shards.
"""


class _Queued:
    """A batch that counts toward a tenant's share."""

    __slots__ = ("cost_bytes", "share", "until_s")

    def __init__(self, share: TenantShare, cost_bytes: int, until_s: float) -> None:
        self.share = share
        self.cost_bytes = cost_bytes
        self.until_s = until_s

    def end(self) -> None:
        self.share.release(self.cost_bytes)
        self.cost_bytes = 0


class TenantShare:
    """The batches of one tenant that are being stored."""

    def __init__(self) -> None:
        self.used_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._queued: deque[_Queued] = deque()
        self._queued_bytes = 0
        self._waiting = 0
        self._turn = asyncio.Lock()
        self._released = asyncio.Event()

    @property
    def is_full(self) -> bool:
        """Whether the caller has to `wait` before it appends a batch."""
        return self._waiting > 0 or self._queued_bytes >= SHARE_BYTES

    async def wait(self) -> None:
        """Waits until the tenant may append one batch. The tenant's connections take turns."""
        self._waiting += 1
        try:
            async with self._turn:
                self._expire()
                while self._queued_bytes >= SHARE_BYTES:
                    self._released.clear()
                    oldest = self._queued[0]
                    expiry = self._loop.call_at(oldest.until_s, oldest.end)
                    await self._released.wait()
                    expiry.cancel()
                    self._expire()
        finally:
            self._waiting -= 1

    def appended(self, pending: ByteBudget, size_bytes: int) -> None:
        """Counts a batch towards the share until its shard has stored all batches accepted so far.

        `pending` is the shard's budget of bytes that are accepted but not yet stored.
        """
        self._expire()
        queued = _Queued(self, size_bytes + BATCH_COST_BYTES, self._loop.time() + COUNTED_S)
        self._queued.append(queued)
        self._queued_bytes += queued.cost_bytes
        pending.when_released(queued.end)

    def release(self, cost_bytes: int) -> None:
        self._queued_bytes -= cost_bytes
        self._released.set()

    def _expire(self) -> None:
        now_s = self._loop.time()
        while self._queued and (not self._queued[0].cost_bytes or self._queued[0].until_s <= now_s):
            self._queued.popleft().end()


class FairShares:
    """The shares of the tenants that publish to one broker."""

    def __init__(self) -> None:
        self._now_s = asyncio.get_running_loop().time
        self._shares: dict[str, TenantShare] = {}
        self._last_tenant = ""
        self._last_s = self._other_tenant_s = self._swept_s = -math.inf

    def publishing(self, tenant: str) -> TenantShare | None:
        """Records that the tenant is about to publish. Returns its share, or None if no other tenant is publishing."""
        if tenant != self._last_tenant:
            self._last_tenant, self._other_tenant_s = tenant, self._last_s
        now_s = self._last_s = self._now_s()
        if now_s - self._other_tenant_s > ACTIVE_S:
            return None
        if now_s - self._swept_s > ACTIVE_S:
            self._shares = {name: share for name, share in self._shares.items() if share.used_s >= self._swept_s}
            self._swept_s = now_s
        share = self._shares.get(tenant)
        if share is None:
            share = self._shares[tenant] = TenantShare()
        share.used_s = now_s
        return share
