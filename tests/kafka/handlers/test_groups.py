"""Consumer groups of Kafka clients: members, offsets, and what administrators see, over moves of the coordinator."""

import asyncio

import pytest

from magnetar.catalog.errors import not_owner
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.kafka.groups import coordinator, group, group_shard
from magnetar.kafka.groups.codec import encode_offset, offset_key
from magnetar.kafka.groups.deleted_shards import deleted_shards
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.handlers.groups import GROUP_LENGTH_MAX
from magnetar.kafka.protocol.apis import ApiKey, KafkaConnection
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.ledger.client import LedgerOwnership
from magnetar.managed_log.ownership import LogOwnership
from magnetar.metadata.store import Delete
from magnetar.runtime.clock import wall_clock_us
from magnetar.shard import state_table
from magnetar.wire.kafka.tables import MESSAGES
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_client import GROUP, GroupClient


async def test_members_share_a_group_and_commit_their_offsets(client, bootstrap):
    assert await client.commit(3) == ErrorCode.NONE, "a program may choose its partitions itself"
    async with GroupClient(bootstrap) as other:
        first, second = await asyncio.gather(client.join(), other.join())
        members = {member["member_id"] for member in [*first["members"], *second["members"]]}
        assert members == {client.member_id, other.member_id}
        leader, follower = (client, other) if first["leader"] == client.member_id else (other, client)
        waiting = asyncio.create_task(follower.sync())
        mine = await leader.sync(**{leader.member_id: b"a", follower.member_id: b"b"})
        assert (mine["assignment"], (await waiting)["assignment"]) == (b"a", b"b")
        assert await follower.commit(5) == ErrorCode.NONE
        assert await leader.committed() == 5
        left = [{"member_id": follower.member_id}]
        response = await leader.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=left)
        assert [one["error_code"] for one in response["members"]] == [ErrorCode.NONE]
        assert (await leader.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.REBALANCE_IN_PROGRESS
        assert await follower.commit(6) == ErrorCode.UNKNOWN_MEMBER_ID
        assert await leader.committed() == 5


async def test_a_client_that_leaves_while_it_waits_does_not_hold_up_the_others(client, broker, bootstrap):
    await client.enter()
    lost = GroupClient(bootstrap)
    async with lost:
        joining = asyncio.create_task(lost.join(session_timeout_ms=1_000))
        while (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE:
            pass
        joining.cancel()
    await eventually(lambda: len(broker.protocols[0]._connections) == 1)
    joined = await client.join()
    assert len(joined["members"]) == 1


async def test_a_topic_that_was_created_again_has_no_offsets(client, broker):
    assert await client.commit(7) == ErrorCode.NONE
    await broker.delete_topic("public/default/orders")
    assert await client.committed() == -1
    assert await client.commit(8) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    await broker.topics.create("public/default/orders", 1)
    assert await client.committed() == -1
    response = await client.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=None)
    assert [topic["partitions"] for topic in response["topics"]] == [[]]
    assert await client.commit(2) == ErrorCode.NONE
    response = await client.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=None)
    assert [one["committed_offset"] for topic in response["topics"] for one in topic["partitions"]] == [2]


async def test_a_broker_that_was_replaced_while_it_slept_does_not_say_that_there_is_no_offset(cluster, client, broker):
    """Its consumer would begin at the end, and miss messages."""
    assert await client.committed() == -1
    second = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    for task in (broker.ownership._registration._keeper, *broker.tasks):
        task.cancel()
    await broker.view.close()
    await cluster.end_session(broker)
    await eventually(lambda: len(second.view.brokers()) == 1)
    async with GroupClient(f"127.0.0.1:{second.protocols[0].port}") as other:
        assert await other.commit(5) == ErrorCode.NONE
    assert broker.ownership.session is not None
    response = await client.ask(
        ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=[{"name": "orders", "partition_indexes": [0]}]
    )
    assert response["error_code"] == ErrorCode.NOT_COORDINATOR
    assert response["topics"][0]["partitions"][0]["error_code"] == ErrorCode.NOT_COORDINATOR


