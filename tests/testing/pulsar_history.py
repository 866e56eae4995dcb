"""Generates histories for one Pulsar subscription, and plays them with the official Python client.

A step is the name of a method of `Player` with its arguments. Steps name messages by their numbers, because each server
has its own ids. After each step the consumer receives all that it can, so the results do not depend on timing.

The histories leave out four cases in which the servers are known to differ. The last three need batch index
acknowledgements, which are off by default.

1. An empty payload that is compressed alone with zlib reaches the application only from Magnetar.
2. After a cumulative acknowledgement within a batch, Pulsar repeats its later messages that were acknowledged.
3. A negative acknowledgement in a divided batch repeats one message in Magnetar, and the batch's rest in Pulsar.
4. After a seek into a batch, the client hides its earlier messages only until Magnetar divides the batch.
"""

import itertools
import os
import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from random import Random
from typing import Any, NamedTuple

import pulsar

TYPES = ("Exclusive", "Failover", "Shared", "KeyShared")
CODECS = ("NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY")
MODES = ("Shared", "Exclusive", "ExclusiveWithFencing")
NAMES = ("history", "a:b=c@d#0", "-größe 日本")
BATCH_MAX = 6
CHUNKED_BYTES = 6 << 20
TIMEOUT_S = 20
QUIET_S = 0.4
"""Longer than the client holds back acknowledgements and negative acknowledgements."""


@dataclass(frozen=True)
class Options:
    type: str
    acks_batch_indexes: bool
    is_inclusive: bool
    queue_size: int
    name: str
    """The name of the subscription, and the end of the topic's."""
    has_chunks: bool

    @classmethod
    def of(cls, seed: int) -> Options:
        rng = Random(f"options {seed}")
        client = rng.random() < 0.4, rng.random() < 0.5, rng.choice([3, 1000])
        return cls(TYPES[seed % len(TYPES)], *client, NAMES[seed % len(NAMES)], has_chunks=seed % 8 >= 4)

    @property
    def is_queue(self) -> bool:
        return "Shared" in self.type


class Seen(NamedTuple):
    """What an application sees of a message, apart from its id, its publish time and its redelivery count."""

    number: int
    payload: bytes
    key: str
    ordering_key: str
    properties: dict[str, str]
    event_time: int
    producer: str

    @classmethod
    def of(cls, message: pulsar.Message) -> Seen:
        properties, data = message.properties(), message.data()
        payload = sha256(data).digest() if len(data) >= CHUNKED_BYTES else data
        return cls(
            int(properties["n"]), payload, message.partition_key(), message.ordering_key(), properties,
            message.event_timestamp(), message.producer_name(),
        )  # fmt: skip


def next_step(rng: Random, options: Options, sent: int, held: Sequence[int]) -> tuple[Any, ...]:
    """Draws a step, given the number of messages so far and those that the consumer has not acknowledged."""
    steps: list[tuple[Any, ...]] = [("send", rng.choice(CODECS), rng.random() < 0.6, rng.randint(1, BATCH_MAX))] * 4
    steps += [("compete", rng.choices(MODES, k=3)), ("broadcast", rng.randint(1, 3))]
    steps += [("send", "chunks", False, 1)] * options.has_chunks
    if sent:
        position = rng.choice(["earliest", "latest", *rng.choices(range(sent), k=4)])
        target = rng.choice(["earliest", "latest"]) if options.acks_batch_indexes else position
        steps += [("reopen",), ("reopen",), ("redeliver",), ("seek", target), ("seek_time", rng.randrange(sent))]
        steps += [("read", position, rng.random() < 0.5)]
    if held:
        steps += [("ack", rng.sample(held, rng.randint(1, len(held))))] * 3
        one = rng.choice(held)
        is_batch_unacknowledged = set(held).issuperset(range(max(0, one - BATCH_MAX + 1), min(sent, one + BATCH_MAX)))
        if is_batch_unacknowledged or not options.acks_batch_indexes:
            steps += [("nack" if options.is_queue else "ack_up_to", one)] * 2
    return rng.choice(steps)


def content(number: int, codec: str) -> dict[str, Any]:
    rng = Random(number)
    small = rng.randbytes(rng.choice([1, 20] if codec == "ZLib" else [0, 1, 20])) * rng.choice([1, 100])
    return {
        "content": rng.randbytes(CHUNKED_BYTES) if codec == "chunks" else small,
        "properties": {"n": str(number), **rng.choice([{}, {"empty": ""}, {"größe": "日本", "a": "b"}])},
        "partition_key": rng.choice([None, "a", "b", "ü"]),
        "ordering_key": rng.choice([None, None, "x"]),
        "event_timestamp": rng.choice([None, 1, 1_700_000_000_123]),
    }


