"""Large messages with Kafka's and Pulsar's clients, the gateway, Celery, the command line, pipelines and 0.4.0."""

import asyncio
import json
import sys
from base64 import b64decode

import grpc
import pulsar
import pytest
from celery_transport import test_connections as celery
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from kombu import Connection

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import EARLIEST, MessageTooLarge
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import is_running
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.gateway_world import gateway_for, refusal
from testing.geo_admin import until
from testing.large_messages import send, stored, sums, until_limit
from testing.pulsar import address_of


async def python(*arguments, **options):
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=-1, **options)
    out, _ = await process.communicate()
    assert process.returncode == 0
    return out


async def test_kafkas_setting_raises_the_limit_and_never_lowers_it_for_others(world, limit, payload):
    await world.new_broker(kafka_listen="127.0.0.1:0")
    servers = {"bootstrap.servers": f"127.0.0.1:{world.broker.protocols[0].port}"}
    admin, name = AdminClient(servers), "max.message.bytes"
    small = [payload[at : at + 100_000] for at in range(0, limit - 200_000, 100_000)]

    def alter(value):
        change = ConfigEntry(name, str(value), incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", "k", incremental_configs=[change])
        admin.incremental_alter_configs([resource])[resource].result()
        assert admin.describe_configs([resource])[resource].result()[name].value == str(value)

    def publish(*values):
        sizes, errors = dict.fromkeys(("message.max.bytes", "batch.size"), 2 * limit), set()
        producer = Producer({**servers, **sizes, "linger.ms": 60_000, "enable.idempotence": True})
        producer.list_topics("k")
        for value in values:
            producer.produce("k", value, on_delivery=lambda error, _: errors.add(error and error.name()))
        producer.flush()
        return errors

    def use_kafka():
        admin.create_topics([NewTopic("k", 1, config={name: str(limit)})])["k"].result()
        assert publish(*small) == publish(payload) == {None}
        assert publish(payload + bytes(100_000)) == {"MSG_SIZE_TOO_LARGE"}
        alter(2**31 - 1)
        alter(1000)

    def read():
        consumer = Consumer({**servers, "group.id": "g"})
        consumer.assign([TopicPartition("k", 0, 0)])
        found = consumer.consume(len(small) + 2, 3 * PATIENCE_S)
        consumer.close()
        return sums(*(one.value() for one in found))

    await asyncio.to_thread(use_kafka)
    assert (await world.admin.topics.policy("k")).max_message_bytes == 64 << 20
    await send(world.client, payload, topic="k")
    async with world.client.queue_consumer("k", subscription="q", start=EARLIEST, prefetch=2) as queue:
        for value in small[:10]:
            await queue.ack(message := await queue.receive(PATIENCE_S))
            assert sums(message.payload) == sums(value)
    assert world.broker.metrics.delivered_bytes._value.get() < limit / 2
    assert await asyncio.to_thread(read) == await stored(world.client, "k") == sums(*small, payload, payload)
    assert (world.broker.budget.used_bytes, world.broker.api.publishing.turns.granted) == (0, {})


async def test_pulsars_python_client_reads_a_large_message(world, limit, payload):
    broker = await world.start_broker("pulsar", pulsar_listen="127.0.0.1:0")
    await world.admin.brokers.drain(world.broker.settings.id)
    await send(world.client, payload, b"after")

    def read():
        client = pulsar.Client(f"pulsar://{address_of(broker)}", logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Warn))
        try:
            consumer = client.subscribe("orders", "s", initial_position=pulsar.InitialPosition.Earliest)
            return sums(*(consumer.receive(60_000).data() for _ in range(2)))
        finally:
            client.close()

    assert await asyncio.to_thread(read) == sums(payload, b"after")


async def test_the_gateway_and_celery_follow_the_policy(world, limit, payload):
    def use_celery(url):
        with Connection(url) as connection:
            celery.send(connection, payload, content_type="application/data")
            with celery.consuming(connection) as receive:
                return receive().body

    async with gateway_for(world.broker.address, "web") as gateway:
        request = pb.PublishRequest(topic="web", messages=[{"payload": payload}])
        assert refusal(await gateway.post(payload)) == (413, "too_large")
        assert await gateway.Publish(request).code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "public/default/web" not in await world.admin.topics.list()
        await world.admin.namespaces.policy("public/default", max_message_bytes=limit)
        await eventually(lambda: world.broker.topics.policies.known)
        await gateway.publish(payload)
        await gateway.publish(payload, deliver_after=3600)
        await gateway.Publish(request)
        [page] = (await gateway.read())["messages"]
        streamed = [one.payload async for some in gateway.Read(pb.ReadRequest(topic="web")) for one in some.messages]
        task = await asyncio.to_thread(use_celery, f"magnetar://127.0.0.1:{gateway.http.base_url.port}")
    assert sums(b64decode(page["payload_base64"]), *streamed, task) == sums(payload) * 4


@pytest.mark.long
async def test_a_line_from_the_command_line_reaches_a_pipeline_and_its_dead_letters(world, limit, tmp_path):
    async def is_stopped():
        return not await is_running(world.client, "p")

    async def run():
        try:
            await PipelineRun(world.client, pipeline, wait=False).run()
        finally:
            await until(is_stopped)

    rows = [json.dumps({"n": n, "text": "x" * (limit - 1000)}).encode() for n in (1, "wrong")]
    (tmp_path / "rows").write_bytes(rows[0])
    await python("-m", "magnetar", "produce", TOPIC, tmp_path / "rows", "--server", world.broker.address)
    pipeline = Pipeline("p")
    pipeline.stream("orders", columns={"n": "BIGINT", "text": "VARCHAR"})
    pipeline.sql("SELECT n, length(text) AS size FROM orders", to="out")
    await run()
    await send(world.client, rows[1])
    with pytest.raises(MessageTooLarge, match=r"raise the policy.*orders\.p\.dead"):
        await run()
    await world.admin.topics.policy("orders.p.dead", max_message_bytes=limit)
    await until_limit(world.broker, limit, f"{TOPIC}.p.dead")
    await run()
    assert await stored(world.client, "orders.p.dead") == sums(rows[1])
    async with world.client.reader("out") as reader:
        assert json.loads((await reader.receive(PATIENCE_S)).payload) == {"n": 1, "size": limit - 1000}
