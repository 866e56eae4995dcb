"""The node id by which Kafka clients identify a broker. A broker gets its id once and keeps it permanently."""

from __future__ import annotations

from magnetar.metadata.model.codec import decode_counter, encode_counter
from magnetar.metadata.model.keyspace import COUNTER_KAFKA_NODE, Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, Put, absent, unchanged

ATTEMPTS = 100
"""The number of attempts, which allows this many other brokers to allocate their ids concurrently."""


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
            return number
    raise MetadataError(
        "could not allocate a Kafka node id because too many brokers are starting: restart this broker "
        f"(broker=`{broker_id}`)"
    )
