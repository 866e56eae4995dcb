"""Handles Produce requests.

1. The batches of a connection are passed to the logs in arrival order. The next request is read while earlier requests
   are being stored.
2. A batch counts as stored once it is on the disks of a quorum of bookies, regardless of `acks`. With `acks=0`, the
   client gets no response at all.
3. While a batch waits for admission (`broker_api/admission.py`), the connection is not read, which slows the client
   down. A batch fails for that reason only when the request's own timeout expires.
4. Responses are sent in request order, so a request for a shard that is stalled or cannot be opened delays the
   responses for other shards. To limit that delay, once a request for such a shard has timed out, the connection's
   further batches for that shard fail immediately until the shard recovers.
5. After a batch has failed, no later batch of that producer and partition is stored before the retry of the failed
   batch. `partitions/sequences.py` ensures this for idempotent producers, and `partitions/retries.py` for all others.
6. A rate limit never fails a batch. It delays the connection's next request (`network/quotas.py`).
7. A transactional batch waits until its shard knows the transaction (`partitions/transactional.py`).
"""

import asyncio
import time
from contextlib import suppress

import structlog

from magnetar.broker_api.admission import Permit
from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import rpc_error_of, topic_name, topic_not_found
from magnetar.catalog.geo_roles import NotPrimary
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.network.quotas import ClientQuotas
from magnetar.kafka.partitions.configs import RECORDS_OVERHEAD_BYTES
from magnetar.kafka.partitions.connection_producers import PRODUCERS_MAX, ConnectionProducers, UnnamedProducers
from magnetar.kafka.partitions.offsets_view import READ_ONLY, is_view
from magnetar.kafka.partitions.producer import PartitionProducer, ProducedBatch
from magnetar.kafka.partitions.transactional import TransactionalBatches, verify_duplicate
from magnetar.kafka.partitions.validation import BatchValidator
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import RpcError
from magnetar.rpc.message_sizes import LARGE_BATCH_BYTES
from magnetar.shard.exclusive_access import ProducerExcluded
from magnetar.shard.producers.dedup import Verdict
from magnetar.v1 import common_pb2
from magnetar.wire.kafka_records import (
    NO_PRODUCER,
    DamagedRecords,
    MalformedRecords,
    RecordsHeader,
    parse_records_header,
)

TIMEOUT_MIN_S = 0.5
TIMEOUT_MAX_S = 300.0
"""Limits a request's timeout, because a waiting request holds its memory even after its client has disconnected."""
MARGIN_S = 1.0
"""How long before the request's timeout the broker responds. The margin is at most a tenth of the timeout.

The Java client disconnects when the same timeout expires, and would then also resend the batches that are stored.
"""
NO_ACKS_S = 60.0
"""The timeout for `acks=0`. Such a client never retries a batch, so a timeout loses messages."""
OPEN_LATE_S = 1.0
"""An attempt to open a producer counts as slow if it fails after this long.

Later requests then wait only OPEN_AGAIN_S for that producer.
"""
OPEN_AGAIN_S = 0.1

_ERRORS = {
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: ErrorCode.INVALID_TOPIC_EXCEPTION,
    common_pb2.ERROR_REASON_REFUSED: ErrorCode.INVALID_TOPIC_EXCEPTION,
    common_pb2.ERROR_REASON_QUOTA_EXCEEDED: ErrorCode.NOT_ENOUGH_REPLICAS,
    common_pb2.ERROR_REASON_PRODUCER_FENCED: ErrorCode.INVALID_PRODUCER_EPOCH,
}
"""The error codes for a shard that cannot be opened here. For other errors, clients look up the owner and retry."""

Problem = tuple[ErrorCode, str | None]


log = structlog.get_logger("magnetar.kafka")


class PendingProduce:
    """The response to one Produce request. It is complete when every batch is stored or rejected."""

    def __init__(self) -> None:
        self.message: Message = {"responses": []}
        self.batches: list[tuple[PartitionProducer, ProducedBatch]] = []
        self._incomplete = 0
        self._complete: asyncio.Future[Response] | None = None

    def add(self, producer: PartitionProducer, batch: ProducedBatch) -> None:
        self._incomplete += 1
        self.batches.append((producer, batch))
        producer.last_batch = batch

    def batch_completed(self) -> None:
        self._incomplete -= 1
        if self._incomplete == 0 and self._complete is not None:
            self._complete.set_result(self.message)

    @property
    def is_complete(self) -> bool:
        return self._incomplete == 0

    @property
    def has_errors(self) -> bool:
        """Whether any batch is known to have been rejected."""
        return any(
            partition["error_code"] not in (ErrorCode.NONE, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND)
            for topic in self.message["responses"]
            for partition in topic["partition_responses"]
        )

    def later(self) -> asyncio.Future[Response]:
        self._complete = asyncio.get_running_loop().create_future()
        return self._complete


