"""Converts between topics and their Kafka topic ids.

A topic id consists of 8 bytes that identify the cluster and the lowest id of the topic's shards. Shard ids are never
reused, so a topic that is deleted and created again gets another id. A topic with partitions keeps its id, because it
never loses a shard. Partitions that are added later are left out of the id, because their shard ids may be lower.
"""

import hashlib

from magnetar.catalog.internal_topics import KAFKA_GROUPS, OFFSETS_VIEW
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataStore
from magnetar.node.rpc import RpcError
from magnetar.v1 import common_pb2

NO_ID = bytes(16)
NAMES_MAX = 100_000
"""The maximum number of topic ids whose names are cached."""


class TopicIds:
    """The ids of the topics in the namespace that Kafka clients see."""

    def __init__(self, topics: TopicCatalog, store: MetadataStore, keyspace: Keyspace, namespace: str) -> None:
        self._topics = topics
        self._store = store
        self._keyspace = keyspace
        self._namespace = namespace
        self._instance = ""
        self._prefix = b""
        self._names: dict[bytes, str] = {}

    async def cluster_id(self) -> str:
        """Returns the id of the cluster. Raises MetadataError."""
        if not self._instance:
            self._instance = await cluster_instance(self._store, self._keyspace)
            self._prefix = hashlib.sha256(self._instance.encode()).digest()[:8]
        return self._instance

    async def id_of(self, record: TopicRecord) -> bytes:
        """Returns the topic's id. Raises MetadataError."""
        await self.cluster_id()
        topic_id = self._prefix + _shard_part(record)
        if record.topic.startswith(f"{self._namespace}/"):
            self._remember(topic_id, record.topic.rpartition("/")[2])
        elif record.topic == KAFKA_GROUPS:
            self._remember(topic_id, OFFSETS_VIEW)
        return topic_id

    def known_name(self, topic_id: bytes) -> str | None:
        """Like `name_of`, but does not query the metadata store. Returns None if the name is not cached."""
        return self._names.get(topic_id)

    async def name_of(self, topic_id: bytes) -> str | None:
        """Returns the name, without the namespace, of the topic that has or had this id, or None if there is none.

        The name may now belong to another topic, so check that topic's record with `has_id`. Raises MetadataError.
        """
        if (name := self._names.get(topic_id)) is not None:
            return name
        await self.cluster_id()
        if topic_id[:8] != self._prefix:
            return None
        shard = await ClusterRecords(self._store, self._keyspace).shard(int.from_bytes(topic_id[8:], "big"))
        namespace, _, name = ("" if shard is None else shard.record.topic).rpartition("/")
        if shard is not None and shard.record.topic == KAFKA_GROUPS:
            name = OFFSETS_VIEW
        elif namespace != self._namespace:
            return None
        self._remember(topic_id, name)
        return name

    async def find(self, topic_id: bytes) -> TopicRecord | None:
        """Returns the record of the topic that has this id, or None if there is none. Raises MetadataError."""
        if (name := await self.name_of(topic_id)) is None:
            return None
        try:
            record = await self._topics.get(f"{self._namespace}/{name}")
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                raise
            return None
        return record if has_id(record, topic_id) and record.purpose is not TopicPurpose.SCHEDULE else None

    def _remember(self, topic_id: bytes, name: str) -> None:
        if len(self._names) >= NAMES_MAX:
            self._names.clear()
        self._names[topic_id] = name


def has_id(record: TopicRecord, topic_id: bytes) -> bool:
    """Returns whether an id of this cluster belongs to the topic."""
    return topic_id[8:] == _shard_part(record)


def _shard_part(record: TopicRecord) -> bytes:
    return min(shard.shard_id for shard in record.shards if not shard.added).to_bytes(8, "big")
