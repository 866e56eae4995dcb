"""The node id by which Kafka clients identify a broker.

A broker keeps its id through restarts. If every deployment uses new broker names, their records would add up, so the
record of a broker that is not running is deleted once NODES_KEPT newer ids exist. `magnetar brokers forget` deletes it
too. That broker would get a new id.
"""

from collections.abc import Iterable
from contextlib import suppress

from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_counter, encode_counter
from magnetar.metadata.model.keyspace import COUNTER_KAFKA_NODE, Keyspace
from magnetar.metadata.store import Change, Delete, KeyValue, MetadataError, MetadataStore, Put, absent, unchanged
from magnetar.metadata.watch_prefix import Follower

ATTEMPTS = 100
"""The number of attempts, which allows this many other brokers to allocate their ids concurrently."""
NODES_KEPT = 1_000
DELETED_PER_START_MAX = 20


class KnownNodes:
    """Follows the node ids of all brokers, including those that are not running."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self.numbers: list[int] = []
        """The node ids, the newest first."""
        self.follower = Follower(store, keyspace.kafka_nodes_prefix(), self._listed, self._changed)
        self._items: dict[str, KeyValue] = {}

    def _listed(self, items: Iterable[KeyValue]) -> None:
        self._items = {item.key: item for item in items}
        self.numbers = sorted({decode_counter(item.value) for item in self._items.values()}, reverse=True)

    def _changed(self, changes: Iterable[Change]) -> None:
        items = self._items | {change.key: change.current for change in changes}
        self._listed(item for item in items.values() if item is not None)


async def node_number(store: MetadataStore, keyspace: Keyspace, broker_id: str) -> int:
    """Returns the broker's node id, allocating it if needed.

    Ids start at 1 and are never reused. Raises MetadataError.
    """
    key, counter = keyspace.kafka_node(broker_id), keyspace.counter(COUNTER_KAFKA_NODE)
    for _ in range(ATTEMPTS):
        found = await store.get(key)
        if found is not None:
            return decode_counter(found.value)
        last = await store.get(counter)
        number = 1 if last is None else decode_counter(last.value) + 1
        is_next = unchanged(counter, 0 if last is None else last.mod_revision)
        value = encode_counter(number)
        if (await store.txn([absent(key), is_next], [Put(key, value), Put(counter, value)])).succeeded:
            if number > NODES_KEPT:
                with suppress(MetadataError):  # The next new broker continues.
                    await _forget_oldest(store, keyspace)
            return number
    raise MetadataError(
        "could not allocate a Kafka node id because too many brokers are starting: restart this broker "
        f"(broker=`{broker_id}`)"
    )


async def _forget_oldest(store: MetadataStore, keyspace: Keyspace) -> None:
    """Deletes some of the records that have NODES_KEPT newer ones. It counts records, because a restore skips ids."""
    items = [item async for item in listing.items(store, keyspace.kafka_nodes_prefix())]
    items.sort(key=lambda item: decode_counter(item.value))
    deleted = 0
    for item in items[:-NODES_KEPT]:
        is_gone = absent(keyspace.broker(keyspace.parse_kafka_node(item.key)))
        result = await store.txn([unchanged(item.key, item.mod_revision), is_gone], [Delete(item.key)])
        deleted += result.succeeded
        if deleted == DELETED_PER_START_MAX:
            return
