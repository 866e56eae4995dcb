"""What Kafka clients find out about the cluster."""

import asyncio

from aiokafka.admin import AIOKafkaAdminClient
from kafka.admin import KafkaAdminClient
from structlog.testing import capture_logs

from magnetar.kafka.handlers import metadata
from magnetar.kafka.network import connection
from magnetar.kafka.protocol import requests
from magnetar.kafka.protocol.apis import ApiKey, KafkaConnection
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.authorization import Rule
from testing.broker_world import eventually
from testing.kafka_client import RawKafkaClient


async def test_a_client_finds_brokers_and_creates_the_topics_that_it_names(broker, bootstrap):
    admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
    await admin.start()
    try:
        (topic,) = await admin.describe_topics(["orders"])
        assert (topic["topic"], topic["error_code"]) == ("orders", 0)
        assert [(found["partition"], found["leader"]) for found in topic["partitions"]] == [(0, 1)]
        cluster = await admin.describe_cluster()
        assert [(node["node_id"], f"{node['host']}:{node['port']}") for node in cluster["brokers"]] == [(1, bootstrap)]
    finally:
        await admin.close()
    assert (await broker.topics.get("public/default/orders")).topic == "public/default/orders"


async def test_another_library_describes_the_cluster(broker, bootstrap):
    def describe():
        admin = KafkaAdminClient(bootstrap_servers=bootstrap)
        try:
            return admin.describe_cluster()
        finally:
            admin.close()

    found = await asyncio.to_thread(describe)
    assert [(node["broker_id"], f"{node['host']}:{node['port']}") for node in found["brokers"]] == [(1, bootstrap)]
    assert found["controller_id"] == 1


async def test_who_looks_for_a_controller_learns_that_this_is_a_broker(broker, bootstrap):
    async with RawKafkaClient(bootstrap) as client:
        asked = {"include_cluster_authorized_operations": False, "endpoint_type": 2, "include_fenced_brokers": False}
        response = await client.ask(ApiKey.DESCRIBE_CLUSTER, **asked)
    assert response["error_code"] == ErrorCode.MISMATCHED_ENDPOINT_TYPE
    assert "bootstrap.servers" in response["error_message"]


async def described(address, *topics):
    """All topics if none is named."""
    async with RawKafkaClient(address) as client:
        return await client.ask(
            ApiKey.METADATA,
            topics=[{"name": topic} for topic in topics] or None,
            allow_auto_topic_creation=True,
            include_cluster_authorized_operations=False,
            include_topic_authorized_operations=False,
        )


async def test_a_topic_that_is_being_deleted_is_unknown_and_not_created_again(broker, bootstrap):
    """Consumers that still ask for it would keep it alive."""
    await described(bootstrap, "orders")
    await broker.topics.mark_deleting("public/default/orders")
    (topic,) = (await described(bootstrap, "orders"))["topics"]
    assert (topic["error_code"], topic["partitions"]) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, [])
    assert (await described(bootstrap))["topics"] == []
    assert (await broker.topics.find("public/default/orders")).record.deleting


async def test_consumers_that_may_not_publish_do_not_create_a_deleted_topic_again(broker, bootstrap, monkeypatch):
    await described(bootstrap, "orders")
    await broker.delete_topic("public/default/orders")

    def why_refused(_self, rule, _topic="", subscription="", _operation=0):
        return "no right" if rule is Rule.PRODUCE else None

    with monkeypatch.context() as reading:
        reading.setattr(KafkaConnection, "why_refused", why_refused)
        (topic,) = (await described(bootstrap, "orders"))["topics"]
        assert topic["error_code"] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    (topic,) = (await described(bootstrap, "orders"))["topics"]
    assert topic["error_code"] == ErrorCode.NONE


async def test_clients_keep_their_topics_while_the_metadata_store_does_not_answer(cluster, broker, bootstrap):
    await described(bootstrap, "orders")
    before = await described(bootstrap)
    assert [topic["name"] for topic in before["topics"]] == ["orders"]
    cluster.store.silent = True
    assert await described(bootstrap) == before
    assert (await described(bootstrap, "unknown"))["topics"][0]["error_code"] == ErrorCode.LEADER_NOT_AVAILABLE


async def test_clients_take_turns_to_list_a_namespace_with_many_topics(broker, bootstrap, monkeypatch):
    monkeypatch.setattr(metadata, "FEW_TOPICS", 2)
    monkeypatch.setattr(connection, "ENCODED_TOPICS_MAX", 2)
    names = ["a", "b", "c", "d", "e"]
    await described(bootstrap, *names)

    async def listed():
        return [topic["name"] for topic in (await described(bootstrap))["topics"]]

    assert await asyncio.gather(listed(), listed()) == [names, names]
    monkeypatch.setattr(metadata, "TOPICS_MAX", 4)
    with capture_logs() as logs:
        assert [await listed(), await listed()] == [names[:4], names[:4]]
    assert "a Kafka client gets only some of the topics" in [line["event"] for line in logs]


async def test_a_response_with_very_many_parts_is_written_as_one_buffer(broker, bootstrap, monkeypatch):
    """uvloop fails to write the million small buffers that describe 100,000 topics."""
    before, buffers, written = await described(bootstrap, "a", "b"), [], connection.written_response

    def recorded(header, response):
        buffers[:] = written(header, response)
        return list(buffers)

    monkeypatch.setattr(connection, "written_response", recorded)
    monkeypatch.setattr(requests, "BUFFERS_MAX", 10)
    assert await described(bootstrap, "a", "b") == before
    assert len(buffers) == 2, "the header and the body"


async def test_every_broker_names_the_same_leaders(cluster, broker, bootstrap):
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0", kafka_partitions=4)
    await eventually(lambda: len(broker.view.brokers()) == len(other.view.brokers()) == 2)
    responses = [await described(address, "wide") for address in (f"127.0.0.1:{other.protocols[0].port}", bootstrap)]
    assert responses[0] == responses[1]
    assert sorted(node["node_id"] for node in responses[0]["brokers"]) == [1, 2]
    leaders = [partition["leader_id"] for partition in responses[0]["topics"][0]["partitions"]]
    assert sorted(leaders) == [1, 1, 2, 2]


async def test_a_partition_whose_broker_clients_cannot_reach_has_no_leader_for_now(cluster):
    one = await cluster.start_broker(kafka_listen="127.0.0.1:0", kafka_partitions=2)
    await cluster.start_broker("broker1")
    await eventually(lambda: len(one.view.brokers()) == 2)
    response = await described(f"127.0.0.1:{one.protocols[0].port}", "t")
    found = [(partition["error_code"], partition["leader_id"]) for partition in response["topics"][0]["partitions"]]
    assert sorted(found) == [(ErrorCode.NONE, 1), (ErrorCode.LEADER_NOT_AVAILABLE, -1)]
    assert {one["leader_id"]: one["leader_epoch"] for one in response["topics"][0]["partitions"]} == {1: 0, -1: -1}


async def test_a_broker_keeps_its_number_and_creates_nothing_if_that_is_off(cluster):
    for _ in range(2):
        broker = await cluster.start_broker(kafka_listen="127.0.0.1:0", kafka_auto_create=False)
        response = await described(f"127.0.0.1:{broker.protocols[0].port}", "absent", "a/b")
        assert [node["node_id"] for node in response["brokers"]] == [1]
        assert [topic["error_code"] for topic in response["topics"]] == [
            ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
            ErrorCode.INVALID_TOPIC_EXCEPTION,
        ]
        await broker.stop()
        cluster.brokers.remove(broker)
