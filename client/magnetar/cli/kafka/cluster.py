"""Reads a cluster through Kafka's protocol. It creates no topic, joins no group and commits no offset."""

import marshal
import time
import warnings
from collections.abc import Callable, Iterator
from functools import cached_property
from hashlib import blake2b
from operator import methodcaller
from typing import Any

from magnetar.cli.framework.command import EXIT_ERROR, EXIT_TIMEOUT, EXIT_USAGE, REFUSED_GRACE_S, CommandFailed
from magnetar.cli.kafka.contents import NO_TIMESTAMP, Bounds, Record
from magnetar.cli.kafka.properties import Endpoint
from magnetar.cli.kafka.settings import Topic
from magnetar.wire.kafka import client_ids

try:
    import confluent_kafka as kafka
    from confluent_kafka import KafkaError, KafkaException, TopicPartition, admin
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "reading a Kafka cluster needs the package confluent-kafka: install magnetar[kafka]", name=error.name
    ) from error

POLL_S = 0.1
DIGEST_BYTES = 16
_WITHOUT_REFERENCES = 2
"""The last version of `marshal` that encodes equal values equally, whichever objects they share."""
_HEADERS = methodcaller("headers")
"""For a name that is not UTF-8, confluent-kafka sets an exception but still returns a damaged list.

This way of calling always turns that into a SystemError. A direct call stops doing so once Python has optimized it.
"""
_CONSUMER = {
    "group.id": client_ids.COMPARE,
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "error",
    "check.crcs": True,
    "fetch.wait.max.ms": 10,
    "fetch.queue.backoff.ms": 10,
    "queued.max.messages.kbytes": 16 << 10,
}
_MOVING = {
    KafkaError.NOT_LEADER_FOR_PARTITION, KafkaError.LEADER_NOT_AVAILABLE, KafkaError.NOT_COORDINATOR,
    KafkaError.COORDINATOR_NOT_AVAILABLE, KafkaError.COORDINATOR_LOAD_IN_PROGRESS, KafkaError._TRANSPORT,
}  # fmt: skip


