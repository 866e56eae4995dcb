"""Leader election: the candidate that creates the election's key under a lease becomes the leader.

Leadership is only a hint, because two candidates may briefly both believe that they are the leader. Work that only the
leader may do must be done in a transaction that includes the `still_leader()` compare.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable

from magnetar.metadata.model.codec import encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import (
    Changes,
    Compare,
    KeyValue,
    Lease,
    LeaseExpired,
    MetadataError,
    MetadataStore,
    Put,
    absent,
    created_at,
)
from magnetar.metadata.watch_prefix import LISTED_AGAIN_S
from magnetar.runtime.backoff import ExponentialBackoff

LEASE_S = 5.0


class Election:
    """One candidate in an election. Only `leader` may be used by several tasks concurrently."""

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        name: str,
        candidate: str,
        *,
        lease_s: float = LEASE_S,
        rng: random.Random | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        eligible: asyncio.Event | None = None,
    ) -> None:
        """If `eligible` is given, the candidate campaigns only while that event is set."""
        self._eligible = eligible
        self._store = store
        self._key = keyspace.election(name)
        self._candidate = candidate
        self._lease_s = lease_s
        self._rng = rng or random.Random()
        self._sleep = sleep
        self._lease: Lease | None = None
        self._term = 0

    @property
    def leader(self) -> bool:
        """Whether this candidate leads, as far as this process knows."""
        return self._term != 0 and self._lease is not None and not self._lease.lost

    def still_leader(self) -> Compare:
        """Returns a compare that holds until this candidate loses its current leadership."""
        assert self._term, "not elected"
        return created_at(self._key, self._term)

    async def campaign(self) -> None:
        """Waits until this candidate is the leader.

        It keeps waiting while another candidate leads, and while the store is unavailable or rejects requests.
        """
        backoff = ExponentialBackoff(self._rng.random)
        while True:
            if self._eligible is not None:
                await self._eligible.wait()
            try:
                lease = await self._living_lease()
                result = await self._store.txn(
                    [absent(self._key)], [Put(self._key, encode_text(self._candidate), lease.lease_id)]
                )
                if result.succeeded:
                    self._term = result.revision
                    return
                found = await self._store.get(self._key)
                if found is not None and found.lease_id == lease.lease_id:
                    # An earlier transaction elected this candidate, but its response was lost.
                    self._term = found.create_revision
                    return
                if found is not None:
                    await self._wait_changed(found)
                    backoff = ExponentialBackoff(self._rng.random)
            except LeaseExpired:
                self._lease = None
            except MetadataError:
                await self._sleep(backoff.next_s())

    async def wait_lost(self) -> None:
        """Returns when the leadership has ended, because the lease or its key was lost."""
        while self.leader:
            assert self._lease is not None
            lease = asyncio.create_task(self._lease.wait_lost())
            key = asyncio.create_task(self._wait_key_lost())
            try:
                await asyncio.wait((lease, key), return_when=asyncio.FIRST_COMPLETED)
                if key.done():
                    key.result()
                    self._term = 0
            finally:
                lease.cancel()
                key.cancel()
                await asyncio.gather(lease, key, return_exceptions=True)
        self._term = 0

    async def resign(self) -> None:
        """Gives up the leadership or candidacy, so that another candidate can be elected immediately.

        Raises:
            MetadataUnavailable: The key may still exist. It is then deleted when its lease expires.
        """
        lease, self._lease, self._term = self._lease, None, 0
        if lease is not None:
            await lease.revoke()

    async def _living_lease(self) -> Lease:
        if self._lease is None or self._lease.lost:
            self._lease = await self._store.grant_lease(self._lease_s)
        return self._lease

    async def _wait_changed(self, seen: KeyValue) -> None:
        """Waits until the key may differ from `seen`. Also returns after a timeout, since a watch can miss changes."""
        if await self._watch_after(seen.mod_revision):
            return
        # The key is older than the store's history. Every further watch from its revision would also end at once.
        current = await self._store.range(self._key, limit=1)
        if seen in current.items:
            await self._watch_after(current.revision)

    async def _watch_after(self, revision: int) -> bool:
        """Waits for a change of the key, or a timeout. Returns False if the store no longer has that history."""
        watch = self._store.watch(self._key, from_revision=revision + 1)
        try:
            async with asyncio.timeout(LISTED_AGAIN_S):
                async for event in watch:
                    if not isinstance(event, Changes):
                        return False
                    # The watch covers a prefix, so it may also report the keys of other elections.
                    if any(change.key == self._key for change in event.changes):
                        break
            return True
        except TimeoutError:
            return True
        finally:
            await watch.close()

    async def _wait_key_lost(self) -> None:
        backoff = ExponentialBackoff(self._rng.random)
        while True:
            try:
                found = await self._store.get(self._key)
                if found is None or found.create_revision != self._term:
                    return
                await self._wait_changed(found)
            except MetadataError:
                await self._sleep(backoff.next_s())
