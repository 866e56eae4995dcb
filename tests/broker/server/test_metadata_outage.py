"""Clients that connect while the metadata store is unavailable."""

import asyncio
from dataclasses import dataclass

import pytest
from confluent_kafka import Consumer, Producer

from magnetar.broker.broker import Broker
from magnetar.broker_api.network.isolation import CONFIRMATIONS, Isolation
from magnetar.client import LATEST, DeadLetter, connect
from magnetar.client.errors import ClusterUnavailable
from magnetar.v1 import broker_pb2, common_pb2, schemas_pb2
from magnetar.wire.names import REDRIVE
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import PATIENCE_S, TOPIC, Calls, Cluster, eventually, refusal
from testing.gateway_world import gateway_for, ok


@dataclass
class Order:
    number: int


async def begin_outage(cluster: Cluster) -> None:
    """Stops the store. Each broker gives up its session, and no watch reports that to the others."""
    for broker in cluster.brokers:
        await eventually(lambda b=broker: b.topics.last_known.recall(KEYSPACE.topic(TOPIC)) is not None)
        for shard in (shard for one in cluster.brokers for shard in one.served):
            await eventually(lambda b=broker, s=shard: b.view.owner(s.shard_id) is not None)
    cluster.store.silent = True
    for broker in cluster.brokers:
        broker.ownership._session_lost()


async def test_a_restarted_application_continues_through_a_broker_that_never_served_its_topic(
    cluster: Cluster, broker: Broker
) -> None:
    async def application(server: Broker, number: int) -> None:
        async with (
            connect(server.address) as client,
            client.producer(TOPIC, schema=Order) as producer,
            client.stream_consumer(TOPIC, subscription="stream", schema=Order) as stream,
            client.queue_consumer(TOPIC, subscription="queue", dead_letter=DeadLetter(after=3), schema=Order) as queue,
        ):
            await producer.send(Order(number))
            for consumer in (stream, queue):
                message = await consumer.receive()
                assert message.value == Order(number)
                await consumer.ack(message)

    await application(broker, 1)
    other = await cluster.start_broker("broker1")
    await begin_outage(cluster)
    await application(other, 2)


async def test_a_worker_from_an_outage_retains_its_dead_letters(cluster: Cluster, broker: Broker) -> None:
    options = {"subscription": "queue", "dead_letter": DeadLetter(after=3)}
    async with connect(broker.address) as client:
        async with client.queue_consumer(TOPIC, **options), client.producer(TOPIC) as producer:
            await producer.send(b"x")
        await client.admin.subscriptions.delete(f"{TOPIC}.queue.dead", REDRIVE)
        session = broker.ownership.session
        await begin_outage(cluster)
        async with client.queue_consumer(TOPIC, **options) as queue:
            cluster.store.heal()
            broker.ownership._session_began(session.session)
            await queue.dead_letter(await queue.receive())
        assert (await client.admin.subscriptions.describe(f"{TOPIC}.queue.dead", REDRIVE)).backlog_messages == 1


async def test_a_subscription_gets_its_first_consumer(cluster: Cluster, broker: Broker) -> None:
    async with connect(broker.address) as client, client.producer(TOPIC) as producer:
        await client.admin.subscriptions.create(TOPIC, "unused", type="stream")
        await producer.send(b"x")
    await begin_outage(cluster)
    async with connect(broker.address) as client, client.stream_consumer(TOPIC, subscription="unused") as consumer:
        assert (await consumer.receive()).payload == b"x"


