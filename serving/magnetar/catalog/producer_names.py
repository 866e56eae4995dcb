"""Stores the newest epoch of each producer name of a topic in the metadata store.

Each connection that registers a name gets a higher epoch. Shards use the epoch to fence older connections with the same
name, as Kafka does for a `transactional.id`.

The record of a name is deleted long after its last registration (`broker/topics/unused_names.py`). A connection that is
older still can continue, until the name is registered again.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from magnetar.catalog.errors import too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, TopicCache
from magnetar.metadata.model.codec import PRODUCER_ID_BYTES, decode_producer, encode_producer
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import ProducerRecord
from magnetar.metadata.store import Compare, KeyValue, MetadataStore, Put, absent, unchanged

FORGOTTEN = "~forgotten"
"""No producer can have this name. Its record has the highest deleted epoch, and the time of the last examination."""


class RegisteredProducer(NamedTuple):
    """The newest epoch of a producer name. `taken` is true if this request registered that epoch."""

    producer_id: bytes
    epoch: int
    taken: bool


class ProducerNames:
    def __init__(self, store: MetadataStore, keyspace: Keyspace, topics: TopicCache) -> None:
        self._store = store
        self._keyspace = keyspace
        self._topics = topics
        self.on_added: Callable[[str], None] = lambda topic: None
        """Is called with the topic when a new name has been registered."""

    async def register(self, topic: str, name: str, newest_known: int | None = None) -> RegisteredProducer:
        """Registers the next epoch of a producer name.

        Every shard on which the new connection opens then rejects older connections.

        A name's first epoch is derived from the topic's creation time, so it is higher than the epochs of a deleted
        topic with the same name. Producers of that topic may still be running and would otherwise be mistaken for this
        connection.

        The first epoch also grows with the topic's layout epoch, which is raised when the metadata is restored from a
        backup. A name that was registered after the backup loses its record in the restore, and starts again with a
        first epoch. Shards still remember the name's earlier epoch, and would reject the new one if it were lower.

        Args:
            newest_known: Register only if this is still the newest epoch. A request may arrive long after its client
                has retried it, or after another client has registered the name. Such a request must not take the name
                from that client.
        """
        key = self._keyspace.producer(topic, name)
        producer_id = named_producer_id(topic, name)
        for _ in range(CAS_ATTEMPTS):
            stored = await self._topics.read_usable(topic)
            found = await self._store.get(key)
            newest = 0 if found is None else decode_producer(found.value).epoch
            if newest_known not in (None, newest):
                return RegisteredProducer(producer_id, newest, taken=False)
            first = stored.record.created_us + stored.record.layout_epoch
            compares = [self._topics.is_unchanged(stored), _as_read(key, found)]
            if found is None:
                summary = await self._store.get(summary_key := self._keyspace.producer(topic, FORGOTTEN))
                first = first if summary is None else max(first, decode_producer(summary.value).epoch + 1)
                compares.append(_as_read(summary_key, summary))
            record = ProducerRecord(producer_id, newest + 1 if newest else first)
            # If the outcome is unknown, the error propagates. The epoch may have been registered, but is then never
            # used.
            if (await self._store.txn(compares, [Put(key, encode_producer(record))])).succeeded:
                if found is None:
                    self.on_added(topic)
                return RegisteredProducer(producer_id, record.epoch, taken=True)
        raise too_many_changes("producer", name)

    async def epoch(self, topic: str, name: str) -> int:
        """Returns the newest epoch of a producer name, or 0 if the name has no record."""
        found = await self._store.get(self._keyspace.producer(topic, name))
        return 0 if found is None else decode_producer(found.value).epoch

    async def may_have_had(self, topic: str, name: str) -> bool:
        """Returns whether the name was registered, or may be among those whose records were deleted."""
        return await self.epoch(topic, name) > 0 or await self.epoch(topic, FORGOTTEN) > 0

    async def may_be_forgotten(self, topic: str, epoch: int) -> bool:
        """Returns whether a deleted record may have had this epoch. Call this after finding that a name has none."""
        if epoch > await self.epoch(topic, FORGOTTEN):
            return False
        return epoch >= (await self._topics.read_usable(topic)).record.created_us


def _as_read(key: str, found: KeyValue | None) -> Compare:
    return absent(key) if found is None else unchanged(key, found.mod_revision)


def named_producer_id(topic: str, name: str) -> bytes:
    """Returns the id of a named producer: a 128-bit BLAKE2b hash of the topic and the name.

    Neither string can contain a zero byte, so a zero byte separates them unambiguously.
    """
    return blake2b(f"{topic}\0{name}".encode(), digest_size=PRODUCER_ID_BYTES, person=b"magnetar-name").digest()
