"""Stores the newest epoch of each producer name of a topic in the metadata store.

Each connection that registers a name gets a higher epoch. Shards use the epoch to fence older connections with the same
name, as Kafka does for a `transactional.id`.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple

from magnetar.catalog.errors import too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, TopicCache
from magnetar.metadata.model.codec import PRODUCER_ID_BYTES, decode_producer, encode_producer
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import ProducerRecord
from magnetar.metadata.store import MetadataStore, Put, absent, unchanged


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
            record = ProducerRecord(producer_id, newest + 1 if newest else first)
            is_unchanged = absent(key) if found is None else unchanged(key, found.mod_revision)
            compares = [self._topics.is_unchanged(stored), is_unchanged]
            # If the outcome is unknown, the error propagates. The epoch may have been registered, but is then never
            # used.
            if (await self._store.txn(compares, [Put(key, encode_producer(record))])).succeeded:
                return RegisteredProducer(producer_id, record.epoch, taken=True)
        raise too_many_changes("producer", name)

    async def epoch(self, topic: str, name: str) -> int:
        """Returns the newest epoch of a producer name, or 0 if the name was never registered."""
        found = await self._store.get(self._keyspace.producer(topic, name))
        return 0 if found is None else decode_producer(found.value).epoch


def named_producer_id(topic: str, name: str) -> bytes:
    """Returns the id of a named producer: a 128-bit BLAKE2b hash of the topic and the name.

    Neither string can contain a zero byte, so a zero byte separates them unambiguously.
    """
    return blake2b(f"{topic}\0{name}".encode(), digest_size=PRODUCER_ID_BYTES, person=b"magnetar-name").digest()
