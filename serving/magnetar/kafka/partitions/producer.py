"""The state of one Kafka producer for one partition on one connection.

A `PartitionProducer` lasts as long as the connection sends batches. A `KafkaOpening` is its registration with the
shard, and is replaced whenever the shard moves or the producer epoch changes.

A batch that was passed to the log but not confirmed gets NOT_ENOUGH_REPLICAS_AFTER_APPEND, which means "possibly
stored". Any other error would make clients assume that the batch is not stored, and some applications would publish its
messages again.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from magnetar.broker_api.admission import Permit
from magnetar.broker_api.lookup import Client
from magnetar.broker_api.publishing import Publishing
from magnetar.kafka.partitions.configs import BatchRules, batch_rules
from magnetar.kafka.partitions.retries import RETRIABLE, ExpectedRetries
from magnetar.kafka.partitions.sequences import SEQUENCES, ChainedBatch, CheckedBatch, KafkaSequences, ProducerOrder
from magnetar.kafka.protocol.apis import Message
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.transactions.epochs import TransactionalProducer
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import RpcError
from magnetar.shard.producers.dedup import NO_OFFSET, LastStored, Verdict
from magnetar.shard.shard import ServedShard
from magnetar.v1 import broker_pb2
from magnetar.wire.batch import COUNT_MAX, wrap_kafka_records
from magnetar.wire.kafka_records import RecordsHeader, checksum_of, with_append_time, without_transaction

_APPEND = Verdict.APPEND

SEQUENCES_TAKEN = (
    ErrorCode.UNKNOWN_PRODUCER_ID,
    "a batch of an aborted transaction has used these sequence numbers: abort the transaction and get a new epoch",
)
"""After this error, librdkafka aborts and gets a new epoch. OUT_OF_ORDER_SEQUENCE_NUMBER would be fatal to it."""

ResultT = TypeVar("ResultT")


class ProducedBatch:
    """A record batch from a request, with its part of the response.

    `on_response` is called once, when that part is final.

    Attributes:
        checksum: The checksum with which the client sent the batch.
        problem: The error for a batch whose records failed validation.
        retries: The producer's list of failed batches, to which this batch is added if it fails. It is None for a batch
            with sequence numbers.
        sender: The producer of a transactional batch, and otherwise None.
        not_admitted: The error with which the transaction coordinator has rejected the sender.
        tag: The tag of the batch's transaction, or empty.
        follows_abort: Whether an earlier transaction of the batch's epoch was aborted.
        unverified_offset: The offset of a stored batch with the same sequence numbers, if the two have yet to be
            compared (`transactional.py`).
    """

    __slots__ = (
        "_on_response",
        "checksum",
        "follows_abort",
        "has_response",
        "header",
        "invalid_records",
        "not_admitted",
        "problem",
        "records",
        "response",
        "retries",
        "sender",
        "tag",
        "unverified_offset",
    )

    def __init__(
        self,
        index: int,
        records: memoryview | bytes,
        header: RecordsHeader,
        on_response: Callable[[], None],
        retries: ExpectedRetries | None = None,
    ) -> None:
        self.records = records
        self.header = header
        self.retries = retries
        self.checksum = 0 if retries is None else checksum_of(records)
        self.problem: tuple[ErrorCode, str] | None = None
        self.invalid_records: tuple[int, ...] = ()
        self.sender: TransactionalProducer | None = None
        self.not_admitted: tuple[ErrorCode, str] | None = None
        self.tag = b""
        self.follows_abort = False
        self.unverified_offset = NO_OFFSET
        self.response: Message = {
            "index": index,
            "error_code": ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            "base_offset": NO_OFFSET,
        }
        self.has_response = False
        self._on_response = on_response

    def stored(self, first_offset: int) -> None:
        if not self.has_response:
            self.response["base_offset"] = first_offset
            self.fail(ErrorCode.NONE)

    def fail(self, error: ErrorCode, why: str | None = None) -> None:
        if not self.has_response:
            self.has_response = True
            self.records = b""  # Lets the request be freed before its other batches complete.
            self.response["error_code"] = error
            self.response["error_message"] = why
            if self.retries is not None and error in RETRIABLE:
                self.retries.failed(self.checksum)
            # Drop the callback, so that the rest of the request can be freed.
            on_response, self._on_response = self._on_response, _nothing
            on_response()


class KafkaOpening:
    """A Kafka producer that is open at a shard. It turns the shard's callbacks into responses for its batches."""

    is_scheduler = False

    def __init__(
        self, publishing: Publishing, shard: ServedShard, producer_id: bytes, epoch: int, opening: int
    ) -> None:
        self.publishing = publishing
        self.shard = shard
        self.producer_id = producer_id
        self.epoch = epoch
        self.opening = opening
        self.accepts = True
        self.ended: RpcError | None = None
        self.in_flight: dict[int, list[ProducedBatch]] = {}
        """The unconfirmed batches and their retries, keyed by last sequence number."""
        self.waits_for_capacity = True
        """False from the time that a batch times out in a queue that does not advance, until another is accepted."""
        self._stalled_at = -1
        """The number of batches that the shard had stored when a batch of this producer last timed out."""
        self._opened = asyncio.Event()

    @property
    def is_stalled(self) -> bool:
        """Whether the shard has stored nothing since a batch of this producer timed out."""
        return self._stalled_at == self.shard.published_batches

    def timed_out(self) -> None:
        """Records that a batch in the log's queue was not stored within its request's timeout."""
        self._stalled_at = self.shard.published_batches

    async def open(self) -> None:
        """Opens the producer, and returns once no batch sent earlier can still be stored. Raises RpcError."""
        self.shard.open_producer(self)
        await self._opened.wait()
        if self.ended is not None:
            raise self.ended

    def close(self) -> None:
        self.accepts = False
        self.shard.close_producer(self)

    # --- called by the shard ---

    def opened(self, _stored: LastStored) -> None:
        self._opened.set()

    def stored(self, first_sequence: int, last_sequence: int, first_offset: int, _size_bytes: int) -> None:
        for batch in self.in_flight.pop(last_sequence, ()):
            batch.stored(first_offset)

    def pause(self) -> None:
        self.accepts = False

    def fail(self, _refused: RpcError) -> None:
        self.accepts = False

    def end(self, refused: RpcError) -> None:
        self.accepts = False
        self.ended = refused
        self._opened.set()
        in_flight, self.in_flight = self.in_flight, {}
        for batches in in_flight.values():
            for batch in batches:
                batch.fail(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, refused.message)


