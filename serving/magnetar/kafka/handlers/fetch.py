"""Handles Fetch requests.

1. Each partition is read from the cache or from bookies. If the response has less than `min_bytes`, the request waits
   up to `max_wait_ms` for new messages.
2. A partition that cannot be read at the moment gets its own error, and the other partitions are served. Some clients
   retry after such an error without any pause, for hours. To slow them down, the broker delays repeated responses that
   contain errors and no messages.
3. If a shard moves to another broker, the wait ends, so that clients look for the new owner immediately.
4. A response contains at least one available batch, however large. Beyond that, `network/response_memory.py` limits its
   size, and clients fetch the rest with further requests.
5. Under a rate limit, the response contains no records until the limit allows their delivery, and tells the client how
   long to wait.
6. A partition whose messages are only in the object store is read in the background, and never delays the other
   partitions.

Fetch sessions, which let clients avoid repeating all partitions in each request, are not supported.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import NamedTuple
from weakref import WeakKeyDictionary

from magnetar.broker_api.api import BrokerApi
from magnetar.kafka.network.quotas import ClientQuotas, throttle
from magnetar.kafka.network.response_memory import UnreadResponses
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.epochs import problem_of_epoch
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.partitions.topic_ids import TopicIds
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.metadata.store import MetadataError
from magnetar.shard.limits.pacer import Reservations
from magnetar.shard.shard import ServedShard
from magnetar.wire.kafka import client_ids

FULL_FETCH_EPOCHS = (-1, 0)
"""The session epochs of a request that lists all of its partitions, whatever its session id is."""
FORGETS_EPOCH = "kafka-python"
"""The client that drops the epoch of its position when a partition has no batch, and then detects no truncation."""
WAIT_S_MAX = 60.0
LARGE_WAIT_S = 1.0
"""The longest wait for a large request, which holds memory that other requests need while it waits."""
OPEN_ALL_S = 2.0
"""How long a request waits for topics to be looked up and shards to be opened.

After that, the shards continue to open concurrently in the background, and the client gets the data of the other
partitions.
"""
READ_S = 5.0
"""The timeout for reading one partition from bookies."""
READ_ALL_S = 10.0
"""After this time a request reads no further partitions. Clients start with other partitions in the next request."""
SLICE = 200
"""The number of topics or partitions handled between yields, which takes about 10 ms. Most consumers have fewer."""
GATHER_S = 0.02
"""The pause between reads for a client that waits for more than one message, to avoid one read per message."""
ERROR_PAUSE_S = 0.1
"""The minimum interval between two responses to a client that contain errors and no messages."""
READ_AT_ONCE = 8
"""The number of partitions that are read concurrently.

A higher number would read data that does not fit into the response.
"""
TAIL_READS_MAX = 32
"""Up to this many partitions are read one after another if the client has nearly caught up with each of them.

