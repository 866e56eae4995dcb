"""A Kafka consumer group reads the shared topic with `read_committed`, and commits its offsets."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from aiokafka.record.memory_records import MemoryRecords
from simulation.client_port import PORT, ClientEnd, SimulatedPort
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TOPIC, TopicFeature
from simulation.history import NUMBER, Sent
from simulation.workload import Actor

from magnetar.client import (
    Client,
    Producer,
)
from magnetar.kafka import server
from magnetar.kafka.network import listeners
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_client import RawKafkaClient

GROUP = "replicated-group"
NAME = TOPIC.rpartition("/")[2]
SUBSCRIPTION = b"\0\0\0\0\0\1" + len(NAME).to_bytes(2, "big") + NAME.encode() + bytes(4)
READ_COMMITTED = 1


class Refused(Exception):
    """A response has an error code. The consumer then starts over."""


def checked(response: dict[str, Any]) -> dict[str, Any]:
    if response["error_code"]:
        raise Refused(ErrorCode(response["error_code"]).name)
    return response


class Connection(RawKafkaClient):
    """`ask` raises EOFError or TimeoutError if the connection fails."""

    def __init__(self, host: str, end: ClientEnd) -> None:
        super().__init__(f"{host}:{PORT}")
        self._reader, self._writer = end.reader, end

    def close(self) -> None:
        self._writer.close()


def serve_kafka(sites: Iterable[Site]) -> dict[str, SimulatedPort]:
    """Makes the brokers serve Kafka clients. The result gets the port of each broker that starts."""
    ports: dict[str, SimulatedPort] = {}
    listeners.ClientPort = partial(SimulatedPort, ports)
    for site in sites:
        site.world.protocols.append(partial(server.KafkaServer, keyspace=site.world.keyspace))
    return ports


class Kafka(TopicFeature):
    name = "kafka"
    needs_retention = needs_partitions = True

    def attach(self) -> None:
        self.ports = serve_kafka(self.run.sites)
        self.shared.groups.append(GROUP)

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, self._poll)]

    async def _poll(self, site: Site, actor: Actor, _: Client) -> None:
        await Member(self, site).consume(actor)

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        await site.until(lambda: Member(self, site).consume())

    async def drain(self) -> None:
        site = self.shared.primary
        await site.call(lambda _: site.until(lambda: Member(self, site).consume()))


class Member:
    """The only member of the group. It is static, so it replaces its predecessor at once."""

    def __init__(self, feature: Kafka, site: Site) -> None:
        self._feature = feature
        self._site = site
        self._opened_s = feature.run.now()
        self._connections: dict[str, Connection] = {}
        self._member = {"group_id": GROUP, "group_instance_id": "only", "member_id": ""}

    async def consume(self, actor: Actor | None = None) -> str:
        """Polls while the actor has calls left, or else to the end of the topic. Returns why it failed, if it did."""
        try:
            await self._find_brokers()
            await self._join()
            while actor is None or actor.take():
                has_more = any([await self._fetch(partition) for partition in self._leaders])
                if actor is not None:
                    await actor.pause()
                elif not has_more:
                    break
        except (Refused, EOFError, TimeoutError) as error:
            self._feature.run.note(GROUP, self._site.name, "failed:", repr(error))
            return f"the Kafka consumer fails with {error!r}"
        finally:
            for connection in self._connections.values():
                connection.close()
        return ""

    async def _ask(self, host: str, api: ApiKey, version: int, **body: Any) -> dict[str, Any]:
        if host not in self._connections:
            self._connections[host] = Connection(
                host, ClientEnd(self._site.world.network, self._feature.ports.get(host))
            )
        return await self._connections[host].ask(api, version=version, **body)

    async def _find_brokers(self) -> None:
        first = self._feature.rng.choice(self._site.world.brokers())
        found = await self._ask(first, ApiKey.METADATA, 7, topics=[{"name": NAME}], allow_auto_topic_creation=False)
        hosts = {broker["node_id"]: broker["host"] for broker in found["brokers"]}
        partitions = map(checked, checked(found["topics"][0])["partitions"])
        self._leaders = {one["partition_index"]: hosts.get(one["leader_id"], "") for one in partitions}
        coordinator = checked(await self._ask(first, ApiKey.FIND_COORDINATOR, 2, key=GROUP, key_type=0))["host"]
        self._ask_coordinator = partial(self._ask, coordinator)

    async def _join(self) -> None:
        ask, member = self._ask_coordinator, self._member
        timeouts = {"session_timeout_ms": 30_000, "rebalance_timeout_ms": 5_000}
        protocols = {"protocol_type": "consumer", "protocols": [{"name": "range", "metadata": SUBSCRIPTION}]}
        joined = checked(await ask(ApiKey.JOIN_GROUP, 5, **member, **timeouts, **protocols))
        member["member_id"], self._generation = joined["member_id"], joined["generation_id"]
        checked(await ask(ApiKey.SYNC_GROUP, 3, **member, generation_id=self._generation, assignments=[]))
        asked = [{"name": NAME, "partition_indexes": list(self._leaders)}]
        (topic,) = checked(await ask(ApiKey.OFFSET_FETCH, 7, group_id=GROUP, topics=asked))["topics"]
        partitions = map(checked, topic["partitions"])
        self._positions = {one["partition_index"]: max(0, one["committed_offset"]) for one in partitions}

    async def _fetch(self, partition: int) -> bool:
        """Fetches once and commits. Returns whether the partition has more records."""
        position = self._positions[partition]
        asked = {"partition": partition, "fetch_offset": position, "partition_max_bytes": 10_000}
        limits = {"min_bytes": 1, "max_wait_ms": 100, "max_bytes": 1 << 20, "isolation_level": READ_COMMITTED}
        topics = [{"topic": NAME, "partitions": [asked]}]
        request = {"topics": topics, "forgotten_topics_data": [], **limits}
        response = checked(await self._ask(self._leaders[partition], ApiKey.FETCH, 11, **request))
        found = checked(response["responses"][0]["partitions"][0])
        batches, received = MemoryRecords(bytes(found["records"] or b"")), []
        while (batch := batches.next_batch()) is not None:
            received += [self._received(one) for one in batch if one.offset >= position and not batch.is_control_batch]
            self._positions[partition] = batch.next_offset
        if self._positions[partition] > position:
            await self._commit(partition, received)
        return self._positions[partition] < found["high_watermark"]

    def _received(self, record: Any) -> Sent:
        history, site = self._feature.history, self._site.name
        sent = history.seen(site, int(dict(record.headers)[NUMBER]), record.key.decode(), record.value, record.offset)
        self._feature.run.note(GROUP, site, "receives", sent.number)
        history.delivered(site, GROUP, sent, self._opened_s, is_calm=self._feature.shared.is_calm)
        history.handled[GROUP].add(sent.number)
        return sent

    async def _commit(self, partition: int, received: list[Sent]) -> None:
        offsets = [{"partition_index": partition, "committed_offset": self._positions[partition]}]
        request = {"generation_id_or_member_epoch": self._generation, "topics": [{"name": NAME, "partitions": offsets}]}
        response = await self._ask_coordinator(ApiKey.OFFSET_COMMIT, 7, **self._member, **request)
        checked(response["topics"][0]["partitions"][0])
        for sent in received:
            self._feature.history.acknowledged(self._site.name, GROUP, sent)