class PartitionProducer:
    """Checks the order of one producer's batches for one partition, and passes them to the shard.

    `producer_id` identifies the producer to the shard. If `has_sequences` is false, the batches carry no producer id
    and every batch is treated as new.
    """

    def __init__(self, topic: str, partition: int, producer_id: bytes, *, has_sequences: bool) -> None:
        self.topic = topic
        self.partition = partition
        self.opening: KafkaOpening | None = None
        self.used_s = 0.0
        """The event loop time at which the last batch arrived."""
        self.last_batch: ProducedBatch | None = None
        self.kept_until_s = 0.0
        """The event loop time before which the producer does not count as idle, because a batch was waiting."""
        self.opens_late = False
        """Whether the last attempt to open the producer was slow, and either failed or is still in progress."""
        self.unavailable = ""
        """The reason why the last attempt to open the shard on this broker failed."""
        self.rules = BatchRules()
        self.retries = None if has_sequences else ExpectedRetries()
        self.must_reconnect = False
        """Whether the client has to resend its failed batches on a new connection. See `retries.py`."""
        self._settings: tuple[tuple[str, str], ...] = ()
        self._being_opened: asyncio.Task[Any] | None = None
        self._has_sequences = has_sequences
        self._order = ProducerOrder(producer_id)

    def is_open(self, epoch: int) -> bool:
        opening = self.opening
        return opening is not None and opening.accepts and opening.epoch == epoch

    @property
    def is_being_opened(self) -> bool:
        return self._being_opened is not None and not self._being_opened.done()

    def begin_opening(self, work: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        """Runs `work`, which calls `open`, in a task that is cancelled when this producer is closed."""
        task = asyncio.create_task(work, name=f"open a Kafka producer at {self.topic}")
        self._being_opened = task
        return task

    async def open(self, publishing: Publishing, client: Client, topic: str, shard_id: int, epoch: int) -> None:
        """Opens the producer at the shard.

        Raises RpcError. If the shard rejects the producer as fenced, the producer keeps its previous opening.
        """
        request = broker_pb2.OpenProducer(topic=topic, shard_id=shard_id, producer_id=self._order.producer_id)
        shard = await publishing.prepare(client, request)
        opened = KafkaOpening(publishing, shard, request.producer_id, epoch, publishing.next_opening())
        try:
            await opened.open()
            client.check(Rule.PRODUCE, Resource(topic))  # Permissions may have changed during the wait.
        except BaseException:
            opened.close()
            raise
        self.close_opening()
        self.opening, self.unavailable = opened, ""

    def close(self) -> None:
        """Closes the producer. Batches that were already passed to the log are still stored and get responses."""
        if self._being_opened is not None:
            self._being_opened.cancel()
        self.close_opening()

    def close_opening(self) -> None:
        if self.opening is not None:
            self.opening.close()
            self.opening = None

    def follow(self, settings: tuple[tuple[str, str], ...]) -> None:
        """Applies the topic's latest known settings."""
        if settings is not self._settings:
            self._settings, self.rules = settings, batch_rules(dict(settings))

    def refuse(self, batch: ProducedBatch, error: ErrorCode, why: str | None = None) -> None:
        """Rejects a batch that was not passed to the log. Later batches are not accepted until it is resent."""
        if self._has_sequences:
            self._order.refuse(_sequences(batch.header))
        batch.fail(error, why)

    def take(
        self,
        batch: ProducedBatch,
        permit: Permit | None,
        *,
        append_time_ms: int | None,
        size_bytes_max: int,
    ) -> Verdict:
        """Checks the batch's sequence numbers, and returns the verdict.

        The batch is either passed to the log, or gets its response immediately. Neither happens if the verdict is
        SUPERSEDED, which means that a newer connection uses the producer, or if `unverified_offset` is set.

        Args:
            permit: None if the batch was not admitted.
            append_time_ms: If set, replaces the producer's timestamps.
        """
        opening = self.opening
        assert opening is not None
        shard, header = opening.shard, batch.header
        sequences = _sequences(header) if self._has_sequences else self._next(shard, header.count)
        checked = self._order.check(shard.producers, opening.opening, sequences, self.used_s, shard.taken_at)
        verdict = checked.verdict
        if batch.follows_abort and _may_reuse_sequences(checked):
            _check_reuse(batch, checked)
        elif verdict is _APPEND and (len(batch.records) > size_bytes_max or header.count > COUNT_MAX):
            # The size limit applies only to new batches. A client splits a rejected batch and resends the parts, so
            # rejecting a duplicate would store its messages twice.
            self.refuse(batch, ErrorCode.MESSAGE_TOO_LARGE, _too_large(batch, size_bytes_max))
        elif verdict is _APPEND:
            if self._admit(opening, batch, permit is not None):
                _append(opening, batch, checked.batch, append_time_ms, permit)
        elif verdict is Verdict.DUPLICATE:
            batch.stored(checked.offset)
        elif verdict is Verdict.PENDING and permit is not None:
            batch.records = b""
            opening.in_flight.setdefault(checked.batch.last, []).append(batch)
        elif verdict is Verdict.PENDING:
            batch.fail(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND)
        elif verdict is Verdict.FENCED:
            batch.fail(ErrorCode.INVALID_PRODUCER_EPOCH)
        elif verdict is Verdict.OUT_OF_ORDER:
            too_early = checked.too_early
            batch.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER if too_early else ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER)
        elif verdict is Verdict.MUST_OPEN:
            self.close()
            self.refuse(batch, ErrorCode.NOT_LEADER_OR_FOLLOWER)
        return verdict

    def _admit(self, opening: KafkaOpening, batch: ProducedBatch, has_capacity: bool) -> bool:
        """Returns whether a new batch may be appended, and rejects it otherwise."""
        if batch.problem is not None:
            if batch.invalid_records:
                batch.response["record_errors"] = [{"batch_index": index} for index in batch.invalid_records]
            self.refuse(batch, *batch.problem)
        elif not has_capacity:
            self.refuse(batch, ErrorCode.NOT_ENOUGH_REPLICAS, "the shard cannot store messages: try again later")
        elif (refused := opening.publishing.admit(opening.shard, opening.producer_id, batch.tag)) is not None:
            self.refuse(batch, ErrorCode.NOT_ENOUGH_REPLICAS, refused.message)
        elif self.retries is not None and not self.retries.admit(batch.checksum):
            self.must_reconnect = True
            self.refuse(batch, ErrorCode.NOT_ENOUGH_REPLICAS, "an earlier batch failed: resend the batches in order")
        else:
            opening.waits_for_capacity = True
            return True
        return False

    def _next(self, shard: ServedShard, records: int) -> KafkaSequences:
        """Returns the sequence numbers that follow those of the producer's last batch."""
        return KafkaSequences(0, (shard.producers.last_pushed(self._order.producer_id) + 1) % SEQUENCES, records)


