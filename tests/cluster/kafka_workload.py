"""Kafka clients of a cluster under test, in processes of their own: confluent-kafka with its defaults.

`python kafka_workload.py publish|consume CONFIG` writes what they saw as `workload.py` does, and ends as that. A
partition is named by its shard. What users would see as an error ends the process with it; errors that the clients
repeat by themselves do not.
"""

import json
import logging
import re
import signal
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from cluster.workload import STREAM, Recorder
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

POLL_S = 0.02
FLUSH_S = 50.0
COMMITTED_S = 20.0
"""Both end within the minute that a process has to end. A consumer that gets no answer asks again."""
CHECK_S = 0.5
"""How often each consumer asks for what it has committed."""
UNANSWERED_MAX = 4_000
"""Of a producer, which then waits. Else a slow machine would never catch up, and a shard that moves would first have to
store all of it. A producer of 1,000 a second has fewer while a broker is gone, so others do not wait for that one."""
RECEIVE_MESSAGES = 500
PADDING = b"." * 1000

COMMIT_AGAIN = {
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS, KafkaError.NOT_COORDINATOR, KafkaError.REQUEST_TIMED_OUT,
    KafkaError._TRANSPORT, KafkaError._TIMED_OUT, KafkaError._WAIT_COORD,
    KafkaError.UNKNOWN_MEMBER_ID, KafkaError.ILLEGAL_GENERATION, KafkaError.REBALANCE_IN_PROGRESS,
}  # fmt: skip
"""Programs ask again after these, and commit again if they still have the partition: the client does not do it."""


@dataclass(frozen=True, slots=True)
class KafkaPublishConfig:
    """`shards`: by the number of the partition. Each producer sends to all of them in turn.

    per_s      messages of all producers together in a second
    first      the number of the first producer
    settings   of librdkafka, beside its defaults
    """

    servers: str
    topic: str
    history: str
    shards: tuple[int, ...]
    producers: int
    per_s: int
    first: int = 0
    settings: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class KafkaConsumeConfig:
    """The members of one group."""

    servers: str
    topic: str
    history: str
    shards: tuple[int, ...]
    group: str
    consumers: int
    settings: Mapping[str, object] = field(default_factory=dict)


REFUSAL = re.compile(r"(?:encountered error|Fetch failed at [^:]+): (.+?)(?: \(actions .*)?$")
NEVER_SENT = "Local: Retry operation"
"""librdkafka gives this error to the requests that are still in its own queue when a partition moves."""
END_OF_PARTITION = "_PARTITION_EOF"


class Refusals(logging.Handler):
    """Notes what brokers refuse: the client repeats that by itself, and only its log has it, if `debug` is set."""

    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self._recorder = recorder

    def emit(self, record: logging.LogRecord) -> None:
        found = REFUSAL.search(record.getMessage())
        if found and found[1] not in (END_OF_PARTITION, NEVER_SENT):
            self._recorder.event("refused", error=found[1])


def log_to(recorder: Recorder) -> logging.Logger:
    """What a client logs is on stderr, but for its `debug`."""
    logger = logging.getLogger("librdkafka")
    on_stderr = logging.StreamHandler()
    on_stderr.setLevel(logging.INFO)
    logger.propagate = False
    logger.setLevel(logging.DEBUG)
    logger.handlers = [Refusals(recorder), on_stderr]
    return logger


# --- producers ---


