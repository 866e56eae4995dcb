"""Remembers the brokers that have crashed.

A broker's registration ends with its session, however the broker stops. Each broker therefore also keeps a record that
is not leased: it renews the record every RENEWAL_S, and deletes it when it begins to shut down. A broker that has such
a record and no session has crashed, hangs or is cut off. That holds even if no other server was running at the time.

The records serve only to inform operators. A backup omits them, and they expire after REMEMBERED_S.
"""

from dataclasses import dataclass

from magnetar.metadata import listing
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, MetadataStore, Put, absent, unchanged

RENEWAL_S = 60.0
REMEMBERED_S = 24 * 3600
"""For how long a server that is down is reported after others have taken over its work."""


@dataclass(frozen=True, slots=True)
class LastSeen:
    """When a broker was last known to run. The stored value is the time and the address, separated by a space."""

    broker_id: str
    address: str
    seen_us: int
    revision: int


def is_remembered(since_us: int, now_us: int) -> bool:
    return now_us - since_us < REMEMBERED_S * 1_000_000


class LastSeenRecords:
    """Reads and writes the records. All methods raise MetadataError."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace

    async def renew(self, broker_id: str, address: str, now_us: int) -> None:
        await self._store.txn([], [Put(self._keyspace.last_seen(broker_id), f"{now_us} {address}".encode())])

    async def shut_down(self, broker_id: str) -> None:
        await self._store.txn([], [Delete(self._keyspace.last_seen(broker_id))])

    async def crashed(self, now_us: int) -> list[LastSeen]:
        """Returns the records of the brokers that have crashed within REMEMBERED_S, ordered by id."""
        records = [one for one in await self._all() if is_remembered(one.seen_us, now_us)]
        if records:
            sessions = listing.items(self._store, self._keyspace.brokers_prefix())
            running = {self._keyspace.parse_broker(item.key) async for item in sessions}
            records = [one for one in records if one.broker_id not in running]
        # A broker that shut down between the two listings has deleted its record before it ended its session.
        still = set(await self._all()) if records else set()
        return [one for one in records if one in still]

    async def forget(self, record: LastSeen) -> bool:
        """Deletes the record, unless its broker has returned. Returns whether it did."""
        key = self._keyspace.last_seen(record.broker_id)
        compares = [unchanged(key, record.revision), absent(self._keyspace.broker(record.broker_id))]
        return (await self._store.txn(compares, [Delete(key)])).succeeded

    async def forget_expired(self, now_us: int) -> None:
        for record in await self._all():
            if not is_remembered(record.seen_us, now_us):
                await self.forget(record)

    async def _all(self) -> list[LastSeen]:
        records = []
        async for item in listing.items(self._store, self._keyspace.last_seen_prefix()):
            time, _, address = item.value.decode(errors="replace").partition(" ")
            seen_us = int(time) if time.isdecimal() and len(time) < 19 else 0  # A damaged record has expired.
            records.append(LastSeen(self._keyspace.parse_last_seen(item.key), address, seen_us, item.mod_revision))
        return records