def _nothing() -> None:
    pass


def _may_reuse_sequences(checked: CheckedBatch) -> bool:
    is_taken = checked.verdict in (Verdict.DUPLICATE, Verdict.PENDING)
    return is_taken or (checked.verdict is Verdict.OUT_OF_ORDER and not checked.too_early)


def _check_reuse(batch: ProducedBatch, checked: CheckedBatch) -> None:
    """Handles a batch whose sequence numbers may have been taken by a batch of an aborted transaction."""
    if checked.verdict is Verdict.DUPLICATE:
        batch.unverified_offset = checked.offset
    elif checked.verdict is Verdict.PENDING:
        batch.fail(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND)  # The retry is compared with the stored batch.
    else:
        batch.fail(*SEQUENCES_TAKEN)


def _too_large(batch: ProducedBatch, size_bytes_max: int) -> str:
    return (
        "the batch is too large: send smaller batches, or raise the topic's max.message.bytes if that is the limit "
        f"(bytes=`{len(batch.records)}` max=`{size_bytes_max}` records=`{batch.header.count}`)"
    )


def _sequences(header: RecordsHeader) -> KafkaSequences:
    return KafkaSequences(header.producer_epoch, header.first_sequence, header.count)


def _append(
    opening: KafkaOpening,
    batch: ProducedBatch,
    place: ChainedBatch,
    append_time_ms: int | None,
    permit: Permit | None,
) -> None:
    records = without_transaction(batch.records) if batch.tag else batch.records
    if append_time_ms is not None:
        records = with_append_time(records, append_time_ms)
        batch.response["log_append_time_ms"] = append_time_ms
    data = wrap_kafka_records(
        records,
        count=place.count,
        producer_id=place.producer_id,
        epoch=opening.epoch,
        previous=place.previous,
        last=place.last,
        slot=opening.shard.first_slot,
    )
    batch.response["log_start_offset"] = opening.shard.log.start_offset
    batch.records = b""  # Lets the request be freed before its response is sent.
    opening.in_flight[place.last] = [batch]
    opening.shard.push(opening, place, data, batch.tag, permit)