@dataclass
class KafkaPublisher:
    """An idempotent producer. It has to keep its first epoch: a new one means that it lost track of what is stored."""

    config: KafkaPublishConfig
    number: int
    recorder: Recorder
    sent: int = 0
    reported: int = 0
    answered: list[Message] = field(default_factory=list)
    failed: list[tuple[int, KafkaError]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.recorder.event("producer", producer=self.number, name=None, keys=len(self.config.shards))
        self._producer = Producer({
            "bootstrap.servers": self.config.servers, "enable.idempotence": True, "error_cb": check_error,
            "statistics.interval.ms": 500, "stats_cb": self._check_epoch, **self.config.settings,
        }, logger=log_to(self.recorder))  # fmt: skip

    def send(self, until: int) -> None:
        """So many in all, if earlier ones are answered."""
        until = min(until, self.reported + UNANSWERED_MAX)
        if until <= self.sent:
            return
        first, self.sent = self.sent, until
        self.recorder.event("sent", producer=self.number, count=until - first)
        for number in range(first, until):
            partition = number % len(self.config.shards)
            value = b"%d:%d:" % (self.number, number) + PADDING
            self._producer.produce(self.config.topic, value, partition=partition, on_delivery=self._reported)

    def poll(self) -> None:
        self._producer.poll(POLL_S)
        self._note()

    def flush(self) -> None:
        left = self._producer.flush(FLUSH_S)
        self._note()
        assert not left, f"{left} messages have no answer"

    def _reported(self, error: KafkaError | None, message: Message) -> None:
        self.reported += 1
        if error is None:
            self.answered.append(message)
        else:
            self.failed.append((_number(message), error))

    def _note(self) -> None:
        answered, self.answered = self.answered, []
        if answered:
            self.recorder.event(
                "answered", producer=self.number, numbers=[_number(one) for one in answered],
                shards=[self.config.shards[one.partition()] for one in answered],
                offsets=[one.offset() for one in answered],
            )  # fmt: skip
            self.recorder.count("answered", len(answered))
        failed, self.failed = self.failed, []
        if failed:
            numbers = [number for number, _ in failed]
            self.recorder.event("failed", producer=self.number, numbers=numbers, error=str(failed[0][1]))
            self.recorder.count("failed", len(failed))

    def _check_epoch(self, statistics: str) -> None:
        epochs = json.loads(statistics)["eos"]["epoch_cnt"]
        assert epochs <= 1, f"producer {self.number} began epoch {epochs}"


def publish(config: KafkaPublishConfig, recorder: Recorder, stop: threading.Event) -> None:
    numbers = range(config.first, config.first + config.producers)
    publishers = [KafkaPublisher(config, number, recorder) for number in numbers]
    begin = time.monotonic()
    while not stop.is_set():
        due = int((time.monotonic() - begin) * config.per_s / config.producers)
        for publisher in publishers:
            publisher.send(due)
            publisher.poll()
        recorder.tell_now_and_then()
    for publisher in publishers:
        publisher.flush()


# --- consumers ---


@dataclass
class KafkaMember:
    """A consumer of the group. It commits what it got, one commit after the other."""

    config: KafkaConsumeConfig
    name: str
    recorder: Recorder
    positions: dict[int, int] = field(default_factory=dict)
    """The next offset of each partition that is not in a commit yet."""
    committing: float | None = None
    """When the commit under way was asked for."""
    committed: dict[int, int] = field(default_factory=dict)
    """Of the partitions that it has: what was answered last."""
    assigned: set[int] = field(default_factory=set)
    checked: float = 0.0

    def __post_init__(self) -> None:
        self.recorder.event("consumer", subscription=self.config.group, consumer=self.name, kind=STREAM)
        self._consumer = Consumer({
            "bootstrap.servers": self.config.servers, "group.id": self.config.group, "client.id": self.name,
            "auto.offset.reset": "earliest", "enable.auto.commit": False, "on_commit": self._answered,
            "error_cb": check_error, **self.config.settings,
        }, logger=log_to(self.recorder))  # fmt: skip
        self._consumer.subscribe(
            [self.config.topic], on_assign=self._assigned, on_revoke=self._revoked, on_lost=self._lost
        )

    def poll(self) -> None:
        by_partition: defaultdict[int, list[Message]] = defaultdict(list)
        for message in self._consumer.consume(RECEIVE_MESSAGES, timeout=POLL_S):
            assert message.error() is None, message.error()
            by_partition[message.partition()].append(message)
        for partition, messages in by_partition.items():
            self._note(partition, messages)
        if self.committing is None and self.positions:
            self._commit()
        elif self.committing is None and time.monotonic() > self.checked + CHECK_S:
            self._check_committed()

    def close(self) -> None:
        self._consumer.close()

    def _note(self, partition: int, messages: Sequence[Message]) -> None:
        sent = [message.value().split(b":", 2) for message in messages]
        self.recorder.event(
            "delivered", subscription=self.config.group, consumer=self.name, shard=self.config.shards[partition],
            offsets=[message.offset() for message in messages], producers=[int(parts[0]) for parts in sent],
            numbers=[int(parts[1]) for parts in sent],
        )  # fmt: skip
        self.recorder.count("delivered", len(messages))
        self.positions[partition] = messages[-1].offset() + 1

    def _commit(self) -> None:
        self.committing = time.monotonic()
        positions, self.positions = self.positions, {}
        asked = [TopicPartition(self.config.topic, partition, offset) for partition, offset in positions.items()]
        self._consumer.commit(offsets=asked, asynchronous=True)

    def _answered(self, error: KafkaError | None, partitions: Sequence[TopicPartition]) -> None:
        asked, self.committing = self.committing, None
        for one in partitions:
            problem = error or one.error
            if problem is None:
                if one.partition in self.assigned:
                    self.committed[one.partition] = one.offset
                self.recorder.event(
                    "acked", subscription=self.config.group, consumer=self.name, asked=asked,
                    shard=self.config.shards[one.partition], through=one.offset - 1,
                )  # fmt: skip
            else:
                assert problem.code() in COMMIT_AGAIN, problem
                if one.partition in self.assigned:
                    self.positions.setdefault(one.partition, one.offset)

    def _check_committed(self) -> None:
        """What the coordinator says is what it answered last, also when it has just taken over."""
        self.checked = time.monotonic()
        asked = [TopicPartition(self.config.topic, partition) for partition in self.committed]
        if not asked:
            return
        try:
            response = self._consumer.committed(asked, timeout=COMMITTED_S)
        except KafkaException as error:  # Also from Kafka, if the group has a new coordinator.
            if error.args[0].code() in COMMIT_AGAIN:
                return
            raise
        found = {one.partition: one.offset for one in response}
        assert found == self.committed, f"committed offsets are {found} where {self.committed} was answered"

    def _assigned(self, _consumer: Consumer, partitions: Sequence[TopicPartition]) -> None:
        self.assigned = {one.partition for one in partitions}
        self.recorder.event("assigned", consumer=self.name, partitions=sorted(self.assigned))
        self.recorder.count("consumers", 1)

    def _revoked(self, consumer: Consumer, partitions: Sequence[TopicPartition]) -> None:
        """Commits first, as programs do that want nothing twice."""
        if self.positions:
            positions, self.positions = self.positions, {}
            asked = [TopicPartition(self.config.topic, *position) for position in positions.items()]
            self._answered(None, consumer.commit(offsets=asked, asynchronous=False))
        self._lost(consumer, partitions)

    def _lost(self, _consumer: Consumer, partitions: Sequence[TopicPartition]) -> None:
        """The group went on without this member: others may get again what it has not committed."""
        self.positions, self.committed, self.assigned = {}, {}, set()
        self.recorder.event("revoked", consumer=self.name, partitions=[one.partition for one in partitions])


def consume(config: KafkaConsumeConfig, recorder: Recorder, stop: threading.Event) -> None:
    members = [KafkaMember(config, f"{config.group}/{number}", recorder) for number in range(config.consumers)]
    while not stop.is_set():
        for member in members:
            member.poll()
        recorder.tell_now_and_then()
    for member in members:
        member.close()


def check_error(error: KafkaError) -> None:
    """What a client tells its program while it goes on by itself is none."""
    if error.fatal():
        raise KafkaException(error)


def _number(message: Message) -> int:
    return int(message.value().split(b":", 2)[1])


# --- a process of them ---


def main(kind: str, facts: str) -> None:
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    with Path(json.loads(facts)["history"]).open("w") as file:
        recorder = Recorder(file)
        try:
            if kind == "publish":
                publish(KafkaPublishConfig(**json.loads(facts)), recorder, stop)
            else:
                consume(KafkaConsumeConfig(**json.loads(facts)), recorder, stop)
        finally:
            recorder.tell()


def kafka_command(config: KafkaPublishConfig | KafkaConsumeConfig) -> list[str]:
    """What starts a process of clients."""
    kind = "publish" if isinstance(config, KafkaPublishConfig) else "consume"
    tests = Path(__file__).parents[1]
    return [
        "env",
        f"PYTHONPATH={tests}",
        sys.executable,
        "-m",
        "cluster.kafka_workload",
        kind,
        json.dumps(asdict(config)),
    ]


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