async def test_a_group_that_moves_while_offsets_are_asked_for_does_not_seem_to_have_none(client, broker, monkeypatch):
    assert await client.commit(5) == ErrorCode.NONE
    groups = await broker.protocols[0]._coordinator.groups(GROUP)

    async def lost_meanwhile(_log):
        broker.served.release(groups.shard, "lost")
        return LedgerOwnership.MINE

    with monkeypatch.context() as moving:
        moving.setattr(LogOwnership, "ask_bookies", lost_meanwhile)
        asked = [{"name": "orders", "partition_indexes": [0]}]
        response = await client.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=asked)
    assert response["error_code"] == ErrorCode.NOT_COORDINATOR
    assert await client.committed() == 5


async def test_groups_leave_the_memory_when_their_shard_moves(client, broker):
    await client.enter()
    assert await client.commit(5) == ErrorCode.NONE
    coordinator = broker.protocols[0]._coordinator
    groups = await coordinator.groups(GROUP)
    broker.served.release(groups.shard, "lost")
    assert groups not in coordinator._shards.values()
    assert coordinator._capacity.used_bytes == 0
    assert await client.committed() == 5
    assert coordinator._capacity.used_bytes > 0


@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_next_coordinator_knows_members_and_offsets(cluster, client, broker, is_killed):
    await client.enter()
    assert await client.commit(5) == ErrorCode.NONE
    second = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    if is_killed:
        await cluster.kill(broker)
        await cluster.end_session(broker)
        await eventually(lambda: len(second.view.brokers()) == 1)
    else:
        cluster.brokers.remove(broker)
        await broker.stop()
    async with GroupClient(f"127.0.0.1:{second.protocols[0].port}") as again:
        again.member_id, again.generation = client.member_id, client.generation
        assert (await again.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE
        assert (await again.sync())["assignment"] == b"mine"
        assert await again.committed() == 5


def move_groups(broker):
    for shard in list(broker.served):
        if shard.topic == KAFKA_GROUPS:
            shard.log.ownership.abandon("lost")
            shard.release("lost")


async def test_a_member_that_waits_when_its_coordinator_moves_is_sent_away_at_once(client, broker, bootstrap):
    await client.enter()
    async with GroupClient(bootstrap) as other:
        waiting = asyncio.create_task(other.join())
        while (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE:
            pass
        move_groups(broker)
        assert (await waiting)["error_code"] == ErrorCode.NOT_COORDINATOR


async def test_one_that_waits_for_its_assignment_is_sent_away_too(cluster, client, broker, monkeypatch):
    monkeypatch.setattr(group, "FIRST_JOIN_S", 0.0)
    await client.join()
    cluster.disk.clear()
    waiting = asyncio.create_task(client.sync(**{client.member_id: b"mine"}))
    groups = (await broker.protocols[0]._coordinator.groups(GROUP)).groups
    await eventually(lambda: groups[GROUP].core.members[client.member_id].syncs is not None)
    move_groups(broker)
    assert (await waiting)["error_code"] == ErrorCode.NOT_COORDINATOR
    cluster.disk.set()


async def test_a_rebalance_that_cannot_be_stored_is_not_answered(client, monkeypatch):
    await client.enter()
    await client.join()
    with monkeypatch.context() as full:
        full.setattr(state_table, "TABLE_BYTES_MAX", -state_table.RESERVE_BYTES)
        assert (await client.sync(**{client.member_id: b"a longer one"}))["error_code"] == ErrorCode.NOT_COORDINATOR
    assert (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.ILLEGAL_GENERATION
    await client.enter()


async def test_an_assignment_waits_for_its_own_record_after_another_one_was_refused(
    cluster, client, broker, bootstrap, monkeypatch
):
    """The group has started over meanwhile, and its records have the same numbers as those before."""
    monkeypatch.setattr(group, "FIRST_JOIN_S", 0.0)
    served = await broker.protocols[0]._coordinator.groups(GROUP)
    assert await client.commit(5) == ErrorCode.NONE
    await client.join()
    cluster.disk.clear()
    left = asyncio.create_task(client.sync(**{client.member_id: b"old"}))
    await eventually(lambda: served.groups[GROUP].core.members[client.member_id].syncs is not None)
    with monkeypatch.context() as full:
        full.setattr(state_table, "WAITING_MAX", 1)
        served.leave(GROUP, [(client.member_id, None)])
        assert (await left)["error_code"] == ErrorCode.UNKNOWN_MEMBER_ID
    async with GroupClient(bootstrap) as other:
        await other.join()
        waiting = asyncio.create_task(other.sync(**{other.member_id: b"new"}))
        await eventually(lambda: served.groups[GROUP].core.members[other.member_id].syncs is not None)
        (_, old), _ = served._state._waiting
        old.set_result(None)
        await asyncio.sleep(0)
        assert served.groups[GROUP].core.members[other.member_id].is_waiting
        cluster.disk.set()
        assert (await waiting)["assignment"] == b"new"


async def test_a_group_without_members_is_forgotten_some_time_after_its_last_use(client, broker, monkeypatch):
    assert await client.commit(5) == ErrorCode.NONE
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    groups._forget()
    assert await client.committed() == 5
    await client.enter()
    assert groups.shard.in_use, "if the shard became idle, it would lose its members"
    monkeypatch.setattr(group_shard, "KEEP_US", -1)
    groups._forget()
    assert await client.committed() == 5, "it has a member that consumes the topic"
    groups.groups[GROUP].offsets[0] = GroupOffset("public/default/old", 0, 1)
    groups._forget()
    assert 0 not in groups.groups[GROUP].offsets
    assert await client.committed() == 5
    await client.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": client.member_id}])
    groups._forget()
    await eventually(lambda: not groups.shard.in_use)
    assert await client.committed() == -1


async def test_offsets_in_deleted_topics_are_forgotten_while_the_group_is_used(client, broker):
    """A test suite may use one group and new topics for years."""
    for _ in range(2):
        assert await client.commit(5) == ErrorCode.NONE
        await broker.delete_topic("public/default/orders")
        await broker.topics.create("public/default/orders", 1)
    assert await client.commit(6) == ErrorCode.NONE
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    assert len(groups.groups[GROUP].offsets) == 3
    await groups._forget_deleted()
    assert len(groups.groups[GROUP].offsets) == 3, "the topics can still be restored"
    groups._served_before_us += 24 * 3600 * 1_000_000
    groups._count_time()
    await eventually(lambda: len(groups.groups[GROUP].offsets) == 1)
    assert await client.committed() == 6
    await eventually(lambda: not groups._state._waiting)
    broker.served.release(groups.shard, "lost")
    assert await client.committed() == 6
    assert len((await broker.protocols[0]._coordinator.groups(GROUP)).groups[GROUP].offsets) == 1


async def test_offsets_are_kept_if_all_topics_were_deleted_by_mistake(cluster, client, broker):
    """A backup of the metadata brings them back."""
    record = await broker.topics.get("public/default/orders")
    named = {record.topic: {shard.shard_id for shard in record.shards}}
    await broker.topics.get_or_create_internal(KAFKA_GROUPS, 1)
    await cluster.store.txn([], [Delete(cluster.keyspace.topic(record.topic))])
    await eventually(lambda: broker.topics.known_layout(record.topic) is None)
    assert await deleted_shards(broker.topics, named) == named[record.topic]
    await cluster.store.txn([], [Delete(cluster.keyspace.topic(KAFKA_GROUPS))])
    assert await deleted_shards(broker.topics, named) == set()


async def test_a_group_is_forgotten_although_its_shard_is_opened_again_and_again(client, broker):
    assert await client.commit(5) == ErrorCode.NONE
    for offset in (5, -1):
        groups = await broker.protocols[0]._coordinator.groups(GROUP)
        groups._served_before_us += group_shard.KEEP_US * 2 // 3
        groups._count_time()
        assert await client.committed() == offset
        await eventually(lambda groups=groups: not groups._state._waiting)
        broker.served.release(groups.shard, "lost")


async def test_a_new_coordinator_whose_clock_is_ahead_keeps_all_offsets(client, broker, monkeypatch):
    assert await client.commit(5) == ErrorCode.NONE
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    broker.served.release(groups.shard, "lost")
    monkeypatch.setattr(broker.protocols[0]._coordinator, "now_us", lambda: wall_clock_us() + 2 * group_shard.KEEP_US)
    assert await client.committed() == 5


async def test_a_client_without_a_right_to_the_group_is_refused(client, monkeypatch):
    await client.enter()

    def why_refused(_self, _rule, _topic="", subscription="", _operation=0):
        return "no right" if subscription else None

    monkeypatch.setattr(KafkaConnection, "why_refused", why_refused)
    assert (await client.join())["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert (await client.sync())["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert await client.commit(1) == ErrorCode.GROUP_AUTHORIZATION_FAILED
    asked = [{"name": "orders", "partition_indexes": [0]}]
    response = await client.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=asked)
    assert response["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED
    response = await client.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP], include_authorized_operations=False)
    assert response["groups"][0]["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED


async def test_every_version_of_every_request_is_answered(client, monkeypatch):
    """Old clients expect other fields than new ones."""
    monkeypatch.setattr(group, "FIRST_JOIN_S", 0.0)
    await client.enter()
    await client.commit(5)
    member = {"group_id": GROUP, "member_id": client.member_id, "generation_id": 1}
    offset = {"partition_index": 0, "committed_offset": 6, "committed_metadata": ""}
    fetch = {"group_id": GROUP, "topics": [{"name": "orders", "partition_indexes": [0]}]}
    requests = {
        ApiKey.FIND_COORDINATOR: {"key": GROUP},
        ApiKey.HEARTBEAT: member,
        ApiKey.SYNC_GROUP: member | {"assignments": []},
        ApiKey.OFFSET_COMMIT: member | {
            "generation_id_or_member_epoch": 1, "topics": [{"name": "orders", "partitions": [offset]}],
        },
        ApiKey.OFFSET_FETCH: fetch | {"groups": [fetch]},
        ApiKey.DESCRIBE_GROUPS: {"groups": [GROUP, "none"], "include_authorized_operations": False},
        ApiKey.LIST_GROUPS: {"states_filter": [], "types_filter": []},
        ApiKey.DELETE_GROUPS: {"groups_names": ["none"]},
        ApiKey.OFFSET_DELETE: {"group_id": "none", "topics": []},
        ApiKey.JOIN_GROUP: {
            "group_id": "old", "session_timeout_ms": 6_000, "rebalance_timeout_ms": 6_000, "member_id": "",
            "protocol_type": "consumer", "protocols": [{"name": "range", "metadata": b""}],
        },
        ApiKey.LEAVE_GROUP: {"group_id": GROUP, "member_id": "none", "members": [{"member_id": "none"}]},
    }  # fmt: skip
    may_fail = {ApiKey.JOIN_GROUP, ApiKey.OFFSET_DELETE, ApiKey.LEAVE_GROUP}
    for key, request in requests.items():
        for version in range(MESSAGES[key].lowest, MESSAGES[key].highest + 1):
            if key == ApiKey.JOIN_GROUP:
                request["group_id"] = f"old-{version}"
            response = await client.ask(key, version=version, **request)
            assert key in may_fail or not response.get("error_code"), (key, version, response)


async def test_a_member_of_every_version_learns_that_its_coordinator_has_moved(client, broker, monkeypatch):
    async def moved(_group):
        raise not_owner(1)

    monkeypatch.setattr(broker.protocols[0]._coordinator, "groups", moved)
    messages = MESSAGES[ApiKey.JOIN_GROUP]
    for version in range(messages.lowest, messages.highest + 1):
        response = await client.join(version=version)
        assert response["error_code"] == ErrorCode.NOT_COORDINATOR


async def test_administrators_list_describe_and_delete_groups(client):
    await client.enter()
    assert await client.commit(5) == ErrorCode.NONE
    listed = (await client.ask(ApiKey.LIST_GROUPS, version=4, states_filter=["Stable"]))["groups"]
    assert listed == [{"group_id": GROUP, "protocol_type": "consumer", "group_state": "Stable"}]
    [described] = (await client.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP], include_authorized_operations=False))[
        "groups"
    ]
    assert (described["group_state"], described["protocol_data"]) == ("Stable", "range")
    [member] = described["members"]
    assert (member["client_id"], member["client_host"], member["member_assignment"]) == ("test", "/127.0.0.1", b"mine")

    async def deleted():
        return (await client.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP]))["results"][0]["error_code"]

    offset = {"name": "orders", "partitions": [{"partition_index": 0}]}
    response = await client.ask(ApiKey.OFFSET_DELETE, group_id=GROUP, topics=[offset])
    assert response["topics"][0]["partitions"][0]["error_code"] == ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
    assert await deleted() == ErrorCode.NON_EMPTY_GROUP
    await client.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": client.member_id}])
    await client.ask(ApiKey.OFFSET_DELETE, group_id=GROUP, topics=[offset])
    assert await client.committed() == -1
    assert await deleted() == ErrorCode.NONE
    assert await deleted() == ErrorCode.GROUP_ID_NOT_FOUND