class ProduceRequests:
    """The handler for Produce, which follows the rules in the module docstring."""

    def __init__(self, broker: BrokerApi) -> None:
        self.quotas = ClientQuotas(broker.accounts)
        self._broker = broker
        self._publishing = broker.publishing
        self._namespace = broker.settings.kafka_namespace
        self._newest: dict[int, KafkaConnection] = {}
        self._unnamed = UnnamedProducers()
        self._connections: dict[KafkaConnection, ConnectionProducers] = {}
        self._validator = BatchValidator()
        self._transactional = TransactionalBatches(broker.transactions)

    def handlers(self) -> Handlers:
        return {ApiKey.PRODUCE: self._produce}

    async def _produce(self, request: KafkaRequest) -> Response | asyncio.Future[Response]:
        connection, loop = request.connection, asyncio.get_running_loop()
        response = PendingProduce()
        if not self._read(request, response):
            connection.disconnect(
                "a newer connection uses the same producer id, or this connection has too many producers"
            )
            return None
        expects_response = request.body["acks"] != 0
        due_s = loop.time() + (_timeout_s(request.body["timeout_ms"]) if expects_response else NO_ACKS_S)
        problems = await self._open_producers(connection, response, due_s)
        if request.body.get("transactional_id"):
            await self._transactional.admit(request, response.batches, due_s)
        messages = size_bytes = 0
        for producer, batch in response.batches:
            if problem := problems.get(producer):
                producer.refuse(batch, *problem)
                continue
            if producer.opening is not None and self.quotas.admit(connection, producer.opening.shard.topic) is None:
                return None
            batch_bytes = len(batch.records)
            size_bytes_max = self._publishing.max_message_bytes + RECORDS_OVERHEAD_BYTES
            if batch_bytes > size_bytes_max:
                size_bytes_max = await self._topic_limit(producer, batch_bytes)
            needs_keys = self._follow_topic(producer)
            if batch_bytes <= size_bytes_max:
                await self._validator.validate(batch, connection.host, producer.rules, needs_keys=needs_keys)
            is_large = LARGE_BATCH_BYTES < batch_bytes <= size_bytes_max
            permit = None if is_large else self._check(producer, batch_bytes)
            permit = permit or await self._wait(connection, producer, batch_bytes, due_s, is_large=is_large)
            try:
                is_current = self._take(connection, producer, batch, permit, size_bytes_max)
            finally:
                if permit is not None:
                    permit.end()
                    batch_bytes -= permit.paid_bytes
            if not is_current:
                connection.disconnect("a newer connection uses the same producer id")
                return None
            if batch.unverified_offset >= 0 and producer.opening is not None:
                await verify_duplicate(producer.opening.shard, batch, due_s)
            if producer.opening is not None and not batch.has_response:
                messages, size_bytes = messages + batch.header.count, size_bytes + batch_bytes
            if producer.must_reconnect:
                connection.flow.finish("the client has to resend its failed batches in order")
        if self.quotas.limits_publishing(connection):
            response.message["throttle_time_ms"] = self.quotas.published(request, messages, size_bytes)
        if not expects_response:
            if problems or response.has_errors:
                connection.disconnect("a batch was rejected, and with acks=0 there is no response to report it in")
            return None
        if response.is_complete:
            return response.message
        later = response.later()
        timer = loop.call_at(due_s, self._time_out, response)
        later.add_done_callback(lambda _: timer.cancel())
        return later

    # --- reading ---

    def _read(self, request: KafkaRequest, response: PendingProduce) -> bool:
        """Adds the request's batches to the response, with errors for malformed batches.

        Returns False if the connection has to be closed.
        """
        if sum(1 + len(topic["partition_data"]) for topic in request.body["topic_data"]) > 2 * PRODUCERS_MAX:
            return False
        producers, in_transaction = self._producers_of(request.connection), bool(request.body.get("transactional_id"))
        is_refused = in_transaction and not request.connection.allows_transactional_id(request.body["transactional_id"])
        for topic in request.body["topic_data"]:
            partitions: list[Message] = []
            response.message["responses"].append({"name": topic["name"], "partition_responses": partitions})
            for data in topic["partition_data"]:
                index, records = data["index"], data["records"] or b""
                if is_refused:
                    code = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
                    partitions.append({"index": index, "error_code": code, "base_offset": -1})
                    continue
                try:
                    header = _header(records, in_transaction)
                except MalformedRecords as error:
                    code = ErrorCode.CORRUPT_MESSAGE if isinstance(error, DamagedRecords) else ErrorCode.INVALID_RECORD
                    partitions.append(
                        {"index": index, "error_code": code, "base_offset": -1, "error_message": str(error)}
                    )
                    continue
                producer = producers.get(topic["name"], index, header.producer_id)
                if producer is None:
                    return False
                batch = ProducedBatch(index, records, header, response.batch_completed, producer.retries)
                partitions.append(batch.response)
                response.add(producer, batch)
        return True

    def _producers_of(self, connection: KafkaConnection) -> ConnectionProducers:
        producers = self._connections.get(connection)
        if producers is None:
            producers = self._connections[connection] = ConnectionProducers(connection, self._newest, self._unnamed)
            connection.on_permissions_changed = producers.check_permissions
            connection.on_end(lambda: self._connections.pop(connection).close())
        return producers

    # --- opening producers at their shards ---

    async def _open_producers(
        self, connection: KafkaConnection, response: PendingProduce, due_s: float
    ) -> dict[PartitionProducer, Problem]:
        """Opens the producers that the request needs, and returns the error for each producer that is not open.

        To *open* a producer is to register it with the partition's shard. An attempt that takes too long continues in
        the background, and later requests do not wait for that attempt.
        """
        closed = {
            producer: batch.header.producer_epoch
            for producer, batch in response.batches
            if not batch.has_response and not producer.is_open(batch.header.producer_epoch)
        }
        if not closed:
            return {}
        problems = {producer: _still_opening(producer) for producer in closed if producer.is_being_opened}
        openings = {
            producer: producer.begin_opening(self._open(connection, producer, epoch))
            for producer, epoch in closed.items()
            if producer not in problems
        }
        if not openings:
            return problems
        with connection.flow.paused():
            return problems | await self._wait_for(openings, due_s)

    async def _wait_for(
        self, openings: dict[PartitionProducer, asyncio.Task[Problem | None]], due_s: float
    ) -> dict[PartitionProducer, Problem]:
        """Waits for the producers to open, and returns the error for each producer that is not open.

        Producers that were slow to open last time do not extend the wait for the other producers. If all of the
        producers were slow, the wait lasts only OPEN_AGAIN_S.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        prompt = [opening for producer, opening in openings.items() if not producer.opens_late]
        await asyncio.wait(prompt or openings.values(), timeout=due_s - began_s if prompt else OPEN_AGAIN_S)
        is_late = loop.time() - began_s >= OPEN_LATE_S
        problems = {}
        for producer, opening in openings.items():
            problem = opening.result() if opening.done() else _still_opening(producer)
            producer.opens_late = problem is not None and (producer.opens_late or is_late or not opening.done())
            if problem is not None:
                problems[producer] = problem
        return problems

    async def _open(self, connection: KafkaConnection, producer: PartitionProducer, epoch: int) -> Problem | None:
        try:
            topic = topic_name(f"{self._namespace}/{producer.topic}")
            connection.check(Rule.PRODUCE, Resource(topic))  # Before the lookup, which fixes the topic's partitions.
            if await is_view(self._broker, producer.topic):
                return ErrorCode.INVALID_TOPIC_EXCEPTION, READ_ONLY
            await producer.open(self._publishing, connection, topic, await self._shard_id(topic, producer), epoch)
        except (ProducerExcluded, NotPrimary) as excluded:
            return ErrorCode.POLICY_VIOLATION, excluded.message
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None:
                raise
            if refused.reason == common_pb2.ERROR_REASON_REFUSED:
                log.warning("a Kafka client cannot publish", client=connection.peer, reason=refused.message)
            if refused.reason not in _ERRORS:
                producer.unavailable = refused.message
            return _ERRORS.get(refused.reason, ErrorCode.NOT_LEADER_OR_FOLLOWER), refused.message
        return None

    async def _shard_id(self, topic: str, producer: PartitionProducer) -> int:
        """Returns the shard of the producer's partition. Raises RpcError, including if there is no such partition."""
        record = await self._broker.topics.with_partitions(topic)
        producer.follow(record.kafka_settings)
        shards = partition_shards(record)
        if not 0 <= producer.partition < len(shards):
            raise topic_not_found(topic)
        return shards[producer.partition]

    # --- storing ---

    def _follow_topic(self, producer: PartitionProducer) -> bool:
        """Gives the producer its topic's latest known settings, and returns whether the topic is compacted."""
        if producer.opening is None:
            return False
        shard = producer.opening.shard
        if (topic := self._broker.topics.known_layout(shard.topic)) is not None:
            producer.follow(topic.kafka_settings)
            return topic.policy.keeping.compacts  # The log learns of a changed policy only seconds later.
        return shard.log.keeping.compaction is not None

    async def _topic_limit(self, producer: PartitionProducer, batch_bytes: int) -> int:
        """Returns the topic's limit on a batch. Reads it again if it seems too low. Raises MetadataUnavailable."""
        topic, sizes = topic_name(f"{self._namespace}/{producer.topic}"), self._publishing.sizes
        if batch_bytes > sizes.of(self._broker.topics.known_layout(topic)) + RECORDS_OVERHEAD_BYTES:
            with suppress(RpcError):
                await sizes.refresh(topic)
        return sizes.of(self._broker.topics.known_layout(topic)) + RECORDS_OVERHEAD_BYTES

    def _check(self, producer: PartitionProducer, size_bytes: int) -> Permit | None:
        opening = producer.opening
        if opening is None or opening.is_stalled:
            return None
        return self._publishing.admission.check(opening.shard, size_bytes)

    async def _wait(
        self, connection: KafkaConnection, producer: PartitionProducer, size_bytes: int, due_s: float, *, is_large: bool
    ) -> Permit | None:
        """Waits until the batch is admitted. Returns None if that is not so by `due_s`, or if rule 4 applies."""
        opening = producer.opening
        if opening is None or opening.is_stalled or not (opening.waits_for_capacity or self._check(producer, 0)):
            return None
        sender = (connection.caller.principal, self.quotas.throttle_of(connection)) if is_large else None
        with connection.flow.paused():
            permit = await self._publishing.admission.wait(opening.shard, size_bytes, due_s, sender)
        if permit.is_granted:
            return permit
        permit.end()
        opening.waits_for_capacity = permit.has_advanced or is_large
        return None

    def _take(
        self,
        connection: KafkaConnection,
        producer: PartitionProducer,
        batch: ProducedBatch,
        permit: Permit | None,
        size_bytes_max: int,
    ) -> bool:
        """Passes the batch to its producer. Returns False if a newer connection has opened the producer."""
        opening = producer.opening
        if opening is None or not producer.is_open(batch.header.producer_epoch):
            producer.refuse(batch, ErrorCode.NOT_LEADER_OR_FOLLOWER, "the shard is moving to another broker")
            return True
        shard = opening.shard
        if batch.sender is not None and (problem := self._transactional.tag(connection, shard, batch)):
            producer.refuse(batch, *problem)
            return True
        append_time_ms = time.time_ns() // 1_000_000 if producer.rules.has_append_time else None
        size_bytes_max = min(producer.rules.size_bytes_max, size_bytes_max)
        verdict = producer.take(batch, permit, append_time_ms=append_time_ms, size_bytes_max=size_bytes_max)
        if verdict is Verdict.DUPLICATE or verdict is Verdict.PENDING:
            self._broker.metrics.duplicate_batches.inc()
        return verdict is not Verdict.SUPERSEDED

    def _time_out(self, response: PendingProduce) -> None:
        """Times out the unconfirmed batches. They stay in their logs' queues and may still be stored."""
        for producer, batch in response.batches:
            if not batch.has_response:
                if producer.opening is not None:
                    producer.opening.timed_out()
                batch.fail(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "the batch is not stored yet")