class Unreadable(CommandFailed):
    """A part of a cluster could not be read. `code` is librdkafka's error code."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code
        self.is_permanent = code == KafkaError._BAD_MSG


class KafkaCluster:
    """The connections to one cluster. All methods block, and raise Unreadable."""

    def __init__(self, endpoint: Endpoint, timeout_s: float) -> None:
        self.endpoint = endpoint
        self._timeout_s = timeout_s
        self._consumers: dict[str, kafka.Consumer] = {}
        self._last_error: KafkaError | None = None
        self._settings: dict[str, Any] = {
            "log_level": 0,
            **endpoint.settings,
            "bootstrap.servers": endpoint.servers,
            "client.id": client_ids.COMPARE,
            "allow.auto.create.topics": False,
            "error_cb": self._note_error,
        }
        try:
            self._admin: Any = admin.AdminClient(self._settings)
        except KafkaException as error:
            cause = endpoint.without_secrets(error.args[0].str())
            raise CommandFailed(f"invalid client settings: {cause} (file=`{endpoint.file}`)", EXIT_USAGE) from None

    def close(self) -> None:
        for consumer in self._consumers.values():
            consumer.close()

    def _note_error(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self._last_error = error

    def identify(self) -> tuple[str, int]:
        """Returns the ids of the cluster and of one broker. Raises CommandFailed if it cannot be reached."""
        began_s, self._last_error = time.monotonic(), None
        described = self._admin.describe_cluster(request_timeout=self._timeout_s)
        while not described.done() and not (self._is_refused() and time.monotonic() > began_s + REFUSED_GRACE_S):
            self._admin.poll(POLL_S / 10)
        if described.done() and described.exception() is None:
            return described.result().cluster_id, described.result().nodes[0].id
        cause = self.endpoint.without_secrets((self._last_error or described.exception().args[0]).str())
        raise CommandFailed(
            f"cannot connect to the {self.endpoint.name} cluster at {self.endpoint.servers}: check the address of its "
            f"Kafka port and --{self.endpoint.name}-config ({cause})",
            EXIT_TIMEOUT if described.done() else EXIT_ERROR,
        )

    def _is_refused(self) -> bool:
        """Returns whether a connection has failed, and no other address is likely to do better."""
        if self._last_error is None:
            return False
        is_rejected = self._last_error.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL)
        return is_rejected or "," not in self.endpoint.servers

    def _unreadable(self, what: str, error: KafkaError) -> Unreadable:
        cause = self.endpoint.without_secrets(error.str())
        return Unreadable(f"cannot read the {self.endpoint.name} cluster's {what}: {cause}", error.code())

    def _ask(self, what: str, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Returns the only result of an admin call, which is repeated while a leader or coordinator moves."""
        due_s = time.monotonic() + self._timeout_s
        while True:
            try:
                asked = call(*arguments, request_timeout=self._timeout_s, **options)
                return (next(iter(asked.values())) if isinstance(asked, dict) else asked).result()
            except KafkaException as error:
                if error.args[0].code() not in _MOVING or time.monotonic() >= due_s:
                    raise self._unreadable(what, error.args[0]) from None
            time.sleep(POLL_S)

    # --- topics ---

    @cached_property
    def partitions(self) -> dict[str, int]:
        """The number of partitions of each topic that the client may see. It is 0 if the topic has an error."""
        try:
            topics = self._admin.list_topics(timeout=self._timeout_s).topics
        except KafkaException as error:
            raise self._unreadable("topics", error.args[0]) from None
        return {name: len(topics[name].partitions) for name in sorted(topics)}

    @cached_property
    def message_bytes_max(self) -> int:
        resource = admin.ConfigResource(admin.ResourceType.BROKER, str(self.identify()[1]))
        return int(self._ask("settings", self._admin.describe_configs, [resource])["message.max.bytes"].value)

    def topic(self, name: str) -> Topic:
        if not self.partitions[name]:
            raise self._unreadable("partitions", KafkaError(KafkaError.LEADER_NOT_AVAILABLE))
        resource = admin.ConfigResource(admin.ResourceType.TOPIC, name)
        entries = self._ask("topic settings", self._admin.describe_configs, [resource]).values()
        own, defaults = (
            frozenset(one.name for one in entries if admin.ConfigSource(one.source) is source)
            for source in (admin.ConfigSource.DYNAMIC_TOPIC_CONFIG, admin.ConfigSource.DEFAULT_CONFIG)
        )
        settings = {one.name: one.value for one in entries if one.value is not None}
        if self.endpoint.name == "new" and client_ids.NO_RETENTION in settings:
            settings["retention.ms"] = "0"
        return Topic(name, self.partitions[name], settings, own, defaults)

    def bounds(self, topic: str, partition: int) -> Bounds:
        def offset(spec: object, level: kafka.IsolationLevel = kafka.IsolationLevel.READ_UNCOMMITTED) -> int:
            asked = {TopicPartition(topic, partition): spec}
            return int(self._ask("offsets", self._admin.list_offsets, asked, isolation_level=level).offset)

        # In this order, a message that is published meanwhile does not look like an open transaction.
        start, end = offset(admin.OffsetSpec.earliest()), offset(admin.OffsetSpec.latest())
        return Bounds(start, min(end, offset(admin.OffsetSpec.latest(), kafka.IsolationLevel.READ_COMMITTED)), end)

    def read(self, topic: str, partition: int, bounds: Bounds, isolation: str = "read_committed") -> Iterator[Record]:
        """Yields the messages below the stable offset. A read ends the previous one with the same isolation level."""
        if bounds.start >= bounds.stable:
            return
        if isolation not in self._consumers:
            self._consumers[isolation] = kafka.Consumer(self._settings | _CONSUMER | {"isolation.level": isolation})
        consumer = self._consumers[isolation]
        consumer.assign([TopicPartition(topic, partition, bounds.start)])
        while (message := self._next(consumer)).offset() < bounds.stable:
            if message.error() is None:
                yield self._record(message)
                if message.offset() + 1 == bounds.stable:
                    break
        consumer.unassign()

    def _record(self, message: Any) -> Record:
        try:
            headers = _HEADERS(message) or None
        except SystemError, UnicodeDecodeError:
            cause = f"a header name at offset {message.offset()} is not UTF-8, so MirrorMaker cannot copy it unchanged"
            raise self._unreadable("messages", KafkaError(KafkaError._BAD_MSG, cause)) from None
        key, value, timestamp = message.key(), message.value(), message.timestamp()[1]
        encoded = marshal.dumps((key, value, headers), _WITHOUT_REFERENCES)
        digest = blake2b(encoded, digest_size=DIGEST_BYTES).digest() + timestamp.to_bytes(8, signed=True)
        return Record(message.offset(), key, digest, timestamp, len(encoded), value is None)

    def _next(self, consumer: kafka.Consumer) -> Any:
        """Returns the next message, or the event for the end of the partition."""
        due_s = time.monotonic() + self._timeout_s
        while time.monotonic() < due_s:
            if (message := consumer.poll(POLL_S)) is None:
                continue
            if (error := message.error()) is None or error.code() == KafkaError._PARTITION_EOF:
                return message
            if error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # The group is never used.
                raise self._unreadable("messages", error)
        raise self._unreadable("messages", KafkaError(KafkaError._TIMED_OUT))

    # --- groups and users ---

    def groups(self) -> list[str]:
        listed = self._ask("groups", self._admin.list_consumer_groups)
        if listed.errors:
            raise self._unreadable("groups", listed.errors[0])
        # That list omits the groups with a protocol of their own, which commit offsets too. The older call has them.
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                others = self._admin.list_groups(timeout=self._timeout_s)
        except KafkaException as error:
            raise self._unreadable("groups", error.args[0]) from None
        names = {group.group_id for group in listed.valid}
        return sorted(names | {group.id for group in others if group.protocol_type})

    def committed(self, group: str) -> dict[tuple[str, int], int]:
        asked = [kafka.ConsumerGroupTopicPartitions(group)]
        partitions = self._ask("group offsets", self._admin.list_consumer_group_offsets, asked).topic_partitions
        if error := next((one.error for one in partitions if one.error), None):
            raise self._unreadable("group offsets", error)
        return {(one.topic, one.partition): one.offset for one in partitions if one.offset >= 0}

    def count_acls(self) -> int:
        anything: Any = None
        resources = admin.ResourceType.ANY, anything, admin.ResourcePatternType.ANY
        asked = admin.AclBindingFilter(
            *resources, anything, anything, admin.AclOperation.ANY, admin.AclPermissionType.ANY
        )
        try:
            return len(self._ask("ACLs", self._admin.describe_acls, asked))
        except Unreadable as error:
            if error.code != KafkaError.SECURITY_DISABLED:
                raise
            return 0

    def count_users(self) -> int:
        return len(self._ask("SCRAM users", self._admin.describe_user_scram_credentials))


def without_timestamp(record: Record) -> Record:
    """Returns a record that matches every message with the same key, value and headers."""
    return record._replace(digest=record.digest[:DIGEST_BYTES], timestamp=NO_TIMESTAMP)
