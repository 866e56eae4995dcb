"""Publishes and fetches records with raw Kafka requests."""

import asyncio
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock, patch

from magnetar.kafka.handlers.fetch import FetchRequests
from magnetar.kafka.handlers.list_offsets import OffsetRequests
from magnetar.kafka.handlers.produce import ProduceRequests
from magnetar.kafka.network.response_memory import UnreadResponses
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.topic_ids import TopicIds
from magnetar.kafka.partitions.validation import BatchValidator
from magnetar.kafka.protocol.apis import ApiKey, KafkaConnection, KafkaRequest
from testing.broker_world import KEYSPACE
from testing.record_batches import KafkaRecord, read_records

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker


class KafkaReader:
    """One connection to a broker."""

    def __init__(self, broker: Broker) -> None:
        self.connection = KafkaConnection()
        self.converted = ConvertedBatches()
        self.unread = UnreadResponses()
        readable = ReadablePartitions(broker.api)
        topic_ids = TopicIds(broker.topics, broker.topics._store, KEYSPACE, broker.settings.kafka_namespace)
        self._handlers = {
            **ProduceRequests(broker.api).handlers(),
            **FetchRequests(broker.api, readable, topic_ids, self.converted, self.unread, None).handlers(),
            **OffsetRequests(readable).handlers(),
        }

    async def call(self, key: int, **body: Any) -> Any:
        response: Any = await self._handlers[key](KafkaRequest(key, 9, "test", body, self.connection))
        return await response if isinstance(response, asyncio.Future) else response

    async def publish(self, records: bytes, partition: int = 0, topic: str = "orders") -> int:
        """The first offset."""
        data = [{"name": topic, "partition_data": [{"index": partition, "records": memoryview(records)}]}]
        response = await self.call(ApiKey.PRODUCE, acks=-1, timeout_ms=30_000, topic_data=data)
        (partition_response,) = response["responses"][0]["partition_responses"]
        assert partition_response["error_code"] == 0
        offset: int = partition_response["base_offset"]
        return offset

    async def publish_unchecked(self, records: bytes) -> int:
        """Stores a batch as releases did that validated only its header."""
        with patch.object(BatchValidator, "validate", AsyncMock()):
            return await self.publish(records)

    async def fetch(
        self,
        *offsets: int,
        topic: str = "orders",
        min_bytes: int = 1,
        max_wait_ms: int = 0,
        max_bytes: int = 50 << 20,
        partition_bytes: int = 1 << 20,
    ) -> list[dict[str, Any]]:
        """The answers of partition 0 to n from these offsets on."""
        partitions = [
            {"partition": number, "fetch_offset": offset, "partition_max_bytes": partition_bytes}
            for number, offset in enumerate(offsets)
        ]
        response = await self.call(
            ApiKey.FETCH,
            min_bytes=min_bytes,
            max_wait_ms=max_wait_ms,
            max_bytes=max_bytes,
            topics=[{"topic": topic, "partitions": partitions}],
        )
        (found,) = response["responses"]
        result: list[dict[str, Any]] = found["partitions"]
        return result

    async def read(self, offset: int = 0, **options: Any) -> list[tuple[int, KafkaRecord]]:
        """What one Fetch finds in partition 0."""
        (partition,) = await self.fetch(offset, **options)
        assert partition.get("error_code", 0) == 0
        return read_records(b"".join(partition["records"]))

    async def offset_at(self, timestamp: int, partition: int = 0, topic: str = "orders") -> tuple[int, int, int]:
        """Error, offset and timestamp."""
        asked = [{"partition_index": partition, "timestamp": timestamp}]
        response = await self.call(ApiKey.LIST_OFFSETS, topics=[{"name": topic, "partitions": asked}])
        (found,) = response["topics"][0]["partitions"]
        return found.get("error_code", 0), found.get("offset", -1), found.get("timestamp", -1)