def _timeout_s(timeout_ms: int) -> float:
    """Returns how long the broker works on a request with this timeout before it responds with errors."""
    timeout_s = timeout_ms / 1_000
    return min(max(timeout_s - min(MARGIN_S, timeout_s / 10), TIMEOUT_MIN_S), TIMEOUT_MAX_S)


def _still_opening(producer: PartitionProducer) -> Problem:
    """Returns the error for a producer that is still being opened.

    If the last attempt failed, another broker may own the shard by now, so the client is told to look up the leader.
    """
    if producer.unavailable:
        return ErrorCode.NOT_LEADER_OR_FOLLOWER, producer.unavailable
    return ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "the shard is still being opened: try again"


def _header(records: memoryview | bytes, in_transaction: bool) -> RecordsHeader:
    """Parses and validates the header of a record batch. Raises DamagedRecords or MalformedRecords."""
    header = parse_records_header(records, in_transaction=in_transaction)
    if header.producer_id == NO_PRODUCER:
        if header.is_transactional:
            raise MalformedRecords("the record batch is transactional, but has no producer id")
        return header._replace(producer_epoch=0, first_sequence=0)
    if min(header.producer_id, header.producer_epoch, header.first_sequence) < 0:
        raise MalformedRecords("the record batch has a producer id, but no producer epoch or sequence number")
    return header
