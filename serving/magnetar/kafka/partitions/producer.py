"""A Kafka producer at one partition, as one connection uses it.

`PartitionProducer` lasts as long as the connection sends batches. `KafkaOpening` is its producer at the shard: there is
a new one after each move of the shard, and for each epoch.

A batch that was given to the log and is not confirmed is answered "perhaps stored". Any other error would make clients
believe that it is not, and some applications would publish its messages again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from magnetar.kafka.partitions.configs import BatchRules, batch_rules
from magnetar.kafka.partitions.sequences import SEQUENCES, ChainedBatch, KafkaSequences, ProducerOrder
from magnetar.kafka.protocol.apis import Message
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.rpc import RpcError
from magnetar.shard.producers.dedup import NO_OFFSET, LastStored, Verdict
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import COUNT_MAX, wrap_kafka_records
from magnetar.wire.kafka_records import RecordsHeader, with_append_time

_APPEND = Verdict.APPEND

ResultT = TypeVar("ResultT")


class ProducedBatch:
    """A record batch of a request, and its part of the answer. `answered` is called once, when that part is final."""

    __slots__ = ("_answered", "header", "is_answered", "records", "response")

    def __init__(
        self, index: int, records: memoryview | bytes, header: RecordsHeader, answered: Callable[[], None]
    ) -> None:
        self.records = records
        self.header = header
        self.response: Message = {
            "index": index,
            "error_code": ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            "base_offset": NO_OFFSET,
        }
        self.is_answered = False
        self._answered = answered

    def stored(self, first_offset: int) -> None:
        if not self.is_answered:
            self.response["base_offset"] = first_offset
            self.fail(ErrorCode.NONE)

    def fail(self, error: ErrorCode, why: str | None = None) -> None:
        if not self.is_answered:
            self.is_answered = True
            self.records = b""  # So that the request is freed before the answers to its other batches.
            self.response["error_code"] = error
            self.response["error_message"] = why
            self._answered()


class KafkaOpening:
    """A Kafka producer opened at a shard: what the shard reports to it becomes the answers to its batches."""

    older_client = ""
    """It meets none: the shards of a topic with partitions do not split or merge."""

    def __init__(self, shard: ServedShard, producer_id: bytes, epoch: int, opening: int) -> None:
        self.shard = shard
        self.producer_id = producer_id
        self.epoch = epoch
        self.opening = opening
        self.accepts = True
        self.ended: RpcError | None = None
        self.in_flight: dict[int, list[ProducedBatch]] = {}
        """Batches and their repetitions, by their last sequences."""
        self._opened = asyncio.Event()

    async def open(self) -> None:
        """Returns when nothing that was sent before can still be stored. Raises Refused."""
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
    """`producer_id`: by which the shard knows it. Without sequences its batches come without an id, and are all new."""

    def __init__(self, topic: str, partition: int, producer_id: bytes, *, has_sequences: bool) -> None:
        self.topic = topic
        self.partition = partition
        self.opening: KafkaOpening | None = None
        self.used_s = 0.0
        """The loop's time when a batch came last."""
        self.opens_late = False
        """Its last opening took long, and failed or goes on."""
        self.unavailable = ""
        """Why the shard could not be opened here the last time."""
        self.rules = BatchRules()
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
        """`work` calls `open`. It ends with this object."""
        task = asyncio.create_task(work, name=f"open a Kafka producer at {self.topic}")
        self._being_opened = task
        return task

    async def open(self, shard: ServedShard, epoch: int, opening: int) -> None:
        """Raises Refused: if it is fenced, the opening before stays as it is."""
        await shard.may_open_producers()
        opened = KafkaOpening(shard, self._order.producer_id, epoch, opening)
        try:
            await opened.open()
        except BaseException:
            opened.close()
            raise
        self.close_opening()
        self.opening, self.unavailable = opened, ""

    def close(self) -> None:
        """What was given to the log is still stored and answered."""
        if self._being_opened is not None:
            self._being_opened.cancel()
        self.close_opening()

    def close_opening(self) -> None:
        if self.opening is not None:
            self.opening.close()
            self.opening = None

    def follow(self, settings: tuple[tuple[str, str], ...]) -> None:
        """The topic's settings, as they are known now."""
        if settings is not self._settings:
            self._settings, self.rules = settings, batch_rules(dict(settings))

    def refuse(self, batch: ProducedBatch, error: ErrorCode, why: str | None = None) -> None:
        """The batch was not given to the log: later ones wait until it comes again."""
        if self._has_sequences:
            self._order.refuse(_sequences(batch.header))
        batch.fail(error, why)

    def take(
        self, batch: ProducedBatch, *, has_capacity: bool, append_time_ms: int | None, size_bytes_max: int
    ) -> Verdict:
        """Gives the batch to the log, or answers it. Not if it is SUPERSEDED: a newer connection uses the producer.

        `has_capacity`: the log takes new batches. `append_time_ms`: in place of the producer's times.
        """
        opening = self.opening
        assert opening is not None
        shard, header = opening.shard, batch.header
        sequences = _sequences(header) if self._has_sequences else self._next(shard, header.count)
        checked = self._order.check(shard.producers, opening.opening, sequences, self.used_s, shard.taken_at)
        verdict = checked.verdict
        if verdict is _APPEND and (len(batch.records) > size_bytes_max or header.count > COUNT_MAX):
            # Not before: a client divides a refused batch, so one that is stored would be stored again.
            self.refuse(batch, ErrorCode.MESSAGE_TOO_LARGE, _too_large(batch, size_bytes_max))
        elif verdict is _APPEND:
            problem = shard.quota.problem if has_capacity else "the shard cannot store messages: try again later"
            if problem:
                self.refuse(batch, ErrorCode.NOT_ENOUGH_REPLICAS, problem)
            else:
                _append(opening, batch, checked.batch, append_time_ms)
        elif verdict is Verdict.DUPLICATE:
            batch.stored(checked.offset)
        elif verdict is Verdict.PENDING and has_capacity:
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

    def _next(self, shard: ServedShard, records: int) -> KafkaSequences:
        """The sequences that follow the last ones."""
        return KafkaSequences(0, (shard.producers.last_pushed(self._order.producer_id) + 1) % SEQUENCES, records)


def _too_large(batch: ProducedBatch, size_bytes_max: int) -> str:
    return (
        "the batch is too large: send smaller ones, or raise the topic's max.message.bytes if that is the limit "
        f"bytes=`{len(batch.records)}` max=`{size_bytes_max}` records=`{batch.header.count}`"
    )


def _sequences(header: RecordsHeader) -> KafkaSequences:
    return KafkaSequences(header.producer_epoch, header.first_sequence, header.count)


def _append(opening: KafkaOpening, batch: ProducedBatch, place: ChainedBatch, append_time_ms: int | None) -> None:
    records: memoryview | bytes = batch.records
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
    batch.records = b""  # So that the request is freed before its answer is sent.
    opening.in_flight[place.last] = [batch]
    opening.shard.push(opening, place, data)
