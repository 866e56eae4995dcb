"""Provides the leader epochs of partitions (`metadata/model/leader_epochs.py`), and checks those that clients send."""

import asyncio
from weakref import WeakKeyDictionary

from magnetar.broker_api.api import BrokerApi
from magnetar.kafka.protocol.apis import Message
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.model.leader_epochs import (
    NEVER_TRUNCATED,
    NO_EPOCH,
    NO_EPOCHS,
    LeaderEpochs,
    leader_epochs,
    raised_epochs,
)
from magnetar.metadata.model.records import EPOCHS_SKIPPED, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard

CONFIRM_S = 1.0
FORGET_S = 600.0
"""How long clients get to forget the epochs of a deleted topic. By default, they refresh their metadata every 300 s."""
DELETED_MAX = 10_000


class AdvertisedEpochs:
    """The epochs in Metadata responses.

    librdkafka ignores a leader whose epoch is below the last one that it saw under the topic's name, even if the topic
    was deleted and created again. It does accept a leader without an epoch, and then forgets the old epoch. For
    FORGET_S after the deletion of a topic with raised epochs, epoch 0 is therefore left out for that name.
    """

    def __init__(self, broker: BrokerApi) -> None:
        self._deleted_s: dict[str, float] = {}
        broker.topics.on_topic.append(self._topic_changed)

    def of(self, topic: TopicRecord) -> tuple[dict[int, int], int]:
        """Returns the raised epochs by shard id, and the epoch of all other shards."""
        deleted_s = self._deleted_s.get(topic.topic)
        is_recent = deleted_s is not None and asyncio.get_running_loop().time() < deleted_s + FORGET_S
        return raised_epochs(topic), NO_EPOCH if is_recent else 0

    def _topic_changed(self, topic: str, record: TopicRecord | None) -> None:
        if record is not None and record.deleting and raised_epochs(record):
            self._deleted_s.pop(topic, None)
            self._deleted_s[topic] = asyncio.get_running_loop().time()
            if len(self._deleted_s) > DELETED_MAX:
                del self._deleted_s[next(iter(self._deleted_s))]


class ServedEpochs:
    """The epochs of the shards that this broker serves."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._known: WeakKeyDictionary[ServedShard, tuple[TopicRecord, LeaderEpochs]] = WeakKeyDictionary()

    async def learn(self, topic: TopicRecord, shards: list[ServedShard]) -> bool:
        """Prepares `of` for these shards. Returns False if their epochs cannot be determined now.

        The record is confirmed once for a shard that has had a loss. With a record from before that loss, the broker
        would deliver new messages in the epoch of the lost ones.
        """
        if any(shard.log.record.lost_ends % EPOCHS_SKIPPED and shard not in self._known for shard in shards):
            try:
                async with asyncio.timeout(CONFIRM_S):
                    topic = await self._broker.topics.read_current(topic.topic)
            except RpcError, MetadataError, TimeoutError:
                return False
        elif not (topic.restore_skips or topic.lost_tails):
            return True
        for shard in shards:
            record, before = self._known.get(shard, (None, NO_EPOCHS))
            if record is not topic:
                self._known[shard] = topic, max(before, leader_epochs(topic, shard.log.record))
        return True

    def of(self, shard: ServedShard | ErrorCode) -> LeaderEpochs:
        if isinstance(shard, ErrorCode):
            return NO_EPOCHS
        known = self._known.get(shard)
        return NEVER_TRUNCATED if known is None else known[1]


def problem_of_epoch(epochs: LeaderEpochs, asked: Message) -> ErrorCode | None:
    """Returns the error for a partition of a request that makes the client refresh its epoch and check its position."""
    current = asked.get("current_leader_epoch", NO_EPOCH)
    if current != epochs.current and current >= 0 and epochs.current >= 0:
        return ErrorCode.FENCED_LEADER_EPOCH if current < epochs.current else ErrorCode.UNKNOWN_LEADER_EPOCH
    if epochs.starts and (fetched := asked.get("last_fetched_epoch", NO_EPOCH)) >= 0:
        offset = asked["fetch_offset"]
        return ErrorCode.FENCED_LEADER_EPOCH if epochs.surviving(fetched, offset) < offset else None
    return None
