"""Keeps Pulsar's clients and other producers from sending keys to the same topic.

The two groups choose different partitions for a key, so a key that both send would have no order.

1. The group that first sends a key to a topic with several shards *reserves* the topic's keys, in the topic's record.
2. Brokers then refuse batches with keys from the other group, until `magnetar topics share` ends the reservation.
3. No batch waits for the metadata store. If both groups start at the same moment on different brokers, the loser's
   batches are therefore stored until its broker has seen the record.

Scheduled messages and messages for a single subscription, such as redriven dead letters, have no order among the other
messages of their key. They are always accepted, and reserve nothing.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import KeySenders, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError, invalid_argument, malformed
from magnetar.runtime.supervisor import Supervisor
from magnetar.wire.batch import (
    KAFKA_HASH,
    KEY_HASH,
    PULSAR,
    BatchBody,
    BatchHeader,
    MalformedBatch,
    extension_of,
    only_subscription,
)

RETRY_S = 1.0
"""How long after a failed reservation the next batch can try again."""

_REFUSALS = {
    KeySenders.PULSAR: "the topic gets its keys from Pulsar's clients, which choose other partitions for them, so a "
    "key would lose its order: use a Pulsar client, a native producer with their key_hash, or another topic",
    KeySenders.OTHERS: "the topic gets its keys from native or Kafka clients, which choose other partitions than "
    "Pulsar's hashes do, so a key would lose its order: use such a client without key_hash, or another topic",
}
"""The errors, by the group that has the reservation."""


class KeyReservations:
    """Implements the rules in the module docstring.

    Args:
        is_enabled: Returns whether the broker serves Pulsar's clients, and the feature level allows reservations.
    """

    def __init__(self, topics: TopicCatalog, tasks: Supervisor, is_enabled: Callable[[], bool]) -> None:
        self._topics, self._tasks, self._is_enabled = topics, tasks, is_enabled
        self._pending: dict[str, KeySenders] = {}
        """The reservations that this broker is storing, by topic."""

    def must_admit(self, topic: str, senders: KeySenders) -> bool:
        """Returns whether a batch of these senders needs `admit` if it has keys."""
        if not self._is_enabled():
            return False
        record = self._topics.known_layout(topic)
        return record is None or (record.key_senders is not senders and _can_mix(record))

    def refusal(self, topic: str, senders: KeySenders) -> RpcError | None:
        """Returns the error for keys of these senders, or None if the other group is not known to have the topic."""
        record = self._topics.known_layout(topic)
        holder = None if record is None else record.key_senders or self._pending.get(topic)
        if holder is None or holder is senders:
            return None
        return invalid_argument(
            f"{_REFUSALS[holder]}; to switch, stop those producers, let consumers finish their messages, and run "
            f"`magnetar topics share {topic}`"
        )

    def admit(self, topic: str, senders: KeySenders) -> RpcError | None:
        """Like `refusal`, but also starts the reservation. Call it only if `must_admit` was true."""
        if (refused := self.refusal(topic, senders)) is None and topic not in self._pending:
            self._pending[topic] = senders
            self._tasks.spawn(partial(self._reserve, topic, senders), "reserve the keys of a topic", topic=topic)
        return refused

    def admit_batch(self, topic: str, header: BatchHeader, data: bytes) -> RpcError | None:
        """Returns why the topic refuses a batch of the native format, or None."""
        if not self._is_enabled():
            return None
        has_pulsar_hash = extension_of(data, PULSAR) or extension_of(data, KEY_HASH) not in (b"", KAFKA_HASH)
        senders = KeySenders.PULSAR if has_pulsar_hash else KeySenders.OTHERS
        if not self.must_admit(topic, senders) or only_subscription(data, header.count):
            return None
        try:
            has_key = any(key is not None for key in BatchBody(data, header).keys or ())
        except MalformedBatch as error:
            return malformed(str(error))
        return self.admit(topic, senders) if has_key else None

    async def _reserve(self, topic: str, senders: KeySenders) -> None:
        def reserved(record: TopicRecord) -> TopicRecord:
            return replace(record, key_senders=senders) if record.key_senders is None and _can_mix(record) else record

        try:
            if reserved(record := await self._topics.get(topic)) is not record:  # The record may not have been cached.
                self._topics.written(await self._topics.change(topic, reserved))
        except RpcError, MetadataError:
            await asyncio.sleep(RETRY_S)
        finally:
            del self._pending[topic]


def _can_mix(record: TopicRecord) -> bool:
    """Returns whether a key has a choice of shards in a topic that Pulsar's clients may come to use."""
    return len(record.shards) > 1 and record.purpose is None and not record.geo.is_linked
