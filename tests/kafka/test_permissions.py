"""Two programs with rights on different topics, and on all subscriptions of these: what each can do with the other's
consumer groups, and what it can still do when it loses a right."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import TopicAuthorizationFailedError
from prometheus_client import CollectorRegistry

from magnetar.client import Client, connect
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from testing.broker_world import eventually
from testing.certificate_files import write_certificate
from testing.kafka_client import GROUP, GroupClient, IncrementalClient

REFUSED = ErrorCode.GROUP_AUTHORIZATION_FAILED


@pytest.fixture
async def broker(cluster, tmp_path):
    authority = new_authority("test", days=1)
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    return await cluster.start_broker(
        kafka_listen="127.0.0.1:0", encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0"
    )


@pytest.fixture
async def tokens(broker) -> dict[str, str]:
    """Of `own`, who may consume `orders`, and of `foreign`, who may consume `refunds`."""
    async with connect(f"127.0.0.1:{broker.port}") as client:
        access, secrets = client.admin.access, {}
        for name, topic in (("own", "orders"), ("foreign", "refunds")):
            await client.admin.topics.create(topic)
            await access.grant(f"token:{name}", topic, "consume")
            secrets[name] = (await access.tokens.create(name, expires=timedelta(hours=1))).secret
        await access.grant("token:own", "*/*/*", "operate")
        await access.mode("enforce")
    return secrets


async def authenticated(client: GroupClient, token: str) -> GroupClient:
    await client.ask(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
    response = await client.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=b"\0user\0" + token.encode())
    assert response["error_code"] == ErrorCode.NONE
    return client


@pytest.fixture
async def own(bootstrap, tokens) -> AsyncIterator[GroupClient]:
    """Has committed an offset in the group."""
    async with GroupClient(bootstrap) as client:
        await authenticated(client, tokens["own"])
        await client.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
        await client.enter()
        assert await client.commit(7) == ErrorCode.NONE
        yield client


@pytest.fixture
async def foreign(bootstrap, tokens) -> AsyncIterator[GroupClient]:
    async with GroupClient(bootstrap) as client:
        yield await authenticated(client, tokens["foreign"])


async def test_a_group_that_consumes_other_topics_is_not_shown_joined_or_emptied(own, foreign):
    assert [
        group["group_id"] for group in (await own.ask(ApiKey.LIST_GROUPS, version=4, states_filter=[]))["groups"]
    ] == [GROUP]
    assert (await foreign.ask(ApiKey.LIST_GROUPS, version=4, states_filter=[]))["groups"] == []
    [described] = (await foreign.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP], include_authorized_operations=False))[
        "groups"
    ]
    assert (described["error_code"], described["members"]) == (REFUSED, [])
    assert (await foreign.join())["error_code"] == REFUSED
    assert (await own.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE


async def test_offsets_of_other_topics_are_neither_shown_nor_deleted(own, foreign):
    await own.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": own.member_id}])
    own.member_id, own.generation = "", -1
    fetched = await foreign.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=None)
    assert fetched["topics"] == []
    [deleted] = (await foreign.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP]))["results"]
    assert deleted["error_code"] == REFUSED
    named = [{"name": "orders", "partitions": [{"partition_index": 0}]}]
    deleted = await foreign.ask(ApiKey.OFFSET_DELETE, group_id=GROUP, topics=named)
    assert deleted["topics"][0]["partitions"][0]["error_code"] == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert await own.committed() == 7
    [deleted] = (await own.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP]))["results"]
    assert deleted["error_code"] == ErrorCode.NONE


async def test_a_consumer_learns_that_it_may_not_know_its_offset(own, foreign):
    """It would begin at the end when it has the right, and pass the messages after its offset."""
    named = [{"name": name, "partition_indexes": [0]} for name in ("orders", "refunds")]
    response = await foreign.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=named)
    found = [topic["partitions"][0] for topic in response["topics"]]
    assert [one["error_code"] for one in found] == [ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.NONE]
    assert [one["committed_offset"] for one in found] == [-1, -1]


async def test_a_group_without_members_can_be_used_for_other_topics(own, foreign):
    """A program may get another topic, and keep the name of its group."""
    await own.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": own.member_id}])
    assert (await foreign.join())["error_code"] == ErrorCode.NONE


async def test_an_incremental_group_is_protected_and_assigns_only_permitted_topics(bootstrap, tokens, operator):
    everything = {"subscribed_topic_names": [], "subscribed_topic_regex": ".*"}
    async with (
        IncrementalClient(bootstrap, "own", **everything) as own,
        IncrementalClient(bootstrap, "foreign", **everything) as foreign,
    ):
        await authenticated(own, tokens["own"])
        await authenticated(foreign, tokens["foreign"])
        await own.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
        for name in ("refunds", "absent"):
            assert await own.beat(subscribed_topic_names=[name]) is ErrorCode.TOPIC_AUTHORIZATION_FAILED
        await own.beat_until(1)
        [member] = (await own.describe())["members"]
        assert [topic["topic_name"] for topic in member["assignment"]["topic_partitions"]] == ["orders"]
        assert await foreign.beat() == await foreign.beat(member_id="own", member_epoch=-1) == REFUSED
        assert (await foreign.describe())["error_code"] == (await foreign.join(member_id=""))["error_code"] == REFUSED
        assert (await foreign.ask(ApiKey.LIST_GROUPS, version=4, states_filter=[]))["groups"] == []
        await operator.admin.access.grant("token:own", "refunds", "consume")
        await own.beat_until(2)
        await operator.admin.access.revoke("token:own", "refunds", "consume")
        await own.beat_until(1)


@pytest.fixture
async def operator(broker, tokens, tmp_path) -> AsyncIterator[Client]:
    """May publish refunds, too."""
    async with connect(broker.tls_address, ca=tmp_path / "tls/ca.crt", token=tokens["own"]) as client:
        await client.admin.access.grant("token:own", "refunds", "produce")
        yield client


@pytest.fixture
def settings(bootstrap, tokens) -> dict[str, Any]:
    """Of the foreign program, for another library."""
    return {
        "bootstrap_servers": bootstrap,
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "foreign",
        "sasl_plain_password": tokens["foreign"],
    }


async def test_a_producer_ends_with_its_right(operator, settings):
    await operator.admin.access.grant("token:foreign", "refunds", "produce")
    async with AIOKafkaProducer(**settings) as producer:
        await producer.send_and_wait("refunds", b"1")
        await operator.admin.access.revoke("token:foreign", "refunds", "produce")
        with pytest.raises(TopicAuthorizationFailedError):
            await producer.send_and_wait("refunds", b"2")


async def test_a_consumer_that_waits_gets_nothing_after_its_right_has_ended(broker, operator, settings):
    async with operator.producer("refunds") as producer:
        consumer = AIOKafkaConsumer(**settings, fetch_max_wait_ms=20_000, auto_offset_reset="earliest")
        consumer.assign([TopicPartition("refunds", 0)])
        async with consumer:
            reading = asyncio.create_task(consumer.getone())
            await eventually(lambda: any(shard.readers for shard in broker.served))
            await operator.admin.access.revoke("token:foreign", "refunds", "consume")
            await producer.send(b"1")
            with pytest.raises(TopicAuthorizationFailedError):
                await reading
