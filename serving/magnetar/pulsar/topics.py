"""Finds, creates and lists topics for Pulsar's clients, and names the owners of their partitions.

1. A topic is created by its first producer or consumer, if that client may produce to it. A lookup and the name of a
   partition create nothing.
2. From its first use on, a topic's shards never split or merge, as for Kafka's clients (`catalog/partitions.py`).
   A reader stores nothing that depends on the shards, so it only turns automatic scaling off.
3. A topic with one shard is not partitioned, unless it was created through Pulsar's API with one partition.
4. The first owner of such a topic is chosen by the topic's name, so that a lookup can name it before the topic exists.
   The Go client fails if the broker that a lookup has named does not accept its new producer or consumer.
5. A non-persistent topic is an ordinary topic that is created with a short TTL.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.lookup import Client
from magnetar.catalog.errors import operation_refused, topic_not_found
from magnetar.catalog.partitions import CannotPartition, Partitions, partition_shards, used_by_kafka
from magnetar.catalog.policy import is_automatic, policy_of
from magnetar.metadata.model.records import AutoScaling, RetentionPolicy, TopicPurpose, TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import RpcError, unavailable
from magnetar.node.settings import is_every_interface
from magnetar.pulsar.protocol.client import Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.protocol.frames import frame
from magnetar.pulsar.protocol.names import NO_PARTITION, Name, is_reachable, parse_name, parse_namespace
from magnetar.rpc.address import split_address
from magnetar.v1 import common_pb2
from magnetar.wire.pulsar import commands_pb2 as pb

LISTED_MAX = 100_000
"""The maximum number of partitions in the listing of a namespace."""
SHORT_LIFE = RetentionPolicy(retention_us=0, retention_bytes=0, ttl_us=60_000_000)


class Partition(NamedTuple):
    """The shard that a client's name for a topic or partition stands for."""

    record: TopicRecord
    name: Name
    shard_id: int


def partition_count(record: TopicRecord) -> int:
    """Returns the number of partitions, which is 0 for a topic that is not partitioned."""
    count = record.partitions or len(partition_shards(record))
    return count if count > 1 or record.is_partitioned else 0


def names_of(record: TopicRecord) -> list[Name]:
    """Returns the name of each shard, in the order of the partitions."""
    return [Name(record.topic, number) for number in range(partition_count(record))] or [Name(record.topic)]


def is_listed(record: TopicRecord) -> bool:
    """Returns whether listings have the topic. They leave out the topics that no pattern may match."""
    return record.is_offered_to_patterns and is_reachable(record.topic)


