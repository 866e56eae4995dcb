"""Generates histories of Kafka requests, and plays them on any cluster that has Kafka's protocol.

Kafka's transaction markers use offsets. Steps and results therefore have *positions*, which count only messages.
"""

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from random import Random
from typing import Any

from kafka.record import MemoryRecords

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_client import RawKafkaClient
from testing.kafka_transactional_producer import RawProducer
from testing.record_batches import KafkaRecord, record_batch

PATIENCE_S = 60.0
RETRIABLE = {
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.LEADER_NOT_AVAILABLE, ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.NOT_COORDINATOR,
    ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.CONCURRENT_TRANSACTIONS,
}  # fmt: skip
SETTINGS = {
    "cleanup.policy": ["compact", "delete", "delete,compact", "", "never"],
    "max.message.bytes": ["300", "100000", "-1"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "now"],
    "message.timestamp.after.max.ms": ["1000", "3600000"],
    "message.timestamp.before.max.ms": ["1000", "-1"],
    "retention.bytes": ["-2", "1000000000", "many"],
    "retention.ms": ["-1", "-2", "864000000"],
}
APPEND_TIME = 0
"""Stands for a timestamp that a broker has assigned."""
ABORT_KEY = bytes(4)
CODECS = (0, 1, 3, 4)
"""All but snappy, for which kafka-python needs another library."""


def history(rng: Random, base_ms: int, length: int) -> Iterator[tuple[Any, ...]]:
    """Yields steps, each of which is the name of a method of `Player` and its arguments.

    `base_ms` must stay in the future, so that a search for a later time matches no timestamp that a broker assigns.
    """

    def record() -> KafkaRecord:
        headers = rng.choice([(), (("a", b"1"), ("a", None))])
        time_ms = base_ms + rng.randrange(100) if rng.random() < 0.95 else base_ms - 7_200_000
        value = rng.choice([None, b"", rng.randbytes(4), rng.randbytes(4) * 50])
        return KafkaRecord(value, rng.choice([None, b"", *[b"a", b"b"] * 4]), headers, time_ms)

    for _ in range(length):
        partition, isolation, name = rng.randrange(6), rng.randrange(2), rng.choice(list(SETTINGS))
        records, share = [record() for _ in range(rng.randint(1, 4))], rng.uniform(0, 1.2)
        operation = rng.choice([0, 0, 1, 2, 3] if name == "cleanup.policy" else [0, 0, 1])
        steps = [
            (30, ("produce", partition, rng.choice(["", "x", "y"]), records, rng.choice(CODECS))),
            (10, ("end", rng.choice("xy"), rng.random() < 0.5)),
            (3, ("delete_records", partition, share)),
            (5, ("alter", name, operation, rng.choice([one for one in SETTINGS[name] if one or operation < 2]))),
            (2, ("add_partitions", rng.randint(1, 3))),
            (15, ("fetch", partition, isolation, share, rng.choice([1, 500, 1 << 20]), rng.choice([4, 10, 12]))),
            (15, ("search", partition, isolation, rng.randint(-5, -1))),
            (15, ("search", partition, isolation, base_ms + rng.randrange(105))),
            (5, ("commit_offset", partition, rng.choice(["", "x", "y"]), rng.randrange(1000))),
            (5, ("committed_offset", partition, bool(isolation))),
        ]
        yield rng.choices([step for _, step in steps], [weight for weight, _ in steps])[0]


async def eventually(request: Callable[[], Awaitable[Any]], holds: Callable[[Any], bool]) -> Any:
    async with asyncio.timeout(PATIENCE_S):
        while not holds(response := await request()):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return response


def innermost(response: dict[str, Any]) -> dict[str, Any]:
    """Returns the part of a response that is about its only topic or partition."""
    for name in ("topics", "responses", "results", "partitions", "partition_responses", "transaction_states"):
        if response.get(name) and "transaction_state" not in response and not response.get("error_code"):
            return innermost(response[name][0])
    return response