async def test_requests_that_cannot_be_answered_say_why(client):
    found = await client.ask(ApiKey.FIND_COORDINATOR, key="transfers", key_type=2)
    assert found["error_code"] == ErrorCode.INVALID_REQUEST
    assert "share groups" in found["error_message"]
    assert (await client.join(group_id=""))["error_code"] == ErrorCode.INVALID_GROUP_ID
    assert await client.commit(1, "no such topic") == ErrorCode.INVALID_TOPIC_EXCEPTION
    assert await client.commit(1, "missing") == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert await client.commit(1, partition=9) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_a_member_goes_to_the_new_coordinator_if_the_old_one_has_not_read_its_group_yet(client, monkeypatch):
    """Its connection would stay open without an answer, and a rebalance may take minutes."""

    async def released_meanwhile(self):
        self.shard.release("it moves")
        await asyncio.Event().wait()

    with monkeypatch.context() as moving:
        moving.setattr(state_table.StateLog, "load", released_meanwhile)
        assert (await client.join())["error_code"] == ErrorCode.NOT_COORDINATOR


async def test_others_are_served_while_a_coordinator_takes_over_many_groups(client, broker, monkeypatch):
    monkeypatch.setattr(group_shard, "LOADED_AT_ONCE", 10)
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    offset = encode_offset(GroupOffset("public/default/orders", 0, 5))
    await groups._state.put({offset_key(f"console-{number}", 1): offset for number in range(100)})
    broker.served.release(groups.shard, "lost")
    read = state_table.StateLog.load
    turns = []

    async def load(state):
        await read(state)
        turns.append(0)

    monkeypatch.setattr(state_table.StateLog, "load", load)
    loading = asyncio.create_task(broker.protocols[0]._coordinator.groups(GROUP))
    while not loading.done():
        await asyncio.sleep(0)
        if turns:
            turns[0] += 1
    assert len((await loading).groups) == 100
    assert turns[0] >= 20, "once for 10 offsets, and once for 10 groups"


