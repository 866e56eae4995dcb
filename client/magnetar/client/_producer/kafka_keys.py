"""Sends each key to the partition that Kafka's Java client chooses for it.

That client takes 31 bits of the key's murmur2 hash modulo the number of partitions. The key's slot is folded into the
slots of that partition, as brokers do for Kafka's batches, so that key-ordered queues see one slot for each key.

Pure: this module does no I/O.
"""

from magnetar.client._transport.lookup import Layout
from magnetar.wire.slots import SLOTS, murmur2, slot_of


class KafkaPlacement:
    """The placement of keys in a layout that has all of its `key_partitions`."""

    def __init__(self, layout: Layout) -> None:
        # A layout gives an added partition the first slot SLOTS, but its shard has all slots.
        ranges = {one.shard_id: (one.first_slot % SLOTS, one.last_slot) for one in layout.shards}
        self._partitions = [(shard_id, *ranges[shard_id]) for shard_id in layout.partition_shards]

    def place(self, key: bytes) -> tuple[int, int]:
        """Returns the key's slot and its shard."""
        shard_id, first, last = self._partitions[(murmur2(key) & 0x7FFFFFFF) % len(self._partitions)]
        return first + (slot_of(key) - first) % (last + 1 - first), shard_id
