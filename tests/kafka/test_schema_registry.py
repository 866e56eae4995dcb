"""What Confluent's schema registry does: its servers elect a leader as a group, and keep their schemas in a topic."""

import asyncio
import json

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, ResourceType

from magnetar.client import connect
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import PATIENCE_S
from testing.kafka_client import GROUP, GroupClient

TOPIC = "_schemas"


def started(bootstrap: str, key: str) -> list[str]:
    """The keys that a server finds when it starts: it writes one, and reads until it comes."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    if TOPIC not in admin.list_topics(timeout=PATIENCE_S).topics:
        made = admin.create_topics([NewTopic(TOPIC, 1, 3, config={"cleanup.policy": "compact"})])
        made[TOPIC].result(PATIENCE_S)
    resource = ConfigResource(ResourceType.TOPIC, TOPIC)
    settings = admin.describe_configs([resource])[resource].result(PATIENCE_S)
    assert settings["cleanup.policy"].value == "compact"
    producer = Producer({"bootstrap.servers": bootstrap, "acks": "all"})
    producer.produce(TOPIC, key=key, value=None)
    assert producer.flush(PATIENCE_S) == 0
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": f"reader-{key}", "enable.partition.eof": True})
    consumer.assign([TopicPartition(TOPIC, 0, OFFSET_BEGINNING)])
    found = []
    while True:
        record = consumer.poll(PATIENCE_S)
        assert record is not None
        if record.error() is not None:
            assert record.error().code() == KafkaError._PARTITION_EOF
            consumer.close()
            return found
        found.append(record.key().decode())


async def test_a_server_finds_its_schemas_at_every_start(broker, bootstrap):
    assert await asyncio.to_thread(started, bootstrap, "one") == ["one"]
    assert await asyncio.to_thread(started, bootstrap, "two") == ["one", "two"]


async def test_servers_elect_a_leader_in_a_group_that_consumes_nothing(broker, client, bootstrap):
    def identity(port: int) -> dict[str, object]:
        return {"version": 1, "host": "127.0.0.1", "port": port, "master_eligibility": True, "scheme": "http"}

    def joining(port: int) -> dict[str, object]:
        protocols = [{"name": "v0", "metadata": json.dumps(identity(port)).encode()}]
        return {"protocol_type": "sr", "protocols": protocols}

    first = await client.join(**joining(8081))
    assert (first["protocol_type"], first["protocol_name"], first["leader"]) == ("sr", "v0", client.member_id)
    elected = json.dumps({"error": 0, "master": client.member_id, "master_identity": identity(8081)}).encode()
    assert (await client.sync(**{client.member_id: elected}))["assignment"] == elected
    async with GroupClient(bootstrap) as other:
        joined = asyncio.create_task(other.join(**joining(8082)))
        while (await client.in_group(ApiKey.HEARTBEAT))["error_code"] != ErrorCode.REBALANCE_IN_PROGRESS:
            assert not joined.done()
        again = await client.join(**joining(8081))
        members = {json.loads(member["metadata"])["port"] for member in again["members"]}
        assert members == {8081, 8082}
        assert (await joined)["leader"] == client.member_id
    async with connect(broker.address) as native:
        assert await native.admin.subscriptions.list("orders") == []
    (group,) = (await client.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP], include_authorized_operations=False))["groups"]
    assert (group["protocol_type"], len(group["members"])) == ("sr", 2)