class Player(AsyncExitStack):
    """Plays steps on one topic. Each step returns what a client sees, once the step has taken effect."""

    def __init__(self, address: str, topic: str) -> None:
        super().__init__()
        self._address, self._topic, self._partitions = address, topic, 1
        self._clients: dict[str, RawKafkaClient] = {}
        self._producers: dict[str, RawProducer] = {}
        self._open: set[str] = set()
        self._timestamps = {-1}
        self.offsets: dict[int, list[int]] = defaultdict(list)
        self._commits: list[tuple[int, str, int]] = []
        """The partition, the open transaction or "", and the offset of each commit that was not aborted."""

    async def _client(self, node: dict[str, Any] | None = None) -> RawKafkaClient:
        address = f"{node['host']}:{node['port']}" if node else self._address
        if address not in self._clients:
            self._clients[address] = await self.enter_async_context(RawKafkaClient(address))
        return self._clients[address]

    async def _metadata(self) -> dict[str, Any]:
        request = {"topics": [{"name": self._topic}], "allow_auto_topic_creation": False}
        return await (await self._client()).ask(ApiKey.METADATA, version=7, **request)

    async def _leader(self, partition: int) -> dict[str, Any] | None:
        found = await self._metadata()
        leaders = {one["partition_index"]: one["leader_id"] for one in found["topics"][0]["partitions"]}
        return next((one for one in found["brokers"] if one["node_id"] == leaders.get(partition)), None)

    async def ask(self, key: int, to: int | dict[str, Any] | None = None, /, **body: Any) -> dict[str, Any]:
        """Sends a request to a partition's leader, to a given broker or to any broker, and retries like a client."""

        async def once() -> dict[str, Any]:
            client = await self._client(await self._leader(to) if isinstance(to, int) else to)
            return innermost(await client.ask(key, **body))

        return await eventually(once, lambda response: response["error_code"] not in RETRIABLE)

    def _position(self, partition: int, offset: int) -> int:
        return offset if offset < 0 else bisect_left(self.offsets[partition], offset)

    def _offset(self, partition: int, share: float) -> int:
        """Returns the offset of the message after this share of the messages, or an offset far beyond the end."""
        offsets = self.offsets[partition] or [0]
        return offsets[int(share * len(offsets))] if share < 1 else 1 << 40

    def _time(self, timestamp: int) -> int:
        return timestamp if timestamp in self._timestamps else APPEND_TIME

    # --- administration ---

    async def create(self, settings: dict[str, str], *, validate_only: bool = False) -> int:
        configs = [{"name": name, "value": value} for name, value in settings.items()]
        name = self._topic + "-checked" * validate_only
        topic = {"name": name, "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": configs}
        return (await self.ask(ApiKey.CREATE_TOPICS, topics=[topic], validate_only=validate_only))["error_code"]

    async def settings(self) -> list[dict[str, Any]]:
        resources = [{"resource_type": 2, "resource_name": self._topic, "configuration_keys": None}]
        return (await self.ask(ApiKey.DESCRIBE_CONFIGS, resources=resources))["configs"]

    async def alter(self, name: str, operation: int, value: str) -> tuple[int, dict[str, str]]:
        configs = [{"name": name, "config_operation": operation, "value": None if operation == 1 else value}]
        resources = [{"resource_type": 2, "resource_name": self._topic, "configs": configs}]
        response = await self.ask(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=resources, validate_only=False)
        await asyncio.sleep(0.5)  # Neither system reports when a partition's leader has applied a setting.
        own = {one["name"]: one["value"] for one in await self.settings() if one["config_source"] == 1}
        return response["error_code"], own

    async def add_partitions(self, count: int) -> int:
        topics = [{"name": self._topic, "count": count, "assignments": None}]
        response = await self.ask(ApiKey.CREATE_PARTITIONS, topics=topics, timeout_ms=15_000, validate_only=False)
        self._partitions = max(count, self._partitions)
        return response["error_code"]

    async def delete_records(self, partition: int, share: float) -> tuple[int, int]:
        partition %= self._partitions
        partitions = [{"partition_index": partition, "offset": self._offset(partition, share)}]
        topics = [{"name": self._topic, "partitions": partitions}]
        response = await self.ask(ApiKey.DELETE_RECORDS, partition, topics=topics, timeout_ms=15_000)
        return response["error_code"], self._position(partition, response["low_watermark"])

    # --- writing ---

    async def _in_transaction(self, name: str) -> RawProducer:
        if name not in self._producers:
            coordinator = await self.ask(ApiKey.FIND_COORDINATOR, key=self._topic + name, key_type=1)
            producer = self._producers[name] = RawProducer(await self._client(coordinator), 2, self._topic + name)
            assert not await eventually(lambda: producer.init(600_000), lambda code: code not in RETRIABLE)
        self._open.add(name)
        return self._producers[name]

    async def produce(self, partition: int, name: str, records: list[KafkaRecord], codec: int) -> tuple[Any, ...]:
        partition %= self._partitions
        self._timestamps.update(record.timestamp for record in records)
        producer = await self._in_transaction(name) if name else None
        sender = (*producer.pair, producer.sequences[partition]) if producer else (-1, -1, -1)
        batch = record_batch(records, codec=codec, producer=sender, transactional=bool(name))
        topics = [{"name": self._topic, "partition_data": [{"index": partition, "records": [batch]}]}]
        request = {"transactional_id": producer and producer.name, "acks": -1, "timeout_ms": 15_000}
        response = await self.ask(ApiKey.PRODUCE, partition, topic_data=topics, **request)
        if response["error_code"]:
            await self.end(name, commit=False)
            return response["error_code"], [one["batch_index"] for one in response["record_errors"]]
        self.offsets[partition] += range(response["base_offset"], response["base_offset"] + len(records))
        if producer:
            producer.sequences[partition] += len(records)
        return self._position(partition, response["base_offset"]), self._time(response["log_append_time_ms"])

    async def end(self, name: str, commit: bool) -> None:
        if name in self._open:
            self._open.remove(name)
            kept = [one for one in self._commits if commit or one[1] != name]
            self._commits = [(number, "" if by == name else by, offset) for number, by, offset in kept]
            producer = self._producers[name]
            assert not await eventually(lambda: producer.end(commit=commit), lambda code: code not in RETRIABLE)
            await eventually(
                lambda: producer.client.ask(ApiKey.DESCRIBE_TRANSACTIONS, transactional_ids=[producer.name]),
                lambda response: innermost(response)["transaction_state"].startswith(("Complete", "Empty")),
            )

    async def commit_offset(self, partition: int, name: str, offset: int) -> int:
        self._commits.append((partition % self._partitions, name, offset))
        partitions = [{"partition_index": partition % self._partitions, "committed_offset": offset}]
        request = {"group_id": self._topic, "topics": [{"name": self._topic, "partitions": partitions}]}
        request |= (await self._in_transaction(name))._sender() if name else {"member_id": ""}
        coordinator = await self.ask(ApiKey.FIND_COORDINATOR, key=self._topic)
        key = ApiKey.TXN_OFFSET_COMMIT if name else ApiKey.OFFSET_COMMIT
        return (await self.ask(key, coordinator, **request))["error_code"]

    # --- reading ---

    def final_offset(self, partition: int) -> int | None:
        """Returns the committed offset, if there is one that no open transaction can replace."""
        own = [None if by else offset for number, by, offset in self._commits if number == partition % self._partitions]
        return own[-1] if own else None

    async def committed_offset(self, partition: int, require_stable: bool) -> tuple[int, int]:
        topics = [{"name": self._topic, "partition_indexes": [partition % self._partitions]}]
        request = {"group_id": self._topic, "topics": topics, "require_stable": require_stable}
        coordinator = await self.ask(ApiKey.FIND_COORDINATOR, key=self._topic)
        response = await self.ask(ApiKey.OFFSET_FETCH, coordinator, version=7, **request)
        return response["error_code"], response["committed_offset"]

    async def _list_offset(self, partition: int, isolation: int, timestamp: int) -> dict[str, Any]:
        topics = [{"name": self._topic, "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
        request = {"replica_id": -1, "isolation_level": isolation, "topics": topics, "timeout_ms": 15_000}
        response = await self.ask(ApiKey.LIST_OFFSETS, partition, **request)
        assert not response["error_code"]
        return response

    async def search(self, partition: int, isolation: int, timestamp: int) -> tuple[int, int]:
        partition %= self._partitions
        response = await self._list_offset(partition, isolation, timestamp)
        return self._position(partition, response["offset"]), self._time(response["timestamp"])

    async def fetch(
        self, partition: int, isolation: int, share: float | None = None, size_bytes: int = 1 << 20, version: int = 12
    ) -> tuple[list[tuple[int, KafkaRecord]], list[int]]:
        """Reads to the end. Returns the messages, and the error or the partition's start, stable offset and end."""
        partition %= self._partitions
        start = (await self._list_offset(partition, 0, -2))["offset"]
        offset, found = start if share is None else self._offset(partition, share), []
        request = {"isolation_level": isolation, "max_wait_ms": 0, "min_bytes": 1, "forgotten_topics_data": []}
        while True:
            partitions = [{"partition": partition, "fetch_offset": offset, "partition_max_bytes": size_bytes}]
            topics = [{"topic": self._topic, "partitions": partitions}]
            response = await self.ask(ApiKey.FETCH, partition, version=version, topics=topics, **request)
            if response["error_code"]:
                return found, [response["error_code"]]
            bounds = [response.get(name, -1) for name in ("log_start_offset", "last_stable_offset", "high_watermark")]
            if offset >= bounds[2 - isolation]:
                return found, [self._position(partition, bound) for bound in bounds]
            records, following = _delivered(response, offset)
            assert following > offset, "the consumer makes no progress"
            for one in records:
                record = KafkaRecord(one.value, one.key, tuple(one.headers), self._time(one.timestamp))
                found.append((self.offsets[partition].index(one.offset), record))
            offset = following


def _delivered(response: dict[str, Any], offset: int) -> tuple[list[Any], int]:
    """Returns the records that a consumer at the offset hands to its application, and its next offset."""
    aborted = {(one["producer_id"], one["first_offset"]) for one in response["aborted_transactions"] or ()}
    batches, records = MemoryRecords(bytes(response["records"])), []
    while (batch := batches.next_batch()) is not None:
        assert batch.validate_crc()
        last = batch.base_offset + batch.last_offset_delta
        begun = {(producer, first) for producer, first in aborted if producer == batch.producer_id and first <= last}
        if batch.is_control_batch:
            aborted -= begun if next(iter(batch)).key == ABORT_KEY else set()
        elif not begun:
            records += [one for one in batch if one.offset >= offset]
        offset = last + 1
    return records, offset