async def test_what_the_broker_does_not_know_is_unavailable_and_not_absent(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await calls.resolve()
    await begin_outage(cluster)
    for service, method, request in (
        ("BrokerService", "Resolve", broker_pb2.ResolveRequest(topic="new", accepts_stale=True)),
        ("BrokerService", "Resolve", broker_pb2.ResolveRequest(topic="new", accepts_stale=True, create=True)),
        ("BrokerService", "RegisterProducer", broker_pb2.RegisterProducerRequest(topic=TOPIC, name="p")),
        ("SchemaService", "ReadSchemas", schemas_pb2.ReadSchemasRequest(schema_ids=[7])),
    ):
        error = await refusal(calls.raw(service, method, request.SerializeToString()))
        assert error.reason == common_pb2.ERROR_REASON_UNAVAILABLE
        assert error.message.startswith("the metadata store does not respond")
    async with connect(broker.address) as client:
        with pytest.raises(ClusterUnavailable):
            async with client.producer(TOPIC, timeout=0.5) as producer:
                await producer.send(b"x")  # The shard was never opened.


async def test_a_current_layout_is_preferred_to_that_of_a_broker_that_is_cut_off_alone(
    cluster: Cluster, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.client._transport.bootstrap.SILENCE_S_MAX", PATIENCE_S)
    async with connect(broker.address) as client, client.producer(TOPIC) as producer:
        await producer.send(b"1")
    other = await cluster.start_broker("broker1")
    await broker.view.close()
    cluster.store.lost_keys.add(KEYSPACE.broker("broker0"))
    await cluster.end_session(broker)
    await eventually(lambda: broker.is_cut_off and len(other.ownership.mine()) == 1)
    async with connect(f"{broker.address},{other.address}") as client, client.producer(TOPIC) as producer:
        assert (await producer.send(b"2")).offset == 1


@pytest.mark.parametrize("change", ["split", "recreate"])
async def test_a_reader_that_knows_only_a_cut_off_broker_misses_no_shard(
    cluster: Cluster, broker: Broker, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    async with connect(broker.address) as client:
        async with client.producer(TOPIC) as producer:
            await producer.send(b"1", key="k")
        cut_off = await cluster.start_broker("broker1")
        await cut_off.view.close()
        await cut_off.topics.close()
        cluster.store.lost_keys.add(KEYSPACE.broker("broker1"))
        await cluster.end_session(cut_off)
        await eventually(lambda: cut_off.is_cut_off and len(broker.view.brokers()) == 1)
        await (client.admin.topics.split if change == "split" else client.admin.topics.delete)(TOPIC)
        async with client.producer(TOPIC) as producer:
            await producer.send(b"2", key="k")
    monkeypatch.setattr("magnetar.client._transport.bootstrap.SILENCE_S_MAX", 0)  # The current broker seems slow.
    monkeypatch.setattr("magnetar.client._transport.lookup.ATTEMPT_S_MAX", PATIENCE_S)
    async with connect(cut_off.address) as client, client.reader(TOPIC, stop=LATEST, create=False) as reader:
        assert [message.payload async for message in reader] == ([b"1", b"2"] if change == "split" else [b"2"])


async def test_a_reader_does_not_take_the_end_of_a_topic_from_a_stale_layout(cluster: Cluster, broker: Broker) -> None:
    async with connect(broker.address) as client, client.producer(TOPIC) as producer:
        await producer.send(b"x")
    await begin_outage(cluster)
    async with connect(broker.address) as client:
        async with client.reader(TOPIC, create=False) as reader:
            assert (await reader.receive()).payload == b"x"
        with pytest.raises(ClusterUnavailable):
            async with client.reader(TOPIC, create=False, stop=LATEST, timeout=1):
                pass


async def test_a_new_gateway_publishes_and_serves_a_queue(cluster: Cluster, broker: Broker) -> None:
    async def use_new_gateway(payload: str) -> None:
        async with gateway_for(broker.address, "orders") as caller:
            await caller.publish(payload)
            [message] = await caller.pull()
            assert message["payload"] == payload
            ok(await caller.on_queue("ack", message))

    await use_new_gateway("before")
    await begin_outage(cluster)
    await use_new_gateway("during")


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_new_kafka_clients_publish_and_continue_from_their_offsets(cluster: Cluster, protocol: str) -> None:
    def application(server: Broker, payload: bytes, *, is_idempotent: bool) -> None:
        settings = {"bootstrap.servers": server.protocols[0].address}
        producer = Producer(settings | {"enable.idempotence": is_idempotent})
        producer.produce("orders", payload, partition=0)
        assert producer.flush(PATIENCE_S) == 0
        assert "orders" in producer.list_topics(timeout=PATIENCE_S).topics
        consumer = Consumer(settings | {"group.id": "g", "auto.offset.reset": "earliest", "group.protocol": protocol})
        try:
            consumer.subscribe(["orders"])
            message = consumer.poll(3 * PATIENCE_S)
            assert message.value() == payload
            consumer.commit(message, asynchronous=False)
        finally:
            consumer.close()

    first = await cluster.start_broker(kafka_listen="127.0.0.1:0", share_after_s=3600)
    await asyncio.to_thread(application, first, b"before", is_idempotent=False)
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0", share_after_s=3600)
    await begin_outage(cluster)
    await asyncio.to_thread(application, other, b"during", is_idempotent=True)


@pytest.mark.slow
async def test_a_kafka_producer_leaves_a_broker_that_is_cut_off_alone(cluster: Cluster) -> None:
    def publish() -> None:
        errors = []
        producer.produce("orders", b"x", partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.flush(3 * PATIENCE_S)
        assert errors == [None]

    first = await cluster.start_broker(kafka_listen="127.0.0.1:0", share_after_s=3600)
    async with connect(first.address) as client, client.producer(TOPIC) as native:
        await native.send(b"x")
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0", share_after_s=3600)
    await eventually(lambda: len(first.view.brokers()) == 2)
    producer = Producer({"bootstrap.servers": first.protocols[0].address, "enable.idempotence": True})
    await asyncio.to_thread(publish)
    await first.view.close()
    cluster.store.lost_keys.add(KEYSPACE.broker("broker0"))
    await cluster.end_session(first)
    await eventually(lambda: other.served.idle_count + len(other.served) > 0)
    await asyncio.to_thread(publish)


async def test_kafka_clients_stay_if_no_broker_has_a_session(cluster: Cluster, calls: Calls) -> None:
    await calls.resolve()
    isolation = Isolation((await cluster.start_broker("broker1")).api)
    await begin_outage(cluster)
    for _ in range(CONFIRMATIONS):
        await isolation.ask_peers()
    isolation.check_current()