async def test_members_stay_while_their_coordinator_reads_its_groups(client, monkeypatch):
    """Java's consumer ends for good if SyncGroup is answered that it does, and aiokafka's at a heartbeat, too."""
    await client.enter()
    with monkeypatch.context() as reading:
        reading.setattr(coordinator, "LOAD_S", 0.0)
        assert (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE
        assert (await client.sync())["error_code"] == ErrorCode.REBALANCE_IN_PROGRESS
        assert (await client.join())["error_code"] == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        assert await client.commit(5) == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert await client.commit(5) == ErrorCode.NONE


async def test_offsets_that_are_being_committed_are_not_forgotten(client, broker):
    assert await client.commit(5) == ErrorCode.NONE
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    (shard_id,) = groups.groups[GROUP].offsets
    groups._served_before_us += 2 * group_shard.KEEP_US
    new = {shard_id: GroupOffset("public/default/orders", 0, 6)}
    committing = asyncio.create_task(groups.commit(GROUP, "", None, -1, new))
    await asyncio.sleep(0)
    groups._forget()
    assert await committing == ErrorCode.NONE
    broker.served.release(groups.shard, "lost")
    assert await client.committed() == 6


async def test_offsets_that_are_deleted_while_they_are_being_committed_do_not_come_back(client, broker):
    """The program would go on from there, instead of where `auto.offset.reset` says."""
    assert await client.commit(5) == ErrorCode.NONE
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    (shard_id,) = groups.groups[GROUP].offsets
    new = {shard: GroupOffset("public/default/orders", 0, 6) for shard in (shard_id, shard_id + 1)}
    committing = asyncio.create_task(groups.commit(GROUP, "", None, -1, new))
    await asyncio.sleep(0)
    await groups.delete(GROUP)
    assert await committing == ErrorCode.NONE
    assert GROUP not in groups.groups
    broker.served.release(groups.shard, "lost")
    assert GROUP not in (await broker.protocols[0]._coordinator.groups(GROUP)).groups


async def test_a_commit_does_not_hold_up_heartbeats_while_bookies_do_not_answer(client, monkeypatch):
    await client.enter()
    with monkeypatch.context() as slow:
        slow.setattr(group_shard, "COMMIT_S", 0.0)
        assert await client.commit(5) == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE
    assert await client.commit(6) == ErrorCode.NONE
    assert await client.committed() == 6


async def test_commits_that_wait_together_do_not_hold_up_heartbeats_either(cluster, client, broker, monkeypatch):
    """librdkafka commits at each interval, also before it has the answer to the last commit."""
    await client.enter()
    cluster.disk.clear()
    with monkeypatch.context() as slow:
        slow.setattr(group_shard, "COMMIT_S", 0.0)
        assert await client.commit(5) == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    monkeypatch.setattr(group_shard, "COMMIT_S", 2 * PATIENCE_S)
    assert await client.commit(6) == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    assert len(groups._state._waiting) == 1, "clients repeat it for as long as bookies do not answer"
    cluster.disk.set()
    while await client.commit(7) != ErrorCode.NONE:
        pass
    assert await client.committed() == 7


async def test_the_length_of_a_group_id_is_limited(client):
    joined = await client.join(group_id="g" * (GROUP_LENGTH_MAX + 1))
    assert joined["error_code"] == ErrorCode.INVALID_GROUP_ID


@pytest.mark.parametrize("epoch", [-1, 0, 2])
async def test_a_committed_leader_epoch_is_returned_with_its_offset(client, epoch):
    partition = {"partition_index": 0, "committed_offset": 5, "committed_leader_epoch": epoch}
    topics = [{"name": "orders", "partitions": [partition]}]
    await client.ask(ApiKey.OFFSET_COMMIT, group_id=GROUP, member_id="", topics=topics)
    asked = [{"name": "orders", "partition_indexes": [0]}]
    (found,) = (await client.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=asked))["topics"][0][
        "partitions"
    ]
    assert found.items() >= partition.items()


async def test_a_group_is_described_with_its_authorized_operations_on_request(client):
    for is_requested, operations in ((True, 1 << 3 | 1 << 6 | 1 << 8), (False, -(1 << 31))):
        found = await client.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP], include_authorized_operations=is_requested)
        assert found["groups"][0]["authorized_operations"] == operations