class Player:
    """Plays steps on one server.

    Attributes:
        receipts: The id that the producer got for each message.
        held: The messages that the consumer has received and not acknowledged.
    """

    def __init__(self, url: str, topic: str, options: Options) -> None:
        self._client, self._rivals = (
            pulsar.Client(url, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)) for _ in range(2)
        )  # With Pulsar, fencing ends the connection of a producer, so the consumer must not share it.
        self._topic, self._options = f"{topic}-{options.name}", options
        self._times_ms: list[int] = []
        self._numbers = itertools.count()
        self.receipts: list[pulsar.MessageId] = []
        self.held: dict[int, pulsar.Message] = {}
        self._client.subscribe(self._topic, "keeps-everything").close()
        self._subscribe()

    def close(self) -> None:
        self._client.close()
        self._rivals.close()

    def receive(self, at_least: int = 0) -> list[Seen]:
        """Receives until the server is quiet. Waits longer while it has fewer than `at_least` messages."""
        self._consumer.get_last_message_id()  # Waits until the consumer has reconnected after a seek.
        seen: list[Seen] = []
        while True:
            try:
                message = self._consumer.receive(int(1000 * (TIMEOUT_S if len(seen) < at_least else QUIET_S)))
            except pulsar.Timeout:
                return seen
            seen.append(Seen.of(message))
            self.held[seen[-1].number] = message

    def send(self, codec: str, is_batch: bool, count: int) -> None:
        self._times_ms += [int((time.time() - QUIET_S / 2) * 1000)] * count
        producer = self._client.create_producer(
            self._topic, codec, compression_type=getattr(pulsar.CompressionType, codec.replace("chunks", "LZ4")),
            batching_enabled=is_batch, batching_max_publish_delay_ms=TIMEOUT_S * 1000,
            chunking_enabled=codec == "chunks",
        )  # fmt: skip
        answers: list[Future[Any]] = [Future() for _ in range(count)]
        for number, answer in enumerate(answers, len(self.receipts)):
            producer.send_async(
                callback=lambda result, id, to=answer: to.set_result((result, id.serialize())), **content(number, codec)
            )
        producer.flush()
        for answer in answers:
            result, id = answer.result(TIMEOUT_S)
            assert result == pulsar.Result.Ok, result
            self.receipts.append(pulsar.MessageId.deserialize(id))
        producer.close()

    def compete(self, modes: Sequence[str]) -> list[str]:
        """Opens a producer in each mode on a new topic, and returns which of them open and which can then publish."""
        topic, producers, outcomes = f"{self._topic}-{next(self._numbers)}", [], []
        for mode in modes:
            try:
                access = getattr(pulsar.ProducerAccessMode, mode)
                producers.append(self._rivals.create_producer(topic, access_mode=access, send_timeout_millis=2000))
                outcomes.append("opened")
            except pulsar.PulsarException as error:
                outcomes.append(type(error).__name__)
        for producer in producers:
            try:
                producer.send(b"")
                outcomes.append("published")
            except pulsar.PulsarException:
                outcomes.append("fenced")
            with suppress(pulsar.PulsarException):
                producer.close()
        return outcomes

    def broadcast(self, count: int) -> list[bytes]:
        """Returns what a consumer gets of a non-persistent topic that also has messages before and after it."""
        topic = f"non-persistent://public/default/{self._topic}"
        producer = self._client.create_producer(topic)
        producer.send(b"before")
        kind = getattr(pulsar.ConsumerType, self._options.type)
        consumer = self._client.subscribe(topic, "s", kind, initial_position=pulsar.InitialPosition.Earliest)
        time.sleep(QUIET_S)  # Pulsar drops messages until the consumer's permits have arrived.
        seen = []
        for number in range(count):
            producer.send(b"%d" % number)
            seen.append(consumer.receive(TIMEOUT_S * 1000).data())
        consumer.close()
        producer.send(b"after")
        producer.close()
        return seen

    def ack(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._consumer.acknowledge(self.held.pop(number))

    def ack_up_to(self, last: int) -> None:
        self._consumer.acknowledge_cumulative(self.held[last])
        self.held = {number: message for number, message in self.held.items() if number > last}

    def nack(self, number: int) -> None:
        self._consumer.negative_acknowledge(self.held.pop(number))

    def redeliver(self) -> None:
        self.held.clear()
        self._consumer.redeliver_unacknowledged_messages()

    def reopen(self) -> None:
        self._consumer.close()
        self._subscribe()

    def seek(self, position: int | str) -> None:
        self.held.clear()
        self._consumer.seek(self._id(position))

    def seek_time(self, number: int) -> None:
        """Seeks to the pause before the step that sent this message."""
        self.held.clear()
        self._consumer.seek(self._times_ms[number])

    def read(self, position: int | str, is_inclusive: bool) -> list[Seen | str]:
        """Reads to the end. A reader that starts at the last chunk of a message waits for it in vain."""
        reader = self._client.create_reader(self._topic, self._id(position), start_message_id_inclusive=is_inclusive)
        seen: list[Seen | str] = []
        try:
            while reader.has_message_available():
                seen.append(Seen.of(reader.read_next(TIMEOUT_S * 1000)))
        except pulsar.Timeout:
            seen.append("timed out")
        reader.close()
        return seen

    def _id(self, position: int | str) -> pulsar.MessageId:
        return getattr(pulsar.MessageId, position) if isinstance(position, str) else self.receipts[position]

    def _subscribe(self) -> None:
        options = self._options
        self.held.clear()
        self._consumer = self._client.subscribe(
            self._topic, options.name, getattr(pulsar.ConsumerType, options.type),
            receiver_queue_size=options.queue_size, negative_ack_redelivery_delay_ms=100,
            batch_index_ack_enabled=options.acks_batch_indexes,
            start_message_id_inclusive=options.is_inclusive,
        )  # fmt: skip
