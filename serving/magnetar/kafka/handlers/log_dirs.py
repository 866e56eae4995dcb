"""Handles DescribeLogDirs, which reports the size of each partition.

User interfaces send this request to every broker, and show nothing if they get no response. A broker reports the
partitions that it serves. Brokers have no log directories, because bookies store the data. The reported size is that of
one replica.
"""

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.handlers.metadata import MetadataHandler
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.metadata.cluster.cluster_records import ClusterRecords, segments
from magnetar.runtime.bounded import bounded_map

LOG_DIR = "bookies"


class LogDirs:
    """The handler for DescribeLogDirs. `node` is this broker's Kafka node id."""

    def __init__(self, broker: BrokerApi, cluster: MetadataHandler, records: ClusterRecords, node: int) -> None:
        self._broker = broker
        self._cluster = cluster
        self._records = records
        self._node = node

    def handlers(self) -> Handlers:
        return {ApiKey.DESCRIBE_LOG_DIRS: self._describe}

    async def _describe(self, request: KafkaRequest) -> Response:
        asked = request.body["topics"]
        wanted = None if asked is None else {topic["topic"]: frozenset(topic["partitions"]) for topic in asked}
        nodes = self._cluster.nodes(request.connection)
        topics = []
        for record in [record async for record in self._cluster.visible(request)]:
            name = record.topic.rpartition("/")[2]
            here = {
                number: shard_id
                for number, shard_id in enumerate(partition_shards(record))
                if (wanted is None or number in wanted.get(name, ()))
                and self._cluster.leader(shard_id, nodes) == self._node
            }
            if here:
                sizes = await bounded_map(self._bytes, here.values())
                topics.append({"name": name, "partitions": list(map(_partition, here, sizes))})
        return {"results": [{"log_dir": LOG_DIR, "topics": topics}]}

    async def _bytes(self, shard_id: int) -> int:
        shard = self._broker.lookup.served(shard_id)
        if shard is not None:
            return shard.log.backlog_bytes(max(shard.log.kept_from, shard.log.record.start_offset))
        closed = await self._records.shard(shard_id)
        return 0 if closed is None else sum(segment.bytes for segment in await segments(closed))


def _partition(number: int, size_bytes: int) -> Message:
    return {"partition_index": number, "partition_size": size_bytes, "offset_lag": 0, "is_future_key": False}
