"""Deletes the records of producer names that are no longer registered, so that short-lived names do not fill the store.

1. A topic is examined after a new name was registered in it, at most once in EXAMINED_EVERY_US, and only if it has more
   than NAMES_KEPT names.
2. An examination writes the time into each record that has none. A registration removes that time again.
3. A record whose time is older than UNUSED_US is deleted. Shards forget an idle producer much earlier.
4. The same transaction stores the highest deleted epoch under the name FORGOTTEN. A name that returns starts above that
   epoch, so its epochs never repeat, whatever the clocks say. See `catalog/producer_names.py`.
"""

from collections.abc import Callable
from dataclasses import replace

from magnetar.catalog.producer_names import FORGOTTEN
from magnetar.metadata import listing
from magnetar.metadata.model.codec import PRODUCER_ID_BYTES, decode_producer, encode_producer
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import ProducerRecord
from magnetar.metadata.store import Delete, KeyValue, MetadataStore, Operation, Put, absent, unchanged

NAMES_KEPT = 100
EXAMINED_EVERY_US = 24 * 3600 * 1_000_000
UNUSED_US = 30 * EXAMINED_EVERY_US
CHANGED_AT_ONCE = 50
TOPICS_WAITING_MAX = 10_000


class UnusedNames:
    """Remembers the topics in which this broker has registered new names, and examines them."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._waiting: dict[str, None] = {}

    def name_added(self, topic: str) -> None:
        if len(self._waiting) < TOPICS_WAITING_MAX:
            self._waiting[topic] = None

    async def forget(self, now_us: Callable[[], int]) -> None:
        """Examines the waiting topics. Raises MetadataError, after which a topic waits for its next new name."""
        for topic in list(self._waiting):
            del self._waiting[topic]
            await self._examine(topic, now_us())

    async def _examine(self, topic: str, now_us: int) -> None:
        prefix, key = self._keyspace.producers_prefix(topic), self._keyspace.producer(topic, FORGOTTEN)
        summary = await self._store.get(key)
        if summary is not None and abs(now_us - decode_producer(summary.value).noticed_us) < EXAMINED_EVERY_US:
            return
        if not (await self._store.range(prefix, limit=NAMES_KEPT)).more:
            return
        async for page in listing.pages(self._store, prefix):
            due = [item for item in page.items if item.key != key and _is_due(item, now_us)]
            for start in range(0, len(due), CHANGED_AT_ONCE):
                await self._change(key, due[start : start + CHANGED_AT_ONCE], now_us)

    async def _change(self, key: str, items: list[KeyValue], now_us: int) -> None:
        """Does nothing if a name was registered or the topic was deleted meanwhile. The next examination retries."""
        summary = await self._store.get(key)
        highest = 0 if summary is None else decode_producer(summary.value).epoch
        operations: list[Operation] = []
        for item in items:
            record = decode_producer(item.value)
            if record.noticed_us:
                highest = max(highest, record.epoch)
                operations.append(Delete(item.key))
            else:
                operations.append(Put(item.key, encode_producer(replace(record, noticed_us=now_us))))
        compares = [unchanged(item.key, item.mod_revision) for item in items]
        compares.append(absent(key) if summary is None else unchanged(key, summary.mod_revision))
        operations.append(Put(key, encode_producer(ProducerRecord(bytes(PRODUCER_ID_BYTES), highest, now_us))))
        await self._store.txn(compares, operations)


def _is_due(item: KeyValue, now_us: int) -> bool:
    noticed_us = decode_producer(item.value).noticed_us
    return not noticed_us or noticed_us + UNUSED_US < now_us
