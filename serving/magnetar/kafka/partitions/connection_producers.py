"""Tracks the producers that each Kafka client connection uses.

1. A producer belongs to the newest connection that has used it. If older connections could still use it, unread
   requests from a lost connection could overtake the batches that the client resends.
2. A producer that sends no batches for `IDLE_S` is unregistered from its shard, so that an idle application does not
   keep shards in use.
3. The broker attributes batches without a producer id to a producer that it creates for their connection. Later
   connections reuse that producer's id, because a shard remembers each id for an hour. Some applications open a
   connection for every message, and would otherwise fill the shard's memory with ids.
"""

import asyncio
import uuid
from heapq import heappop, heappush

from magnetar.kafka.partitions.producer import PartitionProducer
from magnetar.kafka.partitions.sequences import table_id
from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.node.authorization import Rule
from magnetar.wire.kafka_records import NO_PRODUCER

IDLE_S = 60.0
PRODUCERS_MAX = 10_000
"""The maximum number of (producer, partition) pairs that one connection may have used within `IDLE_S`."""


class UnnamedProducers:
    """Allocates ids for producers that send none. Ids are reused, so only one per concurrent connection is needed."""

    def __init__(self) -> None:
        self._of_broker = uuid.uuid4().bytes[:12]
        self._free: list[int] = []
        self._taken = 0

    def take(self) -> int:
        """Returns a number that no other connection is using."""
        self._taken += 1
        return heappop(self._free) if self._free else self._taken - 1

    def release(self, number: int) -> None:
        self._taken -= 1
        heappush(self._free, number)

    def table_id(self, number: int) -> bytes:
        return self._of_broker + number.to_bytes(4, "big")


class ConnectionProducers:
    """The producers of one connection.

    `newest` is shared by all connections, and maps each Kafka producer id to the newest connection that used it.
    """

    def __init__(
        self, connection: KafkaConnection, newest: dict[int, KafkaConnection], unnamed: UnnamedProducers
    ) -> None:
        self._connection = connection
        self._newest = newest
        self._unnamed = unnamed
        self._number = unnamed.take()
        self._producers: dict[tuple[str, int, int], PartitionProducer] = {}
        self._loop = asyncio.get_running_loop()
        self._idle_check = self._loop.call_later(IDLE_S, self._close_idle)

    def get(self, topic: str, partition: int, producer_id: int) -> PartitionProducer | None:
        """Returns the producer, or None if it belongs to a newer connection or this connection has too many."""
        key = (topic, partition, producer_id)
        producer = self._producers.get(key)
        if producer_id != NO_PRODUCER and self._newest.get(producer_id) is not self._connection:
            if self._newest.get(producer_id, self._connection).number > self._connection.number:
                return None
            self._newest[producer_id] = self._connection
        if producer is None:
            if len(self._producers) >= PRODUCERS_MAX:
                return None
            has_id = producer_id != NO_PRODUCER
            in_table = table_id(producer_id) if has_id else self._unnamed.table_id(self._number)
            producer = self._producers[key] = PartitionProducer(topic, partition, in_table, has_sequences=has_id)
        producer.used_s = self._loop.time()
        return producer

    def close(self) -> None:
        """Closes all producers. Batches that were already passed to the logs are still stored."""
        self._idle_check.cancel()
        self._drop(list(self._producers))
        self._unnamed.release(self._number)

    def check_permissions(self) -> None:
        """Closes the producers for which the client has lost permission, so that their next batches are rejected."""
        for producer in self._producers.values():
            opening = producer.opening
            if opening is not None and not self._connection.allows(Rule.PRODUCE, opening.shard.topic):
                producer.close_opening()

    def _close_idle(self) -> None:
        now_s, idle = self._loop.time(), []
        for key, producer in self._producers.items():
            if producer.last_batch is not None and not producer.last_batch.has_response:
                # If the pending batch fails, this producer's state is needed to keep later batches behind the retry.
                producer.kept_until_s = now_s + 2 * IDLE_S
            elif now_s >= max(producer.used_s + IDLE_S, producer.kept_until_s):
                idle.append(key)
        self._drop(idle)
        self._idle_check = self._loop.call_later(IDLE_S, self._close_idle)

    def _drop(self, keys: list[tuple[str, int, int]]) -> None:
        for key in keys:
            self._producers.pop(key).close()
        used = {producer_id for _, _, producer_id in self._producers}
        for producer_id in {key[2] for key in keys} - used:
            if self._newest.get(producer_id) is self._connection:
                del self._newest[producer_id]
