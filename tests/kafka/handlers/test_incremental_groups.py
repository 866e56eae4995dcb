"""Groups with `group.protocol=consumer` at a broker, one request at a time."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.groups import group_shard
from magnetar.kafka.groups.consumer_protocol import assigned_partitions
from magnetar.kafka.groups.events import GroupRecord
from magnetar.kafka.groups.incremental import topic_index
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.store import MetadataUnavailable
from magnetar.shard import state_table
from testing.broker_world import eventually
from testing.kafka_client import GROUP, GroupClient, IncrementalClient

NONE = ErrorCode.NONE


@pytest.fixture
async def member(broker, bootstrap):
    """Returns a function that connects a member. The topic `orders` has two partitions."""
    await broker.topics.create("public/default/orders", 2, Partitions())
    async with AsyncExitStack() as stack:

        async def connect(member_id, address=bootstrap, **fields):
            client = await stack.enter_async_context(IncrementalClient(address, member_id, **fields))
            await client.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
            return client

        yield connect


@pytest.fixture
async def first(member):
    client = await member("first")
    await client.beat_until(2)
    return client


async def fail_over(cluster, broker, *clients):
    """Kills the coordinator, connects the clients to a new broker, and returns that broker."""
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker(f"{broker.settings.id}x", kafka_listen="127.0.0.1:0")
    for client in clients:
        client.close()
        client._port = successor.protocols[0].port
        await client.__aenter__()
    return successor


async def listed(client, *types):
    groups = (await client.ask(ApiKey.LIST_GROUPS, states_filter=[], types_filter=list(types)))["groups"]
    return [(one["group_id"], one["group_type"], one["group_state"]) for one in groups]


async def test_a_new_coordinator_continues_a_rebalance(cluster, broker, member, first):
    second = await member("second")
    assert await second.beat() is await first.beat() is NONE
    assert (first.assigned, second.assigned, await first.commit(5, partition=1)) == ([0], [], NONE)
    before = await first.describe()
    await fail_over(cluster, broker, first, second)
    await second.beat_until(0)
    assert await second.describe() == before
    assert await first.beat() is await second.beat() is NONE
    assert (first.assigned, second.assigned, await second.committed(partition=1)) == ([0], [1], 5)
    first.generation -= 1
    assert await first.commit(3, partition=1) == ErrorCode.STALE_MEMBER_EPOCH


async def test_a_group_changes_its_protocol_only_while_it_is_empty_and_keeps_its_offsets(
    cluster, broker, bootstrap, member
):
    new = await member("new")
    async with GroupClient(bootstrap) as old:
        await old.enter()
        assert await old.commit(3) == NONE
        assert await new.beat() is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        assert "group.protocol=classic" in new.response["error_message"]
        assert (await new.describe())["error_code"] == ErrorCode.GROUP_ID_NOT_FOUND
        assert (await listed(old), await listed(old, "consumer")) == ([(GROUP, "classic", "Stable")], [])
        await old.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": old.member_id}])
        await new.beat_until(2)
        assert (await new.committed(), await new.commit(4)) == (3, NONE)
        assert await listed(new, "Consumer") == [(GROUP, "consumer", "Stable")]
        assert (await old.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.UNKNOWN_MEMBER_ID
        assert (await old.sync())["error_code"] == await old.commit(1) == ErrorCode.UNKNOWN_MEMBER_ID
        old.member_id = ""
        assert (await old.join())["error_code"] == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        assert await new.beat(member_epoch=-1) is NONE
        await old.enter()
        await fail_over(cluster, broker, old)
        assert await listed(old) == [(GROUP, "classic", "Stable")]
        assert (await old.committed(), await old.commit(5)) == (4, NONE)


async def test_a_pattern_follows_the_topics_of_its_namespace(broker, member, native):
    client = await member("m", subscribed_topic_names=[], subscribed_topic_regex="ord.*")
    await client.beat_until(2)
    for other in ("public/other/orders", "other/default/orders", "public/default/records"):
        await broker.topics.create(other, 16, Partitions())
    async with native.producer("orders") as producer:
        await producer.send(b"in the hidden schedule topic", deliver_after=3600)
    await broker.topics.create("public/default/ordinals", 3, Partitions())
    await client.beat_until(5)
    await native.admin.topics.delete("orders")
    await client.beat_until(3)
    await broker.topics.create("public/default/orders", 4, Partitions())
    await client.beat_until(7)
    await client.beat(subscribed_topic_regex="", subscribed_topic_names=["records"])
    assert client.assigned == [], "the member first releases its partitions"


async def test_members_keep_their_partitions_while_the_topics_cannot_be_listed(broker, member, first, monkeypatch):
    async def unavailable(_prefix):
        raise MetadataUnavailable("a test")
        yield

    second = await member("second")
    with monkeypatch.context() as patch:
        patch.setattr(broker.topics, "beginning_with", unavailable)
        broker.topics._missed_changes(())
        assert (await first.beat(), first.assigned) == (NONE, [0, 1])
        assert await second.beat() is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    await second.beat_until(0)


async def test_a_slow_pattern_is_matched_over_several_heartbeats(broker, member, first, monkeypatch):
    monkeypatch.setattr(topic_index, "LOOKUP_S", -1.0)
    assert await first.beat(subscribed_topic_regex="o.*") is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    monkeypatch.undo()
    assert await first.beat(subscribed_topic_regex="o.*") is NONE


async def test_an_assignment_is_sent_only_when_it_is_durable(broker, member, first, monkeypatch):
    second, state = await member("second"), (await broker.protocols[0]._coordinator.groups(GROUP))._state
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(state, "stored", lambda *arguments: held.append(arguments))
        patch.setattr(group_shard, "COMMIT_S", 0.01)
        for _ in range(2):
            assert await second.beat() is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        await eventually(lambda: len(held) == len(state._waiting))
    for arguments in held:
        state.stored(*arguments)
    assert await second.beat() is NONE


async def test_a_full_table_keeps_out_new_members_and_groups_but_not_the_others(broker, member, first, monkeypatch):
    second, third = await member("second"), await member("third")
    await second.beat()
    monkeypatch.setattr(state_table, "KEYS_MAX", 0)
    assert await third.beat() is await third.beat(group_id="other") is ErrorCode.NOT_COORDINATOR
    await first.beat_until(1)
    await first.beat()
    await second.beat_until(1)
    assert await listed(first) == [(GROUP, "consumer", "Stable")]


async def test_a_silent_member_loses_its_partitions(broker, member, first):
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    second = await member("second")
    groups.groups[GROUP].core._expires_at["first"] = asyncio.get_running_loop().time()
    await second.beat_until(2)
    assert await first.beat() is ErrorCode.UNKNOWN_MEMBER_ID


async def test_operators_and_older_tools_see_the_members_and_the_lag(broker, first, native):
    async with native.producer("orders") as producer:
        await producer.send_many([b"order"] * 10)
    assert await first.commit(0) == await first.commit(0, partition=1) == NONE
    described = await native.admin.subscriptions.describe("orders", GROUP)
    assert (described.type, described.backlog_messages) == ("kafka", 10)
    assert [(one.consumer, one.client) for one in described.consumers] == [("first", "test 127.0.0.1")] * 2
    await broker.protocols[0]._group_lag.measure()
    assert broker.protocols[0].backlogs()["public/default/orders", GROUP].messages == 10
    [classic] = (await first.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP], include_authorized_operations=False))["groups"]
    assignment = classic["members"][0]["member_assignment"]
    assert assigned_partitions(GroupRecord(protocol_type=classic["protocol_type"]), assignment) == {"orders": [0, 1]}


async def test_a_group_and_its_offsets_are_deleted_only_after_its_members(broker, member):
    client = await member("m", instance_id="static")
    await client.beat_until(2)
    await client.commit(1)

    async def delete():
        return (await client.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP]))["results"][0]["error_code"]

    named = [{"name": "orders", "partitions": [{"partition_index": 0}]}]
    [topic] = (await client.ask(ApiKey.OFFSET_DELETE, group_id=GROUP, topics=named))["topics"]
    assert topic["partitions"][0]["error_code"] == ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
    assert await delete() == ErrorCode.NON_EMPTY_GROUP
    await client.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": "", "group_instance_id": "static"}])
    assert await delete() == NONE
    assert (await broker.protocols[0]._coordinator.groups(GROUP))._state.table == {}


async def test_a_member_with_an_earlier_epoch_reads_its_offsets(member, first):
    await first.commit(7)
    await (await member("second")).beat()
    await first.beat_until(1)
    await first.beat()
    asked = {"group_id": GROUP, "member_id": "first", "member_epoch": first.generation - 1, "topics": None}
    [found] = (await first.ask(ApiKey.OFFSET_FETCH, groups=[asked]))["groups"]
    assert (found["error_code"], found["topics"][0]["partitions"][0]["committed_offset"]) == (NONE, 7)


async def test_one_request_fetches_the_offsets_of_several_groups(first):
    await first.commit(7)
    groups = [{"group_id": name, "topics": None} for name in (GROUP, "other", "")]
    found = (await first.ask(ApiKey.OFFSET_FETCH, groups=groups))["groups"]
    assert [(one["error_code"], len(one["topics"])) for one in found] == [
        (0, 1),
        (0, 0),
        (ErrorCode.INVALID_GROUP_ID, 0),
    ]
    assert found[0]["topics"][0]["partitions"][0]["committed_offset"] == 7


async def test_a_bad_join_gets_its_error_and_leaves_no_group(member):
    client = await member("m")
    for changes, error in (
        ({"group_id": ""}, ErrorCode.INVALID_GROUP_ID),
        ({"member_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"member_id": "m" * 1_001}, ErrorCode.INVALID_REQUEST),
        ({"instance_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": -3}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": 1}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"rebalance_timeout_ms": -1}, ErrorCode.INVALID_REQUEST),
        ({"subscribed_topic_names": None}, ErrorCode.INVALID_REQUEST),
        ({"subscribed_topic_names": ["t" * 70_000]}, ErrorCode.INVALID_REQUEST),
        ({"topic_partitions": [{"topic_id": bytes(16), "partitions": [0]}]}, ErrorCode.INVALID_REQUEST),
        ({"server_assignor": "sticky"}, ErrorCode.UNSUPPORTED_ASSIGNOR),
        ({"subscribed_topic_regex": "("}, ErrorCode.INVALID_REGULAR_EXPRESSION),
    ):
        assert await client.beat(**changes) is error, changes
    assert await listed(client) == []


async def test_a_client_of_version_0_gets_its_member_id(first):
    assert await first.beat(version=0, member_id="", member_epoch=0, topic_partitions=[]) is NONE
    assert first.response["member_id"] in {one["member_id"] for one in (await first.describe())["members"]} - {"first"}
