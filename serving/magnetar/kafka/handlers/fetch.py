"""Handles Fetch requests.

1. Each partition is read from the cache or from bookies. If the response has less than `min_bytes`, the request waits
   up to `max_wait_ms` for new messages.
2. A partition that cannot be read at the moment gets its own error, and the other partitions are served. Some clients
   retry after such an error without any pause, for hours. To slow them down, the broker delays repeated responses that
   contain errors and no messages.
3. If a shard moves to another broker, the wait ends, so that clients look for the new owner immediately.
4. A response contains at least one available batch, however large. Beyond that, `network/response_memory.py` limits its
   size, and clients fetch the rest with further requests. `partitions/filling.py` decides what fits before it reads.
5. Under a rate limit, the response contains no records until the limit allows their delivery, and tells the client how
   long to wait.
6. A partition whose messages are only in the object store is read in the background, and never delays the other
   partitions.
7. A request reads only the partitions that may have changed (`partitions/fetched.py`). In a session, the request and
   the response also list only those (`partitions/fetch_sessions.py`).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from math import inf
from typing import TypeAlias
from weakref import WeakKeyDictionary

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.kafka.groups.offsets_reader import OffsetsRead, ViewSources
from magnetar.kafka.network.quotas import ClientQuotas, throttle
from magnetar.kafka.network.response_memory import UnreadResponses
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.epochs import problem_of_epoch
from magnetar.kafka.partitions.fetch_sessions import Fetch, FetchSessions
from magnetar.kafka.partitions.fetched import FetchedPartition, FetchedPartitions, TopicKey
from magnetar.kafka.partitions.filling import fill
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.offsets_view import view_name
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.partitions.topic_ids import TopicIds
from magnetar.kafka.protocol.apis import RULES, ApiKey, Handlers, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.metadata.store import MetadataError
from magnetar.shard.limits.pacer import Reservations
from magnetar.shard.shard import ServedShard
from magnetar.wire.kafka import client_ids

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
SLICE = 100
"""The number of due partitions handled between yields, which takes about 1 ms."""
OPENED_AT_ONCE = 32
OPENED_IN_TURN_MAX = 8
"""With more due topics than this, OPENED_AT_ONCE of them are looked up concurrently, and their shards open together."""
GATHER_S = 0.02
"""The pause between reads for a client that waits for more than one message, to avoid one read per message."""
ERROR_PAUSE_S = 0.1
"""The minimum interval between two responses to a client that contain errors and no messages."""

Reads: TypeAlias = dict[FetchedPartition, PartitionRead]

_NOT_LEADER = ErrorCode.NOT_LEADER_OR_FOLLOWER


class FetchRequests:
    """The handler for Fetch requests, which follows the rules in the module docstring."""

    def __init__(
        self,
        broker: BrokerApi,
        partitions: ReadablePartitions,
        topic_ids: TopicIds,
        converted: ConvertedBatches,
        unread: UnreadResponses,
        view: ViewSources,
    ) -> None:
        self._broker = broker
        self._partitions = partitions
        self._topic_ids = topic_ids
        self._converted = converted
        self._unread = unread
        self._view = view
        self.sessions = FetchSessions()
        self._quotas = ClientQuotas(broker.accounts)
        self._failed_s: WeakKeyDictionary[KafkaConnection, float] = WeakKeyDictionary()
        """The event loop time at which each client last got an error and no messages."""

    def handlers(self) -> Handlers:
        return {ApiKey.FETCH: self._fetch}

    async def _fetch(self, request: KafkaRequest) -> Response:
        body, connection, loop = request.body, request.connection, asyncio.get_running_loop()
        if isinstance(fetch := self.sessions.begin(request), ErrorCode):
            return {"error_code": fetch, "responses": []}
        wait_s_max, begin_s = LARGE_WAIT_S if request.is_large else WAIT_S_MAX, loop.time()
        # Java's consumer closes its session with a request for no partition, and waits for the response.
        until_s = begin_s + min(max(body["max_wait_ms"], 0) / 1000, wait_s_max if fetch.partitions.size else 0)
        fetch.partitions.wake_outdated(self._currency_check(request))
        reads = await self._open_all(request, fetch.partitions.take_due(), begin_s + OPEN_ALL_S)
        reservations = None
        shards = chain((read.shard for read in reads.values()), (one.shard for one in fetch.partitions))
        shard = next(filter(None, shards), None)
        if shard is not None and (reservations := self._quotas.admit(connection, self._topic_of(shard))) is None:
            return None
        await self._gather(request, fetch.partitions, reads, reservations, until_s)
        found = [read for read in reads.values() if read.size_bytes]
        wait_s = _pay(reservations, found) if reservations is not None and found else 0.0
        self._count(found)
        return {
            "throttle_time_ms": throttle(request, wait_s),
            "session_id": fetch.session_id,
            "responses": await _responses(fetch, reads, request.version),
        }

    async def _gather(
        self,
        request: KafkaRequest,
        partitions: FetchedPartitions,
        reads: Reads,
        reservations: Reservations | None,
        until_s: float,
    ) -> None:
        """Reads until the response is ready. Adds the parked partitions that become due meanwhile to `reads`."""
        body, loop, taken = request.body, asyncio.get_running_loop(), list(reads.values())
        capacity_bytes = min(max(body["max_bytes"], 1), self._unread.next_bytes_max)
        capacity_bytes = _limit_to_portion(reservations, taken, capacity_bytes)
        errors_from_s = self._failed_s.get(request.connection, -inf) + ERROR_PAUSE_S
        while True:
            await fill(taken, capacity_bytes, self._converted)
            size_bytes = sum(read.size_bytes for read in taken)
            has_errors = any(read.error is not ErrorCode.NONE for read in taken)
            is_ready = (
                size_bytes >= min(body["min_bytes"], capacity_bytes)
                or any(read.is_full for read in taken)
                or (has_errors and loop.time() >= errors_from_s)
            )
            due_s = min(until_s, errors_from_s) if has_errors else until_s
            if is_ready or loop.time() >= due_s or not await _changed(taken, partitions, due_s):
                break
            if body["min_bytes"] > 1:
                await asyncio.sleep(GATHER_S)
            if due := partitions.take_due():
                woken = {one: self._begin(request, one.asked, one.shard or _NOT_LEADER) for one in due}
                _limit_to_portion(reservations, list(woken.values()), capacity_bytes)
                reads |= woken
                taken += woken.values()
            self._check_permissions(request, taken)
        if has_errors and not size_bytes:
            self._failed_s[request.connection] = loop.time()

    def _topic_of(self, shard: ServedShard) -> str:
        """Returns the topic whose permissions and limits apply to reading the shard."""
        return view_name(self._broker) if shard.topic == KAFKA_GROUPS else shard.topic

    def _check_permissions(self, request: KafkaRequest, reads: list[PartitionRead]) -> None:
        """Rechecks the client's permissions, which may have changed during the wait."""
        shards = {read.shard.topic: read.shard for read in reads if read.shard is not None}
        if refused := {topic for topic, shard in shards.items() if not request.allows(self._topic_of(shard))}:
            for read in reads:
                if read.shard is not None and read.shard.topic in refused:
                    read.fail(ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    def _currency_check(self, request: KafkaRequest) -> Callable[[ServedShard], bool]:
        """Returns a function that tells whether a new lookup of a parked partition would still find this shard."""
        usable: dict[str, bool] = {}

        def is_current(shard: ServedShard) -> bool:
            if (is_usable := usable.get(shard.topic)) is None:
                record = self._broker.topics.known_layout(shard.topic)
                is_allowed = request.connection.has_permission(RULES[ApiKey.FETCH], self._topic_of(shard))
                is_usable = usable[shard.topic] = is_allowed and record is not None and not record.is_hidden
            return is_usable and self._broker.lookup.served(shard.shard_id) is shard

        return is_current

    async def _open_all(self, request: KafkaRequest, due: list[FetchedPartition], due_s: float) -> Reads:
        """Begins a read for each partition, in their order."""
        by_topic: dict[TopicKey, list[int]] = {}
        for one in due:
            by_topic.setdefault(one.key, []).append(one.asked["partition"])
        keys = list(by_topic)
        shards: dict[TopicKey, dict[int, ServedShard | ErrorCode]] = {}
        for start in range(0, len(keys), OPENED_AT_ONCE):
            some = keys[start : start + OPENED_AT_ONCE]
            if len(keys) <= OPENED_IN_TURN_MAX:
                found = [await self._open(request, key, by_topic[key], due_s) for key in some]
            else:
                found = await asyncio.gather(*(self._open(request, key, by_topic[key], due_s) for key in some))
            shards.update(zip(some, found, strict=True))
        return {
            one: self._begin(request, one.asked, shards[one.key][one.asked["partition"]])
            async for one in in_slices(due, SLICE)
        }

    async def _open(
        self, request: KafkaRequest, key: TopicKey, numbers: list[int], due_s: float
    ) -> dict[int, ServedShard | ErrorCode]:
        name, topic_id = (key, None) if isinstance(key, str) else (await self._name_of(key, due_s), key)
        if isinstance(name, ErrorCode):
            return dict.fromkeys(numbers, name)
        uses = request.client_id != client_ids.COMPARE
        return await self._partitions.open(request, name, numbers, uses=uses, due_s=due_s, topic_id=topic_id)

    def _begin(self, request: KafkaRequest, asked: Message, shard: ServedShard | ErrorCode) -> PartitionRead:
        if isinstance(shard, ServedShard) and shard.topic == KAFKA_GROUPS:
            return OffsetsRead(self._view, request.connection, shard, asked)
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
        except MetadataError, TimeoutError:
            return ErrorCode.NOT_LEADER_OR_FOLLOWER

    def _count(self, reads: list[PartitionRead]) -> None:
        for read in reads:
            if read.shard is not None and read.size_bytes:
                read.shard.count_delivered(read.messages, read.size_bytes)


async def _responses(fetch: Fetch, reads: Reads, version: int) -> list[Message]:
    """Builds the topics of the response. An incremental response has only the partitions with news."""
    settled: dict[FetchedPartition, Message] = {}
    news: dict[TopicKey, list[Message | None]] = {}
    async for one in in_slices(reads, SLICE):
        settled[one], is_news = fetch.partitions.settle(one, reads[one], version)
        if is_news:
            news.setdefault(one.key, []).append(settled[one])
    topics = list(news.items())
    if fetch.listing is not None:
        topics = [(key, [settled.get(one) or one.idle_response for one in row]) for key, row in fetch.listing]
    return [{"topic" if isinstance(key, str) else "topic_id": key, "partitions": row} for key, row in topics]


def _limit_to_portion(reservations: Reservations | None, reads: list[PartitionRead], capacity_bytes: int) -> int:
    """Sets each read's maximum number of messages from the rate limits, and returns the response size that they
    allow.
    """
    if reservations is None or not reservations.throttle.delivery:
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


async def _changed(reads: list[PartitionRead], partitions: FetchedPartitions, until_s: float) -> bool:
    """Waits until a shard has data to read or is released, or a parked partition is due. Returns False on timeout."""
    changed = partitions.changed
    cold_reads = {read.cold_read for read in reads if read.cold_read is not None}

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
                while not partitions.has_due and not any(read.has_more for read in reads):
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
