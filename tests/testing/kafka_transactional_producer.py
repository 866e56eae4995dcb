"""A transactional producer that sends exactly the requests that a test specifies."""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_client import GROUP, RawKafkaClient
from testing.record_batches import record_batch

NAME = "transfers"


class RawProducer:
    """Publishes to the topic `orders` and commits offsets of the group `billing`. Each method returns the error code.

    Attributes:
        client: The connection of the next request. Tests replace it.
        version: The transaction version: 1 for one epoch per producer, 2 for one epoch per transaction.
    """

    def __init__(self, client: RawKafkaClient, version: int = 1, name: str = NAME) -> None:
        self.client, self.version, self.name = client, version, name
        self.pair = (-1, -1)
        self.sequences: Counter[int] = Counter()

    def _sender(self, prefix: str = "") -> dict[str, Any]:
        fields = zip(("transactional_id", "producer_id", "producer_epoch"), (self.name, *self.pair), strict=True)
        return {prefix + name: value for name, value in fields}

    def _adopt(self, response: dict[str, Any]) -> ErrorCode:
        if not response["error_code"] and "producer_id" in response:
            self.pair = response["producer_id"], response["producer_epoch"]
            self.sequences = Counter()
        return ErrorCode(response["error_code"])

    async def init(self, timeout_ms: int = 60_000) -> ErrorCode:
        request = self._sender() | {"transaction_timeout_ms": timeout_ms}
        return self._adopt(await self.client.ask(ApiKey.INIT_PRODUCER_ID, **request))

    async def add(self, *partitions: int, topic: str = "orders") -> ErrorCode:
        """Returns the error code of the first partition."""
        topics = [{"name": topic, "partitions": list(partitions or [0])}]
        request = self._sender("v3_and_below_") | {"v3_and_below_topics": topics}
        [results] = (await self.client.ask(ApiKey.ADD_PARTITIONS_TO_TXN, **request))["results_by_topic_v3_and_below"]
        return ErrorCode(results["results_by_partition"][0]["partition_error_code"])

    async def add_group(self) -> ErrorCode:
        return self._adopt(await self.client.ask(ApiKey.ADD_OFFSETS_TO_TXN, group_id=GROUP, **self._sender()))

    async def send(self, value: str, partition: int = 0) -> ErrorCode:
        records = record_batch([value.encode()], producer=(*self.pair, self.sequences[partition]), transactional=True)
        topics = [{"name": "orders", "partition_data": [{"index": partition, "records": [records]}]}]
        request = {"transactional_id": self.name, "acks": -1, "timeout_ms": 15_000, "topic_data": topics}
        response = await self.client.ask(ApiKey.PRODUCE, version=10 + self.version, **request)
        code = ErrorCode(response["responses"][0]["partition_responses"][0]["error_code"])
        self.sequences[partition] += code is ErrorCode.NONE
        return code

    async def send_offset(self, offset: int, partition: int = 0, **member: Any) -> ErrorCode:
        topics = [{"name": "orders", "partitions": [{"partition_index": partition, "committed_offset": offset}]}]
        request = self._sender() | member | {"group_id": GROUP, "topics": topics}
        response = await self.client.ask(ApiKey.TXN_OFFSET_COMMIT, version=3 + self.version, **request)
        return ErrorCode(response["topics"][0]["partitions"][0]["error_code"])

    async def end(self, *, commit: bool) -> ErrorCode:
        request = self._sender() | {"committed": commit}
        return self._adopt(await self.client.ask(ApiKey.END_TXN, version=3 + self.version, **request))

    def copy(self, client: RawKafkaClient | None = None) -> RawProducer:
        """Returns the producer as it is now, to send a request of this moment later."""
        copied = RawProducer(client or self.client, self.version, self.name)
        copied.pair, copied.sequences = self.pair, self.sequences.copy()
        return copied


async def retried(request: Callable[[], Awaitable[ErrorCode]]) -> ErrorCode:
    """Repeats a request while its coordinator is busy or its connection is unproven."""
    again = (ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.NOT_ENOUGH_REPLICAS)
    for _ in range(10):
        if (code := await request()) not in again:
            break
    return code


async def stable_offset(client: RawKafkaClient, partition: int = 0, *, require_stable: bool = True) -> int | ErrorCode:
    """Returns the group's committed offset, or the error code."""
    asked = [{"name": "orders", "partition_indexes": [partition]}]
    response = await client.ask(
        ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=asked, require_stable=require_stable
    )
    found = response["topics"][0]["partitions"][0]
    return ErrorCode(found["error_code"]) if found["error_code"] else found["committed_offset"]
