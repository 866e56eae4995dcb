"""Resolves the partitions that a Kafka client reads to shards, or to the error codes that it gets instead.

Consumers handle only a few error codes in responses to reads, and fail on any other code.
"""

import asyncio
from collections.abc import Iterable
from math import inf

import structlog

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import rpc_error_of, topic_name
from magnetar.catalog.internal_topics import KAFKA_GROUPS, OFFSETS_VIEW
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.partitions.epochs import ServedEpochs
from magnetar.kafka.partitions.offsets_view import is_view, viewed_topic
from magnetar.kafka.partitions.topic_ids import has_id
from magnetar.kafka.protocol.apis import ApiKey, KafkaRequest
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2

OPEN_S = 1.0
"""How long a request waits for a shard that is being opened on this broker.

After that, the client gets the other partitions and retries this partition.
"""
OPEN_AGAIN_S = 0.02
"""Replaces OPEN_S for a shard that did not open in time for the previous request.

A shard may fail to open for hours, and must not slow down the reads of other shards.
"""

WARNED_MAX = 1000
KNOWN_MAX = 1000
"""The maximum number of topics whose partition order is cached."""
LATE_MAX = 10_000
"""The maximum number of shards that are remembered as slow to open."""

_UNKNOWN = frozenset(
    {
        common_pb2.ERROR_REASON_TOPIC_NOT_FOUND,
        common_pb2.ERROR_REASON_INVALID_ARGUMENT,
        common_pb2.ERROR_REASON_REFUSED,
    }
)

_READS_VIEW = frozenset({ApiKey.FETCH, ApiKey.LIST_OFFSETS, ApiKey.OFFSET_FOR_LEADER_EPOCH})
"""The APIs that get the internal shards behind `__consumer_offsets`. None of them changes a shard."""

log = structlog.get_logger("magnetar.kafka")


class ReadablePartitions:
    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._namespace = broker.settings.kafka_namespace
        self.epochs = ServedEpochs(broker)
        """The leader epochs of the shards that `open` has returned."""
        self._warned: set[str] = set()
        self._known: dict[str, tuple[TopicRecord, tuple[int, ...]]] = {}
        """The shard ids of recently read topics, in partition order."""
        self._late: set[int] = set()
        """The shards that did not open in time for the last request."""

    async def open(
        self,
        request: KafkaRequest,
        topic: str,
        numbers: Iterable[int],
        *,
        uses: bool,
        due_s: float = inf,
        topic_id: bytes | None = None,
    ) -> dict[int, ServedShard | ErrorCode]:
        """Returns the shard or the error code for each partition number, opening shards as needed.

        Args:
            uses: Whether the client reads messages, which freezes the topic's set of partitions from now on.
            due_s: The event loop time at which the request stops waiting for the metadata store and for shards that are
                being opened.
            topic_id: The id that the topic must have, if the client asked for the topic by id.
        """
        numbers = dict.fromkeys(numbers)  # A request may repeat a partition thousands of times.
        try:
            full_name = topic_name(f"{self._namespace}/{topic}")
            if not request.allows(full_name):
                return dict.fromkeys(numbers, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
            topics = self._broker.topics
            if topic == OFFSETS_VIEW and await is_view(self._broker, topic):
                if request.key not in _READS_VIEW:
                    return dict.fromkeys(numbers, ErrorCode.INVALID_TOPIC_EXCEPTION)
                full_name = (await viewed_topic(self._broker)).topic
            if asyncio.get_running_loop().time() >= due_s and topics.known_layout(full_name) is None:
                return dict.fromkeys(numbers, ErrorCode.NOT_LEADER_OR_FOLLOWER)
            if topic_id is not None and not has_id(await topics.get(full_name), topic_id):
                return dict.fromkeys(numbers, ErrorCode.UNKNOWN_TOPIC_ID)
            record = await (topics.with_partitions(full_name) if uses else topics.get(full_name))
        except Exception as error:
            is_deleted = isinstance(error, RpcError) and error.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
            code = ErrorCode.UNKNOWN_TOPIC_ID if is_deleted and topic_id is not None else self._error(error, topic)
            return dict.fromkeys(numbers, code)
        shards, now_s = self._shards(record), asyncio.get_running_loop().time()
        found: dict[int, ServedShard | ErrorCode] = {}
        closed: list[int] = []
        for number in numbers:
            if not 0 <= number < len(shards):
                found[number] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
                continue
            shard = self._broker.lookup.served(shards[number])
            if shard is None:
                closed.append(number)
            else:
                shard.used_at = now_s
                found[number] = shard
        if closed:
            opened = await asyncio.gather(*(self._opened(request, full_name, shards[one], due_s) for one in closed))
            found.update(zip(closed, opened, strict=True))
        if not await self.epochs.learn(record, [one for one in found.values() if not isinstance(one, ErrorCode)]):
            return dict.fromkeys(numbers, ErrorCode.NOT_LEADER_OR_FOLLOWER)
        return found

    def _shards(self, record: TopicRecord) -> tuple[int, ...]:
        """Returns the shard ids in partition order.

        The list is cached, because consumers need it twice a second and it rarely changes.
        """
        known = self._known.get(record.topic)
        if known is not None and known[0] is record:
            return known[1]
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        shards = partition_shards(record)
        self._known[record.topic] = record, shards
        return shards

    async def _opened(self, request: KafkaRequest, topic: str, shard_id: int, due_s: float) -> ServedShard | ErrorCode:
        wait_s = OPEN_AGAIN_S if shard_id in self._late else OPEN_S
        if topic == KAFKA_GROUPS and request.key == ApiKey.LIST_OFFSETS:
            wait_s = inf  # Burrow exits after two errors, and is often the first client to need these shards.
        self._late.discard(shard_id)
        try:
            async with asyncio.timeout_at(min(asyncio.get_running_loop().time() + wait_s, due_s)):
                return await self._broker.lookup.shard(topic, shard_id)
        except TimeoutError:
            if len(self._late) >= LATE_MAX:
                self._late.clear()
            self._late.add(shard_id)
            return ErrorCode.NOT_LEADER_OR_FOLLOWER
        except Exception as error:
            return self._error(error, topic)

    def _error(self, error: Exception, topic: str) -> ErrorCode:
        refused = rpc_error_of(error)
        if refused is None:
            raise error
        if refused.reason == common_pb2.ERROR_REASON_REFUSED and topic not in self._warned:
            # The error code cannot carry the reason, so it is logged. The client retries, so it is logged once per
            # topic.
            if len(self._warned) >= WARNED_MAX:
                self._warned.clear()
            self._warned.add(topic)
            log.warning("Kafka clients cannot read a topic", topic=topic, reason=refused.message)
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if refused.reason in _UNKNOWN else ErrorCode.NOT_LEADER_OR_FOLLOWER
