"""Registered names of a topic's producers in the metadata store: the newest epoch of each name."""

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
    """The newest epoch of a producer's name. `taken`: it was registered by this request."""

    producer_id: bytes
    epoch: int
    taken: bool


class ProducerNames:
    def __init__(self, store: MetadataStore, keyspace: Keyspace, topics: TopicCache) -> None:
        self._store = store
        self._keyspace = keyspace
        self._topics = topics

    async def register(self, topic: str, name: str, newest_known: int | None = None) -> RegisteredProducer:
        """Registers the next epoch of a name. Older connections are refused wherever this one opens.

        The first epoch follows from the time at which the topic was created. So it is above those of a deleted topic
        with this name: its producers may still run, and would count as this connection. It grows with the layout's
        epoch, which a restore from a backup raises: shards know the epochs of names that the backup lacks.

        newest_known   register only if this is the newest epoch. A request may arrive long after its client has sent it
                       again, or another client has registered the name; it must not take the name from that client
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
            # If the outcome is unknown the error is passed on: the epoch may be registered, and is then never used.
            if (await self._store.txn(compares, [Put(key, encode_producer(record))])).succeeded:
                return RegisteredProducer(producer_id, record.epoch, taken=True)
        raise too_many_changes("producer", name)

    async def epoch(self, topic: str, name: str) -> int:
        """The newest epoch of a name, 0 if it was never registered."""
        found = await self._store.get(self._keyspace.producer(topic, name))
        return 0 if found is None else decode_producer(found.value).epoch


def named_producer_id(topic: str, name: str) -> bytes:
    """The id of a named producer: 128 bits of BLAKE2b over topic and name, which contain no zero byte."""
    return blake2b(f"{topic}\0{name}".encode(), digest_size=PRODUCER_ID_BYTES, person=b"magnetar-name").digest()
