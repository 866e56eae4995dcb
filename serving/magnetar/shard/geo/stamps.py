"""Recognizes a cluster that has started from a snapshot of its disks, however recent the snapshot is.

1. After a cluster has made something durable, and before it tells the peer, it stores a *stamp* with a higher count.
   A snapshot that lacks the data therefore lacks the stamp.
2. The stamp travels with the request or response, and the peer stores it before it acts.
3. A broker that has started begins a new *run* of stamps, and offers it with its marker (`control/markers.py`). It
   issues no stamp before the peer has accepted the run, so a copy cannot catch up with the count of its original.

All brokers share one record. Within one history, a run therefore begins at or above every count of the earlier runs,
in whichever order the stamps reach the peer. After a crash, the stored count is never lower than the peer's.

Each stamp is a write to both metadata stores, so calls share stamps.
"""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable

from magnetar.catalog.errors import geo_conflict, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata.cluster.linearizable import compare_with_present, read_present
from magnetar.metadata.model.codec import parse_record
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, MetadataStore, Put, unchanged
from magnetar.v1.geo_pb2 import GeoStamp

RUN_ID_BYTES = 8
STAMPS_PER_S = 20
BURST_S = 2.0
"""A broker stores stamps for a peer at this rate at most, and may save up unused stamps for this long."""


def have_diverged(one: GeoStamp, other: GeoStamp) -> bool:
    """Returns whether two stamps cannot come from the same history of a cluster."""
    if one.run == other.run:
        return one.run_id != other.run_id
    earlier, later = (one, other) if one.run < other.run else (other, one)
    return earlier.count > later.first_count


class _Issuing:
    """Lets concurrent callers share a stamp. Each caller needs an attempt that began after its call."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.begun = self.finished = 0
        self.stamp = GeoStamp()
        self.due_s = float("-inf")

    async def wait_for_turn(self) -> None:
        now_s = asyncio.get_running_loop().time()
        self.due_s = max(self.due_s, now_s - BURST_S)
        if self.due_s > now_s:
            await asyncio.sleep(self.due_s - now_s)
        self.due_s += 1 / STAMPS_PER_S


class Stamps:
    """Stores the stamps of this cluster and of its peers, which are named by their instance ids.

    Methods raise RpcError or MetadataError.

    Args:
        verify: Returns once a peer has accepted the marker of this broker.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        verify: Callable[[str], Awaitable[None]],
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self.verify = verify
        self._with_run: set[str] = set()
        self._issuing: defaultdict[str, _Issuing] = defaultdict(_Issuing)
        self._receiving: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._received: dict[str, GeoStamp] = {}

    # --- the stamps of this cluster ---

    async def issue(self, peer: str) -> GeoStamp:
        """Returns a stamp that became durable during this call."""
        await self.verify(peer)
        shared = self._issuing[peer]
        wanted = shared.begun + 1
        async with shared.lock:
            if shared.finished < wanted:
                await shared.wait_for_turn()
                shared.begun += 1
                shared.stamp = await self._increase(peer)
                shared.finished = shared.begun
            return shared.stamp

    async def _increase(self, peer: str) -> GeoStamp:
        key, lost_at, count_since = self._keyspace.own_stamp(peer), None, None
        for _ in range(CAS_ATTEMPTS):
            stamp, revision = await self._read(key)
            # Another broker's stamp is as good, but a read may be stale. Only a count above one that was stored after
            # the first failed write is certain to be newer than this call.
            if count_since is not None and stamp.count > count_since:
                return stamp
            if count_since is None and lost_at is not None and revision > lost_at:
                count_since = stamp.count
            stamp.count += 1
            result = await self._store.txn([unchanged(key, revision)], [Put(key, stamp.SerializeToString())])
            if result.succeeded:
                return stamp
            lost_at = lost_at or result.revision
        raise too_many_changes("stamp", peer)

    async def to_offer(self, peer: str) -> GeoStamp:
        """Returns the stamp that goes with a marker, without increasing the count. The first call begins a run."""
        if peer in self._with_run:
            return (await self._read(self._keyspace.own_stamp(peer)))[0]
        return await self.begin_run(peer)

    async def begin_run(self, peer: str, *, at_least: int = 0) -> GeoStamp:
        """Begins a run. Once the peer has it, the peer refuses the stamps of earlier runs that this cluster lacks."""
        key = self._keyspace.own_stamp(peer)
        for _ in range(CAS_ATTEMPTS):
            stamp, revision = await self._read(key)
            stamp.run = max(stamp.run + 1, at_least)
            stamp.run_id, stamp.first_count = secrets.token_bytes(RUN_ID_BYTES), stamp.count
            if await self._write(key, stamp, unchanged(key, revision)):
                self._with_run.add(peer)
                return stamp
        raise too_many_changes("stamp", peer)

    async def has_issued(self, peer: str, count: int) -> bool:
        """Returns whether this cluster has reached a count that the peer has received."""
        key = self._keyspace.own_stamp(peer)
        if not count or (await self._read(key))[0].count >= count:
            return True
        found = await read_present(self._store, self._keyspace, key)
        return found is not None and parse_record(GeoStamp, found.value).count >= count

    # --- the stamps of the peers ---

    async def receive(self, peer: str, stamp: GeoStamp) -> None:
        """Returns once the stamp of a request or response is durable. Raises GEO_CONFLICT if it has diverged."""
        if not stamp.count or self._has_received(peer, stamp):
            return
        async with self._receiving[peer]:
            if not self._has_received(peer, stamp) and await self.merge(peer, stamp) is None:
                raise geo_conflict(
                    "a cluster and a copy of its disks have both replicated: stop one of them, and run `magnetar geo "
                    f"status` at the other (instance=`{peer}`)"
                )

    def _has_received(self, peer: str, stamp: GeoStamp) -> bool:
        known = self._received.get(peer)
        return known is not None and known.run_id == stamp.run_id and known.count >= stamp.count

    async def merge(self, peer: str, stamp: GeoStamp) -> int | None:
        """Stores the peer's stamp if it is the newest. Returns the highest count, or None if the stamp has diverged."""
        key = self._keyspace.peer_stamp(peer)
        for _ in range(CAS_ATTEMPTS):
            stored, revision = await self._read(key)
            if have_diverged(stored, stamp):
                if (await compare_with_present(self._store, self._keyspace, unchanged(key, revision))).succeeded:
                    return None
                continue
            is_newer = (stamp.run, stamp.count) > (stored.run, stored.count)
            if not is_newer or await self._write(key, stamp, unchanged(key, revision)):
                self._received[peer] = newest = GeoStamp()
                newest.CopyFrom(stamp if is_newer else stored)  # A reference would keep the whole request in memory.
                return newest.count
        raise too_many_changes("stamp", peer)

    async def replace(self, peer: str, stamp: GeoStamp, condition: Compare) -> bool:
        """Follows another history of the peer from now on. Returns False if the condition does not hold."""
        self._received.pop(peer, None)
        return await self._write(self._keyspace.peer_stamp(peer), stamp, condition)

    async def _read(self, key: str) -> tuple[GeoStamp, int]:
        found = await self._store.get(key)
        return (GeoStamp(), 0) if found is None else (parse_record(GeoStamp, found.value), found.mod_revision)

    async def _write(self, key: str, stamp: GeoStamp, condition: Compare) -> bool:
        return (await self._store.txn([condition], [Put(key, stamp.SerializeToString())])).succeeded