class Topics:
    """Implements the rules in the module docstring. The methods raise Refusal, RpcError or MetadataError."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._catalog = broker.topics

    async def partition(
        self, client: Client, text: str, rule: Rule, subscription: str = "", *, may_create: bool = True
    ) -> Partition:
        """Resolves the name on which a client opens a producer or consumer, after checking its permission."""
        name = parse_name(text)
        client.check(rule, Resource(name.topic, subscription))
        may_create, is_reader = may_create and name.partition == NO_PARTITION, rule is Rule.CONSUME and not subscription
        if may_create and rule is Rule.CONSUME:
            await self.check_read(name.topic)
        record = await self.record(client, name.topic, may_create=may_create, is_reader=is_reader)
        if name.partition == NO_PARTITION and partition_count(record) > 1:
            raise Refusal(f"the topic has partitions now: create the producer or consumer again (topic=`{name}`)")
        found, lookup = await self._partition(record, name), self._broker.lookup
        if self._is_new(found) and lookup.owner_by_name(name.topic) == self._broker.settings.id:
            await lookup.claim(found.shard_id)
        return found

    async def check_read(self, topic: str) -> None:
        """Raises RpcError if a consumer or a subscription must not create this topic."""
        await self._catalog.check_read(topic, self._broker.settings.kafka_namespace)

    def _is_new(self, partition: Partition) -> bool:
        """Returns whether rule 4 applies."""
        return not partition_count(partition.record) and self._broker.lookup.is_unclaimed(partition.shard_id)

    async def record(
        self, client: Client, topic: str, *, may_create: bool = False, is_reader: bool = False
    ) -> TopicRecord:
        """Returns the record of a topic after applying rule 2. The caller checks permissions."""
        may_create = (
            may_create and self._broker.authorizer.authorize(client.caller, Rule.PRODUCE, Resource(topic)) is None
        )
        if may_create and not Name(topic).is_persistent:
            await self._create_missing(client, topic)
        record = await (
            self._catalog.get_or_create(topic, caller=client.caller) if may_create else self._catalog.get(topic)
        )
        await self._catalog.admit_pulsar(record, marks=False)
        if is_reader and not record.partitions and record.purpose is not TopicPurpose.SCHEDULE:
            return await self._stop_scaling(record)
        return await self._broker.admin.partitions.complete(await self._catalog.with_partitions(topic, "Pulsar"))

    async def _create_missing(self, client: Client, topic: str) -> None:
        if self._catalog.known_layout(topic) is None:
            try:
                await self.create(client, topic, 0)
            except RpcError as error:
                if error.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                    raise

    async def _stop_scaling(self, record: TopicRecord) -> TopicRecord:
        def stopped(one: TopicRecord) -> TopicRecord:
            try:
                used_by_kafka(one, "Pulsar")
            except CannotPartition as error:
                raise operation_refused(f"{error} topic=`{one.topic}`") from None
            if not is_automatic(policy_of(one, self._catalog.policies.known).scaling, one):
                return one
            scaling = replace(one.policy.scaling, auto=AutoScaling.OFF)
            return replace(one, policy=replace(one.policy, scaling=scaling))

        with suppress(RpcError):  # The cached record may be stale, so only the store's record can refuse the reader.
            if stopped(record) is record:
                return record
        self._catalog.written(stored := await self._catalog.change(record.topic, stopped))
        return stored.record

    async def create(self, client: Client, topic: str, partitions: int) -> TopicRecord:
        """Creates a topic, which is not partitioned if `partitions` is 0. The caller checks permissions."""
        keeping = RetentionPolicy() if Name(topic).is_persistent else SHORT_LIFE
        settings = Partitions(keeping, exact_retention=False, is_partitioned=partitions > 0)
        return await self._broker.admin.partitions.create(topic, partitions or 1, settings, client.caller)

    async def count(self, client: Client, text: str, may_create: bool = True, rule: Rule = Rule.TOPIC) -> int:
        """Returns the number of partitions. With `may_create`, a missing topic has the number that it would get."""
        name, record = await self._find(client, text, rule)
        if record is None and not may_create:
            raise topic_not_found(name.topic)
        return 0 if record is None or name.partition != NO_PARTITION else partition_count(record)

    async def owner(self, client: Client, text: str, local: str) -> str:
        """Returns the `host:port` of a partition's broker. `local` is the address that the client has used."""
        name = parse_name(text)
        if "%" in name.topic and self._broker.authorizer.authorize(client.caller, Rule.TOPIC, Resource(name.topic)):
            # Java's client looks up its pattern as a topic, to choose a broker for its watch. No grant covers that.
            client.check(Rule.TOPIC, Resource())
            record = None
        else:
            _, record = await self._find(client, text, Rule.TOPIC)
        lookup, found = self._broker.lookup, None if record is None else await self._partition(record, name)
        if found is None or self._is_new(found):
            owner = lookup.owner_by_name(name.topic)
        else:
            owner = lookup.owner(found.shard_id)
        address = next((one.pulsar_address for one in lookup.brokers() if one.owner.broker_id == owner), "")
        if not address:
            raise unavailable(
                f"the topic's broker is not known yet, or has no pulsar_listen setting: try again (topic=`{name}`)"
            )
        host, port = split_address(address)
        return f"{split_address(local)[0]}:{port}" if is_every_interface(host) else address

    async def listing(self, client: Client, namespace: str, rule: Rule = Rule.TOPIC) -> list[TopicRecord]:
        """Returns the listed topics that the client may see in a namespace, which is given by its native name."""
        found, shards, authorize = [], 0, self._broker.authorizer.authorize
        async for record, _ in self._catalog.beginning_with(
            f"{namespace}/", last_known=self._broker.lookup.is_cut_off()
        ):
            if is_listed(record) and authorize(client.caller, rule, Resource(record.topic)) is None:
                found.append(record)
                if (shards := shards + len(record.shards)) > LISTED_MAX:
                    raise too_many_topics(namespace)
        return found

    async def _find(self, client: Client, text: str, rule: Rule) -> tuple[Name, TopicRecord | None]:
        """Returns None for a topic that its first use will create."""
        name = parse_name(text)
        client.check(rule, Resource(name.topic))
        try:
            record = await self._catalog.get(name.topic)
        except RpcError as error:
            if error.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND or name.partition != NO_PARTITION:
                raise
            return name, None
        if record.purpose is TopicPurpose.SCHEDULE:
            raise topic_not_found(name.topic)
        return name, await self._broker.admin.partitions.complete(record)

    async def _partition(self, record: TopicRecord, name: Name) -> Partition:
        shards = partition_shards(record)
        if name.partition >= len(shards):  # Another broker may just have told the client of more partitions.
            record = await self._catalog.read_current(name.topic)
            shards = partition_shards(record)
        if name.partition >= len(shards):
            reason = f"the topic has no such partition (topic=`{name}` partitions=`{partition_count(record)}`)"
            raise Refusal(reason, ErrorCode.TOPIC_NOT_FOUND)
        return Partition(record, name, shards[max(name.partition, 0)])

    # --- commands ---

    def handlers(self, client: PulsarClient) -> Handlers:
        writable = asyncio.Event()
        client.on_writable.append(writable.set)
        return {
            "count_partitions": partial(self._count_partitions, client),
            "find_owner": partial(self._find_owner, client),
            "list_topics": partial(self._list_topics, client, asyncio.Lock(), writable),
        }

    async def _count_partitions(self, client: PulsarClient, request: pb.CountPartitions) -> None:
        count = await self.count(client, request.topic, request.may_create)
        client.send("partition_count", pb.PartitionCount(request_id=request.request_id, count=count, has_failed=False))

    async def _find_owner(self, client: PulsarClient, request: pb.FindOwner) -> None:
        if request.listener:
            raise Refusal("listener names are not supported: remove the client's listener name")
        address = await self.owner(client, request.topic, client.local)
        owner = pb.Owner(request_id=request.request_id, outcome=pb.Owner.FOUND, is_final=True)
        owner.url, owner.tls_url = f"pulsar://{address}", f"pulsar+ssl://{address}"
        owner.keeps_service_url = client.keeps_service_url
        client.send("owner", owner)

    async def _list_topics(
        self, client: PulsarClient, turn: asyncio.Lock, writable: asyncio.Event, request: pb.ListTopics
    ) -> None:
        # A listing can take megabytes, so a connection gets one at a time, and only while the client reads them.
        async with turn:
            if not client.is_writable:
                writable.clear()
                await writable.wait()
            records = await self.listing(client, parse_namespace(request.namespace))
            kinds = request.storage != pb.ListTopics.STORED, request.storage != pb.ListTopics.NOT_STORED
            names = [str(name) for record in records for name in names_of(record) if kinds[name.is_persistent]]
            response = frame("topic_list", pb.TopicList(request_id=request.request_id, topics=names))
            if len(response) > client.frame_bytes_max:
                raise too_many_topics(request.namespace)
            client.write(response)


def too_many_topics(namespace: str) -> Refusal:
    return Refusal(f"the namespace has too many topics to list: subscribe to them by name (namespace=`{namespace}`)")