Such reads do not wait for bookies. Concurrent reads would take several iterations of the event loop, each of which may
be long on a busy broker.
"""


class _TopicRead(NamedTuple):
    """A topic of a request. `name` is empty if the request has a topic id that could not be resolved."""

    name: str
    topic_id: bytes | None
    reads: list[PartitionRead]


class FetchRequests:
    """The handler for Fetch requests, which follows the rules in the module docstring."""

    def __init__(
        self,
        broker: BrokerApi,
        partitions: ReadablePartitions,
        topic_ids: TopicIds,
        converted: ConvertedBatches,
        unread: UnreadResponses,
    ) -> None:
        self._broker = broker
        self._partitions = partitions
        self._topic_ids = topic_ids
        self._converted = converted
        self._unread = unread
        self._quotas = ClientQuotas(broker.accounts)
        self._failed_s: WeakKeyDictionary[KafkaConnection, float] = WeakKeyDictionary()
        """The event loop time at which each client last got an error and no messages."""

    def handlers(self) -> Handlers:
        return {ApiKey.FETCH: self._fetch}

    async def _fetch(self, request: KafkaRequest) -> Response:
        body = request.body
        if body.get("session_id", 0) and body["session_epoch"] not in FULL_FETCH_EPOCHS:
            return {"error_code": ErrorCode.FETCH_SESSION_ID_NOT_FOUND, "responses": []}
        loop, connection = asyncio.get_running_loop(), request.connection
        wait_s_max, begin_s = LARGE_WAIT_S if request.is_large else WAIT_S_MAX, loop.time()
        until_s = begin_s + min(max(body["max_wait_ms"], 0) / 1000, wait_s_max)
        topics = [
            await self._open(request, topic, begin_s + OPEN_ALL_S) async for topic in in_slices(body["topics"], SLICE)
        ]
        reads = [read for topic in topics for read in topic.reads]
        capacity_bytes = min(max(body["max_bytes"], 1), self._unread.next_bytes_max)
        reservations = None
        if shard := next((read.shard for read in reads if read.shard is not None), None):
            if (reservations := self._quotas.admit(connection, shard.topic)) is None:
                return None
            capacity_bytes = _limit_to_portion(reservations, reads, capacity_bytes)
        errors_from_s = self._failed_s.get(connection, -inf) + ERROR_PAUSE_S
        while True:
            await self._read(reads, capacity_bytes)
            size_bytes = sum(read.size_bytes for read in reads)
            has_errors = any(read.error is not ErrorCode.NONE for read in reads)
            is_ready = (
                size_bytes >= min(body["min_bytes"], capacity_bytes)
                or any(read.is_full for read in reads)
                or (has_errors and loop.time() >= errors_from_s)
            )
            if is_ready or not await _changed(reads, min(until_s, errors_from_s) if has_errors else until_s):
                break
            if body["min_bytes"] > 1:
                await asyncio.sleep(GATHER_S)
            self._check_permissions(request, topics)
        if has_errors and not size_bytes:
            self._failed_s[connection] = loop.time()
        wait_s = _pay(reservations, reads) if reservations is not None and size_bytes else 0.0
        self._count(reads)
        return {
            "throttle_time_ms": throttle(request, wait_s),
            "responses": [
                {
                    "topic": topic.name,
                    "topic_id": topic.topic_id,
                    "partitions": [read.build_response() async for read in in_slices(topic.reads, SLICE)],
                }
                for topic in topics
            ],
        }

    def _check_permissions(self, request: KafkaRequest, topics: list[_TopicRead]) -> None:
        """Rechecks the client's permissions, which may have changed during the wait."""
        for name, _, partitions in topics:
            if name and not request.allows(f"{self._broker.settings.kafka_namespace}/{name}"):
                for read in partitions:
                    read.fail(ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    async def _open(self, request: KafkaRequest, topic: Message, due_s: float) -> _TopicRead:
        topic_id, asked = topic.get("topic_id"), topic["partitions"]
        name = topic["topic"] if topic_id is None else await self._name_of(topic_id, due_s)
        numbers = [one["partition"] for one in asked]
        shards: dict[int, ServedShard | ErrorCode]
        if isinstance(name, ErrorCode):
            shards = dict.fromkeys(numbers, name)
            name = ""
        else:
            uses = request.client_id != client_ids.COMPARE
            shards = await self._partitions.open(request, name, numbers, uses=uses, due_s=due_s, topic_id=topic_id)
        reads = [self._begin(request, one, shards[one["partition"]]) async for one in in_slices(asked, SLICE)]
        return _TopicRead(name, topic_id, reads)

    def _begin(self, request: KafkaRequest, asked: Message, shard: ServedShard | ErrorCode) -> PartitionRead:
        epochs = self._partitions.epochs.of(shard)
        read = PartitionRead(
            asked["partition"],
            problem_of_epoch(epochs, asked) or shard,
            asked["fetch_offset"],
            asked["partition_max_bytes"],
            uncommitted=not request.body.get("isolation_level"),
            version=request.version,
            client_id=request.client_id,
            epochs=epochs,
        )
        if request.connection.software == FORGETS_EPOCH:
            read.repeat_epoch(asked.get("last_fetched_epoch", NO_EPOCH))
        return read

    async def _name_of(self, topic_id: bytes, due_s: float) -> str | ErrorCode:
        """Returns the topic's name, or the error for its partitions."""
        if name := self._topic_ids.known_name(topic_id):
            return name
        try:
            async with asyncio.timeout_at(due_s):
                return await self._topic_ids.name_of(topic_id) or ErrorCode.UNKNOWN_TOPIC_ID
        except (MetadataError, TimeoutError):
            return ErrorCode.NOT_LEADER_OR_FOLLOWER

    async def _read(self, reads: list[PartitionRead], capacity_bytes: int) -> None:
        waiting = [read for read in reads if read.has_more]
        left_bytes = capacity_bytes - sum(read.size_bytes for read in reads)
        loop = asyncio.get_running_loop()
        until_s = loop.time() + READ_ALL_S
        at_once = 1 if len(waiting) <= TAIL_READS_MAX and all(read.is_at_tail for read in waiting) else READ_AT_ONCE
        for start in range(0, len(waiting), at_once):
            if left_bytes <= 0 or (start and loop.time() >= until_s):
                return
            needs_one = left_bytes == capacity_bytes
            together = waiting[start : start + at_once]
            before_bytes = sum(read.size_bytes for read in together)
            first, *others = together
            share_bytes = left_bytes // (len(others) + 1)
            reading = self._read_one(first, share_bytes, needs_one)
            if others:
                await asyncio.gather(reading, *(self._read_one(read, share_bytes, False) for read in others))
            else:
                await reading
            left_bytes -= sum(read.size_bytes for read in together) - before_bytes

    async def _read_one(self, read: PartitionRead, capacity_bytes: int, needs_one: bool) -> None:
        try:
            async with asyncio.timeout(READ_S):
                await read.read(capacity_bytes, self._converted, needs_one=needs_one)
        except TimeoutError:
            read.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)

    def _count(self, reads: list[PartitionRead]) -> None:
        for read in reads:
            if read.shard is not None and read.size_bytes:
                read.shard.count_delivered(read.messages, read.size_bytes)


