"""Handles the discovery requests of Kafka clients: the supported APIs, the brokers, and each partition's leader.

A broker is listed only if Kafka clients can reach it. If clients cannot reach the broker that owns a partition, the
partition is reported as having no leader, and clients retry.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, nullcontext
from dataclasses import dataclass

import structlog

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.catalog.partitions import Partitions, missing_shards, partition_shards
from magnetar.kafka.handlers.inapplicable import UNADVERTISED
from magnetar.kafka.network.node_ids import KnownNodes
from magnetar.kafka.partitions.epochs import AdvertisedEpochs
from magnetar.kafka.partitions.offsets_view import is_view, view_name, viewed_topic
from magnetar.kafka.partitions.replicas import offline_replicas, replicas_of, wanted_factor
from magnetar.kafka.partitions.topic_ids import NO_ID, TopicIds, has_id
from magnetar.kafka.protocol.apis import ApiKey, Handler, Handlers, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.operations import NOT_REQUESTED, cluster_operations, topic_operations
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.access_records import AclOperation
from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataUnavailable
from magnetar.node.authorization import Rule
from magnetar.node.rpc import RpcError
from magnetar.node.settings import is_every_interface
from magnetar.rpc.address import split_address
from magnetar.v1 import common_pb2
from magnetar.wire.kafka.tables import MESSAGES
from magnetar.wire.names import InvalidName, TopicName, check_name

TOPICS_MAX = 200_000
"""The maximum number of topics in one response when a client asks for all topics."""
FEW_TOPICS = 10_000
"""A namespace with more topics is not cached, and is listed for one client at a time to limit the memory in use."""
BY_ID_FROM = 12
"""The first Metadata version in which a response can omit the name of a topic."""
NO_LEADER = -1
BROKERS = 1
"""The DescribeCluster endpoint type for brokers, as opposed to controllers."""

_FEATURES: Message = {
    "supported_features": [{"name": "transaction.version", "min_version": 2, "max_version": 2}],
    "finalized_features": [{"name": "transaction.version", "min_version_level": 2, "max_version_level": 2}],
    "finalized_features_epoch": 1,
}
"""Tells clients that they may get a new epoch with every transaction (`transactions/epochs.py`)."""

_NOT_FOUND = {
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    common_pb2.ERROR_REASON_REFUSED: ErrorCode.INVALID_TOPIC_EXCEPTION,
}
"""The error codes for topics that cannot be described. All other failures are transient, and clients retry."""

log = structlog.get_logger("magnetar.kafka")


@dataclass(frozen=True, slots=True)
class KafkaNode:
    """A broker as Kafka clients see it."""

    number: int
    host: str
    port: int


class MetadataHandler:
    """Handles the discovery requests. `handlers` holds all handlers of the server, which ApiVersions advertises."""

    def __init__(
        self, broker: BrokerApi, topic_ids: TopicIds, node: int, handlers: Mapping[int, Handler], known: KnownNodes
    ) -> None:
        self._known = known
        self._broker = broker
        self.topic_ids = topic_ids
        self._node = node
        self._all = handlers
        self._epochs = AdvertisedEpochs(broker)
        self._namespace = broker.settings.kafka_namespace
        self._listed: list[TopicRecord] = []
        """The most recent listing of the namespace's topics. It is empty if there are too many to cache."""
        self._long_listing = asyncio.Lock()

    def handlers(self) -> Handlers:
        return {
            ApiKey.API_VERSIONS: self._api_versions,
            ApiKey.METADATA: self._metadata,
            ApiKey.DESCRIBE_CLUSTER: self._describe_cluster,
        }

    async def _api_versions(self, request: KafkaRequest) -> Response:
        request.connection.software = request.body.get("client_software_name", "")[:100]
        offered = [
            {"api_key": key, "min_version": MESSAGES[key].lowest, "max_version": MESSAGES[key].highest}
            for key in sorted(self._all.keys() - UNADVERTISED.keys())
        ]
        return {"api_keys": offered} | _FEATURES

    async def _describe_cluster(self, request: KafkaRequest) -> Response:
        nodes = self.nodes(request.connection)
        if request.body.get("endpoint_type", BROKERS) != BROKERS:
            problem = "this server is a broker: list it in bootstrap.servers, not in bootstrap.controllers"
            code = ErrorCode.MISMATCHED_ENDPOINT_TYPE
            return {"error_code": code, "error_message": problem, "cluster_id": "", "brokers": []}
        return {
            "error_message": None,
            "cluster_id": await self.topic_ids.cluster_id(),
            "controller_id": min(node.number for node in nodes.values()),
            "brokers": _brokers(nodes, "broker_id"),
            "cluster_authorized_operations": _cluster_operations(request),
        }

    async def _metadata(self, request: KafkaRequest) -> Response:
        cluster_id, nodes = await self.topic_ids.cluster_id(), self.nodes(request.connection)
        asked = request.body["topics"]
        if asked is None or (not asked and request.version == 0):
            async with aclosing(self.visible(request)) as records:
                # Kafka's clients match their patterns against this listing.
                topics = [
                    await self._topic(request, one, nodes) async for one in records if not one.hidden_from_patterns
                ]
        else:
            topics = [
                await (self._asked(request, key, nodes) if isinstance(key, str) else self._by_id(request, key, nodes))
                async for key in in_slices(dict.fromkeys(map(_name_or_id, asked)))
            ]
        return {
            "brokers": _brokers(nodes, "node_id"),
            "cluster_id": cluster_id,
            "controller_id": min(node.number for node in nodes.values()),
            "topics": topics,
            "cluster_authorized_operations": _cluster_operations(request),
        }

    # --- brokers ---

    def nodes(self, connection: KafkaConnection) -> dict[str, KafkaNode]:
        """Returns the brokers that have the listener to which the client has connected, by broker id."""
        name, local = connection.listener.name, connection.local
        found = {
            broker.owner.broker_id: _node(broker.kafka_node, address, local)
            for broker in self._broker.lookup.brokers()
            if (address := dict(broker.kafka_listeners).get(name) if name else broker.kafka_address)
        }
        # This broker is not registered because its session has expired, but clients can still reach it.
        if self._broker.settings.id not in found:
            found[self._broker.settings.id] = _node(self._node, connection.listener.address, local)
        return found

    def replica_nodes(self, connection: KafkaConnection) -> set[int]:
        """Returns the node ids that can be reported as replicas, which include those of stopped brokers."""
        return {*self._known.numbers, *(node.number for node in self.nodes(connection).values())}

    def leader(self, shard_id: int, nodes: Mapping[str, KafkaNode]) -> int:
        """Returns the node that serves the shard or will open it on demand, or NO_LEADER if it is unreachable."""
        node = nodes.get(self._broker.lookup.owner(shard_id))
        return NO_LEADER if node is None else node.number

    # --- topics ---

    async def visible(self, request: KafkaRequest) -> AsyncGenerator[TopicRecord]:
        """Yields the topics that the client may see. Close the generator, because it may hold a lock."""
        count = 0
        async with aclosing(self._records()) as records:
            async for record in records:
                if record.is_hidden or record.purpose is TopicPurpose.SCHEDULE:
                    continue
                if request.connection.shows(record.topic):
                    if count == TOPICS_MAX:
                        log.warning("a Kafka client gets only some of the topics", max=TOPICS_MAX, first=record.topic)
                        return
                    yield record
                    count += 1

    async def _records(self) -> AsyncGenerator[TopicRecord]:
        """Yields the namespace's topics, or the last listing while the metadata store is unavailable.

        The fallback lets consumers that subscribe by pattern keep the topics that they know.
        """
        listing = self._broker.topics.beginning_with(f"{self._namespace}/", last_known=self._broker.lookup.is_cut_off())
        first: list[TopicRecord] = []
        try:
            async for record, _revision in listing:
                first.append(record)
                if len(first) > FEW_TOPICS:
                    break
        except MetadataUnavailable:
            if not self._listed:
                raise
            first = self._listed
        is_long = len(first) > FEW_TOPICS
        self._listed = [] if is_long else first
        async with self._long_listing if is_long else nullcontext():
            async for record in in_slices(first):
                yield record
            if is_long:
                async for record, _revision in listing:
                    yield record

    async def _asked(self, request: KafkaRequest, name: str, nodes: Mapping[str, KafkaNode]) -> Message:
        """Describes the named topic. Creates it first if it does not exist and the client may create it."""
        try:
            topic = str(TopicName.parse(f"{self._namespace}/{check_name('topic', name)}"))
        except InvalidName:
            return _absent(name, ErrorCode.INVALID_TOPIC_EXCEPTION)
        if not request.allows(topic):
            return _absent(name, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        try:
            if await is_view(self._broker, name):
                return await self._topic(request, await viewed_topic(self._broker), nodes)
            # The broker that was creating the topic may have failed before it had added all shards.
            record = await self._broker.admin.partitions.complete(await self._find(request, topic))
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None:
                raise
            return _absent(name, _NOT_FOUND.get(refused.reason, ErrorCode.LEADER_NOT_AVAILABLE))
        if record.purpose is TopicPurpose.SCHEDULE:
            return _absent(name, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        return await self._topic(request, record, nodes)

    async def _by_id(self, request: KafkaRequest, topic_id: bytes, nodes: Mapping[str, KafkaNode]) -> Message:
        """Describes the topic that has this id. An error does not reveal the topic's name."""
        name = None if request.version >= BY_ID_FROM else ""
        absent: Message = {"name": name, "topic_id": topic_id, "partitions": []}
        try:
            record = await self.topic_ids.find(topic_id) or await self._view_with(topic_id)
        except MetadataUnavailable:
            return absent | {"error_code": ErrorCode.LEADER_NOT_AVAILABLE}
        if record is None:
            return absent | {"error_code": ErrorCode.UNKNOWN_TOPIC_ID}
        if not request.allows(self._shown_name(record)):
            return absent | {"error_code": ErrorCode.TOPIC_AUTHORIZATION_FAILED}
        return await self._topic(request, record, nodes)

    async def _view_with(self, topic_id: bytes) -> TopicRecord | None:
        """Returns the topic behind `__consumer_offsets` if the view has this id."""
        if not await is_view(self._broker, self.topic_ids.known_name(topic_id) or ""):
            return None
        record = await viewed_topic(self._broker)
        return record if has_id(record, topic_id) else None

    def _shown_name(self, record: TopicRecord) -> str:
        return view_name(self._broker) if record.topic == KAFKA_GROUPS else record.topic

    async def _find(self, request: KafkaRequest, topic: str) -> TopicRecord:
        """Returns the topic's record, creating the topic if that is allowed. Raises RpcError."""
        try:
            return await self._broker.topics.get(topic)
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND or not self._may_create(request, topic):
                raise
        try:
            return await self._broker.topics.create(
                topic, self._broker.settings.kafka_partitions, Partitions(), caller=request.connection.caller
            )
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                raise
        # Another client created the topic first, or the topic is still being deleted.
        return await self._broker.topics.get(topic)

    def _may_create(self, request: KafkaRequest, topic: str) -> bool:
        wanted = self._broker.settings.kafka_auto_create and request.body.get("allow_auto_topic_creation", True)
        if topic == view_name(self._broker):
            return False  # The topic that hid the view has just been deleted.
        return wanted and request.connection.allows(Rule.PRODUCE, topic, AclOperation.CREATE)

    async def _topic(self, request: KafkaRequest, record: TopicRecord, nodes: Mapping[str, KafkaNode]) -> Message:
        if missing_shards(record, record.partitions):
            return _absent(record.topic.rpartition("/")[2], ErrorCode.LEADER_NOT_AVAILABLE)
        name, is_internal = self._shown_name(record), record.topic == KAFKA_GROUPS
        epochs, lowest = ({}, NO_EPOCH) if is_internal else self._epochs.of(record)
        leaders = {shard_id: self.leader(shard_id, nodes) for shard_id in partition_shards(record)}
        replicas, offline = self._replicas(record, set(leaders.values()), nodes)
        partitions = [
            _partition(number, leader, replicas[leader], offline, epochs.get(shard_id, lowest))
            for number, (shard_id, leader) in enumerate(leaders.items())
        ]
        operations = NOT_REQUESTED
        if request.body.get("include_topic_authorized_operations"):
            operations = topic_operations(request.connection, name)
        return {
            "name": name.rpartition("/")[2],
            "is_internal": is_internal,
            "topic_id": await self.topic_ids.id_of(record),
            "partitions": partitions,
            "topic_authorized_operations": operations,
        }

    def _replicas(
        self, record: TopicRecord, leaders: set[int], nodes: Mapping[str, KafkaNode]
    ) -> tuple[dict[int, list[int]], list[int]]:
        """Returns the running replicas of the topic's partitions by their leader, and the offline replicas of all."""
        if not record.replication_factor:
            return {leader: [] if leader == NO_LEADER else [leader] for leader in leaders}, []
        running = sorted(node.number for node in nodes.values())
        factor = wanted_factor(self._broker, record)
        offline = offline_replicas(self._known.numbers, running, factor)
        return {leader: replicas_of(leader, running, min(factor, len(running))) for leader in leaders}, offline


def _name_or_id(asked: Message) -> str | bytes:
    """Returns the topic id if the request has one. Clients then send a name that is null or empty."""
    topic_id: bytes = asked.get("topic_id", NO_ID)
    return asked["name"] or ("" if topic_id == NO_ID else topic_id)


def _cluster_operations(request: KafkaRequest) -> int:
    is_requested = request.body.get("include_cluster_authorized_operations")
    return cluster_operations(request.connection) if is_requested else NOT_REQUESTED


def _node(number: int, address: str, local: str) -> KafkaNode:
    host, port = split_address(address)
    if is_every_interface(host) and local:
        host = split_address(local)[0]
    return KafkaNode(number, host.strip("[]"), port)


def _brokers(nodes: Mapping[str, KafkaNode], number: str) -> list[Message]:
    return [{number: node.number, "host": node.host, "port": node.port} for node in nodes.values()]


def _partition(number: int, leader: int, replicas: list[int], offline: list[int], epoch: int) -> Message:
    has_leader = leader != NO_LEADER
    return {
        "error_code": ErrorCode.NONE if has_leader else ErrorCode.LEADER_NOT_AVAILABLE,
        "partition_index": number,
        "leader_id": leader,
        # librdkafka checks its position only if the response that raises the epoch names a leader.
        "leader_epoch": epoch if has_leader else NO_EPOCH,
        "replica_nodes": replicas + offline,
        "offline_replicas": offline,
        "isr_nodes": replicas if has_leader else [],
    }


def _absent(name: str, error: ErrorCode) -> Message:
    return {"error_code": error, "name": name, "partitions": []}