def _limit_to_portion(reservations: Reservations, reads: list[PartitionRead], capacity_bytes: int) -> int:
    """Sets each read's maximum number of messages from the rate limits, and returns the response size that they
    allow.
    """
    if not reservations.throttle.delivery:
        return capacity_bytes
    messages_max, size_bytes_max = reservations.portion()
    with_messages = max(sum(read.has_more for read in reads), 1)
    for read in reads:
        read.messages_max = messages_max / with_messages
    return int(min(capacity_bytes, size_bytes_max))


def _pay(reservations: Reservations, reads: list[PartitionRead]) -> float:
    """Charges the records to the rate limits and returns 0.

    If the limits do not allow the records yet, discards them and returns how long the client has to wait.
    """
    if not reservations.throttle.delivery:
        return 0.0
    now_s = asyncio.get_running_loop().time()
    messages, size_bytes = sum(read.messages for read in reads), sum(read.size_bytes for read in reads)
    wait_s = reservations.reserve(messages, size_bytes, now_s)
    if wait_s:
        for read in reads:
            read.discard()
    else:
        reservations.spend(messages, size_bytes, now_s)
    return wait_s


async def _changed(reads: list[PartitionRead], until_s: float) -> bool:
    """Waits until a shard has data to read or is released. Returns False on timeout."""
    changed = asyncio.Event()
    cold_reads = [read.cold_read for read in reads if read.cold_read is not None]

    def wake(_: object) -> None:
        changed.set()

    for cold_read in cold_reads:
        cold_read.add_done_callback(wake)
    shards = {read.shard for read in reads if read.shard is not None}
    for shard in shards:
        shard.log.on_end.append(changed.set)
        shard.on_released.append(changed.set)
        shard.readers += 1
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                while not any(read.has_more for read in reads):
                    changed.clear()
                    await changed.wait()
                return True
        return False
    finally:
        for cold_read in cold_reads:
            cold_read.remove_done_callback(wake)
        for shard in shards:
            shard.log.on_end.remove(changed.set)
            shard.on_released.remove(changed.set)
            shard.readers -= 1
