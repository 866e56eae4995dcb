"""Kafka groups continue at the other cluster without skipping a message, although the offsets differ there."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from magnetar.broker_api.groups import group_of, subscription_of
from magnetar.catalog.internal_topics import KAFKA_GROUP_SHARDS
from magnetar.client import EARLIEST, LATEST, Client, NotPrimary
from magnetar.kafka.groups.mirror import GroupMirror
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.rpc import RpcError
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import add_peers, paired, restore_backup, until
from testing.geo_links import restart
from testing.geo_subscriptions import trim
from testing.geo_world import Regions, Site, two_regions
from testing.kafka_client import GROUP, GroupClient, IncrementalClient
from testing.kafka_offsets_view import VIEW, ViewReader

pytestmark = pytest.mark.usefixtures("deleting_finished")

NAMESPACE = "public/default"
TOPIC = "public/default/orders"
NO_OFFSET = -1


class Side:
    """A cluster with a native client, and the address of its Kafka port."""

    def __init__(self, site: Site, client: Client) -> None:
        self.site, self.client, self.geo = site, client, client.admin.geo

    @property
    def kafka(self) -> str:
        return self.site.broker.protocols[0].address

    async def publish(self, *numbers: int) -> None:
        async with self.client.producer(TOPIC) as producer:
            await producer.send_many([b"%d" % number for number in numbers])

    async def stored(self) -> list[int]:
        async with self.client.reader(TOPIC, stop=LATEST) as reader:
            return [int(message.payload) async for message in reader]

    @asynccontextmanager
    async def member(self) -> AsyncIterator[GroupClient]:
        async with GroupClient(self.kafka) as member:
            await member.ask(ApiKey.FIND_COORDINATOR, version=2, key=GROUP, key_type=0)
            yield member

    async def commit(self, offset: int) -> ErrorCode:
        async with self.member() as member:
            return ErrorCode(await member.commit(offset))

    async def committed(self) -> int:
        async with self.member() as member:
            return await member.committed()

    async def settle(self) -> None:
        """Waits until the standby has all messages and commits."""

        async def has_drained() -> bool:
            with suppress(RpcError):  # The shards of a killed broker are still being taken over.
                await self.site.broker.geo.groups.drain(NAMESPACE)
                return (await self.geo.status(NAMESPACE)).is_caught_up
            return False

        await until(has_drained)


@pytest.fixture
async def regions(tmp_path: Path) -> AsyncIterator[Regions]:
    async with two_regions(tmp_path, kafka_listen="127.0.0.1:0") as started:
        yield started


async def peers(regions: Regions) -> tuple[Side, Side]:
    await add_peers(regions)
    return Side(regions.east, await regions.east.client()), Side(regions.west, await regions.west.client())


@pytest.fixture
async def sides(regions: Regions) -> tuple[Side, Side]:
    """Each side has published before replication began, so that a message has different offsets in the two."""
    east, west = await peers(regions)
    for side in (east, west):
        await side.client.admin.topics.create(TOPIC, partitions=1)
    await east.publish(0, 1)
    await west.publish(100, 101, 102)
    await east.geo.enable(NAMESPACE, "west", merge=True)
    await east.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    await east.publish(*range(2, 10))
    await east.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    assert await east.stored() == [0, 1, 100, 101, 102, *range(2, 10)]
    assert await west.stored() == [100, 101, 102, *range(10)]
    return east, west


async def fail_over(regions: Regions, side: Side) -> None:
    regions.cut()
    await side.geo.failover(NAMESPACE)


def test_any_group_id_has_a_subscription_of_its_own() -> None:
    groups = ["billing", "a/b", "a b", "-billing", "é" * 1000, "x" * 249]
    names = [subscription_of(group) for group in groups]
    assert len(set(names)) == len(groups)
    assert [group_of(name) for name in (*names, "billing")] == ["billing", *[None] * len(groups)]


async def test_a_group_resumes_at_its_first_unprocessed_message(regions: Regions, sides: tuple[Side, Side]) -> None:
    east, west = sides
    assert await east.commit(3) is ErrorCode.NONE  # After the messages 0, 1 and 100.
    await east.settle()
    await fail_over(regions, west)
    assert await west.committed() == 1


async def test_a_switch_copies_a_commit_that_was_made_just_before(sides: tuple[Side, Side]) -> None:
    east, west = sides
    assert await east.commit(7) is ErrorCode.NONE
    await east.geo.switch(NAMESPACE, "west")
    assert await west.committed() == 7
    assert await east.commit(8) is ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert await west.commit(11) is ErrorCode.NONE
    await west.geo.switch(NAMESPACE, "east")
    assert await east.committed() == 11


async def test_the_replication_factor_and_the_view_of_commits_follow_a_switch(sides: tuple[Side, Side]) -> None:
    east, west = sides
    asked = [{"name": "orders", "partitions": [{"partition_index": 0, "replicas": [1]}]}]
    async with east.member() as at_east, west.member() as at_west:
        for member, code in ((at_west, ErrorCode.POLICY_VIOLATION), (at_east, ErrorCode.NONE)):
            response = await member.ask(ApiKey.ALTER_PARTITION_REASSIGNMENTS, topics=asked)
            assert response["responses"][0]["partitions"][0]["error_code"] == code
        assert await at_east.commit(3, VIEW) == ErrorCode.NONE
        assert await east.commit(7) is ErrorCode.NONE
        await east.geo.switch(NAMESPACE, "west")
        assert (await west.site.broker.topics.get(TOPIC)).replication_factor == 1
        assert await west.committed() == 7
        assert await ViewReader(at_east).read() == []
        assert await ViewReader(at_west).read() == [(GROUP, "orders", 0, 7)]
        assert (await at_east.committed(VIEW), await at_west.committed(VIEW)) == (3, -1)


async def test_a_reset_is_copied_even_if_the_coordinator_fails_right_after_it(
    regions: Regions, sides: tuple[Side, Side], monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = sides
    monkeypatch.setattr("magnetar.kafka.groups.mirror.COLLECT_S", 3600.0)
    await east.commit(12)
    await east.settle()
    await east.commit(6)
    await regions.east.kill(killed := regions.east.broker)
    await regions.east.end_session(killed)
    await regions.east.start_broker("broker1", kafka_listen="127.0.0.1:0")
    east = Side(regions.east, await regions.east.client())
    await east.settle()
    await fail_over(regions, west)
    assert await west.committed() == 6


async def test_the_admin_api_resets_offsets_only_at_the_primary(sides: tuple[Side, Side]) -> None:
    east, west = sides
    await east.commit(12)
    await east.client.admin.subscriptions.reset_offsets(TOPIC, GROUP, 6)
    await east.geo.switch(NAMESPACE, "west")
    assert await west.committed() == 6
    with pytest.raises(NotPrimary):
        await east.client.admin.subscriptions.reset_offsets(TOPIC, GROUP, EARLIEST)
    await west.client.admin.subscriptions.reset_offsets(TOPIC, GROUP, shift=2)
    await west.geo.switch(NAMESPACE, "east")
    assert await east.committed() == 8


async def test_the_status_counts_a_commit_that_is_not_mirrored_yet(
    sides: tuple[Side, Side], monkeypatch: pytest.MonkeyPatch
) -> None:
    east, _ = sides
    monkeypatch.setattr("magnetar.kafka.groups.mirror.COLLECT_S", 3600.0)
    await east.commit(5)
    assert not (await east.geo.status(NAMESPACE)).is_caught_up


async def test_the_status_is_unknown_until_a_new_coordinator_has_looked_for_commits(
    regions: Regions, sides: tuple[Side, Side], monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = sides
    may_review, review = asyncio.Event(), GroupMirror.review

    async def held_review(mirror: GroupMirror, **options: bool) -> None:
        await may_review.wait()
        await review(mirror, **options)

    await east.commit(6)
    await east.settle()
    with monkeypatch.context() as patch:
        patch.setattr("magnetar.kafka.groups.mirror.COLLECT_S", 3600.0)
        await east.commit(12)
        await regions.east.kill(killed := regions.east.broker)
    await regions.east.end_session(killed)
    monkeypatch.setattr(GroupMirror, "review", held_review)
    await regions.east.start_broker("broker1", kafka_listen="127.0.0.1:0")
    east = Side(regions.east, await regions.east.client())
    assert len(await east.stored()) == 13
    status = await east.geo.status(NAMESPACE)
    assert (status.is_caught_up, status.outgoing.backlog.unknown_shards) == (False, KAFKA_GROUP_SHARDS)
    may_review.set()
    await east.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    await fail_over(regions, west)
    assert await west.committed() == 12


async def test_a_commit_beyond_the_end_acknowledges_no_later_message(
    regions: Regions, sides: tuple[Side, Side]
) -> None:
    east, west = sides
    await east.commit(1000)
    await east.settle()
    await east.publish(10, 11)
    await east.settle()
    await fail_over(regions, west)
    assert await west.committed() == 13


async def test_an_unknown_group_starts_at_the_beginning_after_a_failover(
    regions: Regions, sides: tuple[Side, Side]
) -> None:
    east, west = sides
    assert await east.committed() == NO_OFFSET
    regions.cut()
    await east.commit(5)
    await west.geo.failover(NAMESPACE)
    assert await west.committed() == 0


async def test_a_former_primary_does_not_serve_its_old_offsets(regions: Regions, sides: tuple[Side, Side]) -> None:
    east, west = sides
    await east.commit(12)
    await east.geo.switch(NAMESPACE, "west")
    await west.commit(6)
    await west.geo.switch(NAMESPACE, "east")
    assert await east.committed() == 6


async def test_a_deleted_group_stays_deleted_at_both_clusters(sides: tuple[Side, Side]) -> None:
    east, west = sides
    await east.commit(7)
    await east.settle()
    async with east.member() as member:
        deleted = await member.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP])
        assert deleted["results"][0]["error_code"] == ErrorCode.NONE
    assert await east.committed() == NO_OFFSET
    await east.geo.switch(NAMESPACE, "west")
    assert await west.committed() == NO_OFFSET


async def test_the_standby_serves_only_local_groups(sides: tuple[Side, Side]) -> None:
    east, west = sides
    async with west.member() as classic, IncrementalClient(west.kafka, "one") as incremental:
        assert (await classic.join())["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED
        assert await incremental.beat() is ErrorCode.GROUP_AUTHORIZATION_FAILED
        assert "standby" in incremental.response["error_message"]
        asked = [{"name": "orders", "partition_indexes": [0]}]
        fetched = await classic.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=asked)
        assert fetched["error_code"] == ErrorCode.GROUP_AUTHORIZATION_FAILED

    await east.client.admin.namespaces.policy(NAMESPACE, geo_subscriptions="other-*")
    async with asyncio.timeout(PATIENCE_S):
        while await west.commit(2) is not ErrorCode.NONE:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert await east.commit(9) is ErrorCode.NONE
    await east.geo.switch(NAMESPACE, "west")
    assert (await east.committed(), await west.committed()) == (9, 2)


async def test_a_member_that_slept_through_two_switches_must_join_again(sides: tuple[Side, Side]) -> None:
    east, west = sides
    async with east.member() as member:
        await member.enter()
        await member.commit(6)
        await east.geo.switch(NAMESPACE, "west")
        await west.commit(12)
        await west.geo.switch(NAMESPACE, "east")
        assert await member.commit(7) == ErrorCode.UNKNOWN_MEMBER_ID
        assert await member.committed() == 12


async def test_commits_wait_during_a_switch(
    regions: Regions, sides: tuple[Side, Side], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.kafka.groups.failover.SWITCH_S", 0.01)
    east, west = sides
    await east.commit(6)
    await east.settle()
    may_send = asyncio.Event()

    async def hold_messages(method: str, _request: bytes, call: Callable[[], Awaitable[bytes]]) -> bytes:
        if method == "Replicate":
            await may_send.wait()
        return await call()

    regions.east.link.intercept = hold_messages
    await east.publish(10)
    switching = asyncio.create_task(east.geo.switch(NAMESPACE, "west"))
    await eventually(lambda: regions.east.record(NAMESPACE).phase.name == "DRAINING")
    assert await east.commit(8) is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    monkeypatch.setattr("magnetar.kafka.groups.failover.SWITCH_S", PATIENCE_S)
    committing = asyncio.create_task(east.commit(8))
    may_send.set()
    await switching
    assert await committing is ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert await west.committed() == 6


async def is_released(sides: tuple[Side, Side]) -> bool:
    records = [await side.site.broker.topics.subscriptions.all(f"{NAMESPACE}/orders", hidden=True) for side in sides]
    return not any(record.geo for some in records for record in some)


@pytest.mark.parametrize("offset", [5, 9], ids=["reset", "advanced"])
async def test_a_group_switches_after_replication_was_turned_off_and_on(sides: tuple[Side, Side], offset: int) -> None:
    east, west = sides
    assert await east.commit(7) is ErrorCode.NONE
    await east.settle()
    await east.geo.disable(NAMESPACE)
    await until(lambda: is_released(sides))
    assert await east.commit(offset) is ErrorCode.NONE
    await east.geo.enable(NAMESPACE, "west", merge=True)
    await east.settle()
    assert await east.committed() == offset
    verified = await east.geo.verify(NAMESPACE, max_lag=PATIENCE_S)
    assert (verified.differences, verified.compared["subscription"]) == ((), 1)
    assert verified.unreplicated_subscriptions == ()
    await east.geo.switch(NAMESPACE, "west")
    assert await west.committed() == offset


async def test_offsets_from_before_replication_fail_over(regions: Regions) -> None:
    east, west = await peers(regions)
    await east.client.admin.topics.create(TOPIC, partitions=1)
    await east.publish(*range(10))
    await east.commit(4)
    await east.geo.enable(NAMESPACE, "west")
    await east.settle()
    assert await east.committed() == 4
    await fail_over(regions, west)
    assert await west.committed() == 4


@pytest.mark.process
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_librdkafka_is_told_to_leave_and_continues_at_the_new_primary(
    sides: tuple[Side, Side], protocol: str
) -> None:
    from confluent_kafka import Consumer

    east, west = sides

    def consumer_at(side: Side, reset: str) -> Any:
        settings = {"group.id": GROUP, "group.protocol": protocol, "enable.auto.commit": False, "log_level": 0}
        consumer = Consumer({"bootstrap.servers": side.kafka, "auto.offset.reset": reset, **settings})
        consumer.subscribe(["orders"])
        return consumer

    def take(consumer: Any, count: int) -> list[int]:
        messages = consumer.consume(count, PATIENCE_S)
        consumer.commit(messages[-1], asynchronous=False)
        return [int(message.value()) for message in messages]

    def next_error(consumer: Any) -> str:
        while (message := consumer.poll(PATIENCE_S)).error() is None:
            pass
        return message.error().str()

    old = consumer_at(east, "earliest")
    try:
        assert await asyncio.to_thread(take, old, 7) == [0, 1, 100, 101, 102, 2, 3]
        await east.geo.switch(NAMESPACE, "west")
        assert "Group authorization failed" in await asyncio.to_thread(next_error, old)
    finally:
        await asyncio.to_thread(old.close)
    new = consumer_at(west, "latest")
    try:
        assert await asyncio.to_thread(take, new, 6) == [4, 5, 6, 7, 8, 9]
    finally:
        await asyncio.to_thread(new.close)


async def test_a_group_fails_over_although_the_first_messages_were_deleted(regions: Regions) -> None:
    east, west = await peers(regions)
    await east.client.admin.topics.create(TOPIC, partitions=1)
    await east.publish(*range(10))
    async with east.member() as member:
        partitions = [{"partition_index": 0, "offset": 6}]
        await member.ask(ApiKey.DELETE_RECORDS, topics=[{"name": "orders", "partitions": partitions}], timeout_ms=9000)
    await east.geo.enable(NAMESPACE, "west")
    await east.commit(8)
    await east.settle()
    await fail_over(regions, west)
    assert (await west.stored())[await west.committed()] == 8


@pytest.mark.process
async def test_transactional_commits_in_many_partitions_fail_over_between_several_brokers(tmp_path: Path) -> None:
    from confluent_kafka import Consumer, Producer, TopicPartition

    partitions = range(8)
    settings = {"group.id": "a group/with any name", "log_level": 0}

    def write(bootstrap: str) -> None:
        """Each partition gets three aborted messages and five committed ones, of which the group processes two."""
        consumer = Consumer({"bootstrap.servers": bootstrap, **settings})
        producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "one", "log_level": 0})
        producer.init_transactions(PATIENCE_S)
        for count, offset, is_committed in ((3, 1, False), (5, 5, True), (0, 7, False)):
            producer.begin_transaction()
            for partition, number in product(partitions, range(count)):
                producer.produce("orders", b"%d" % number, partition=partition)
            producer.flush(PATIENCE_S)
            offsets = [TopicPartition("orders", partition, offset) for partition in partitions]
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), PATIENCE_S)
            (producer.commit_transaction if is_committed else producer.abort_transaction)(PATIENCE_S)
        consumer.close()

    def committed(bootstrap: str) -> list[int]:
        consumer = Consumer({"bootstrap.servers": bootstrap, **settings})
        try:
            asked = [TopicPartition("orders", partition) for partition in partitions]
            return [one.offset for one in consumer.committed(asked, PATIENCE_S)]
        finally:
            consumer.close()

    async with two_regions(tmp_path, brokers=2, kafka_listen="127.0.0.1:0") as regions:
        east, west = await peers(regions)
        await east.client.admin.topics.create(TOPIC, partitions=len(partitions))
        await east.geo.enable(NAMESPACE, "west")
        await asyncio.to_thread(write, east.kafka)
        await east.geo.switch(NAMESPACE, "west")
        assert await asyncio.to_thread(committed, west.kafka) == [2] * len(partitions)


@pytest.mark.process
async def test_enabling_replication_keeps_the_offsets_of_an_open_transaction(regions: Regions) -> None:
    from confluent_kafka import Consumer, Producer, TopicPartition

    east, west = await peers(regions)
    await east.client.admin.topics.create(TOPIC, partitions=1)
    await east.publish(*range(10))
    await east.commit(2)
    consumer = Consumer({"bootstrap.servers": east.kafka, "group.id": GROUP, "log_level": 0})
    producer = Producer({"bootstrap.servers": east.kafka, "transactional.id": "one", "log_level": 0})
    try:
        await asyncio.to_thread(producer.init_transactions, PATIENCE_S)
        producer.begin_transaction()
        offsets, group = [TopicPartition("orders", 0, 6)], consumer.consumer_group_metadata()
        await asyncio.to_thread(producer.send_offsets_to_transaction, offsets, group, PATIENCE_S)
        await east.geo.enable(NAMESPACE, "west")
        await paired(regions, TOPIC)
        async with east.member() as member:
            await member.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=None)
        await asyncio.to_thread(producer.commit_transaction, PATIENCE_S)
    finally:
        await asyncio.to_thread(consumer.close)
    await east.settle()
    assert await east.committed() == 6
    await fail_over(regions, west)
    assert await west.committed() == 6


async def test_a_new_group_has_no_offsets_if_only_the_link_is_down(regions: Regions, sides: tuple[Side, Side]) -> None:
    east, _ = sides
    regions.cut()
    await east.client.admin.topics.create("refunds", partitions=1)
    async with east.member() as member:
        assert await member.committed("refunds") == NO_OFFSET


async def test_in_active_active_mode_a_group_is_local_unless_the_policy_names_it(regions: Regions) -> None:
    east, west = await peers(regions)
    await east.client.admin.topics.create(TOPIC, partitions=1)
    await east.geo.enable(NAMESPACE, "west", mode="active-active")
    await east.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    regions.cut()
    await east.publish(0, 1)
    await west.publish(100, 101)
    regions.cut(False)
    await east.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    assert (await east.stored(), await west.stored()) == ([0, 1, 100, 101], [100, 101, 0, 1])
    assert await west.commit(4) is ErrorCode.NONE
    assert await east.commit(3) is ErrorCode.NONE
    await east.client.admin.namespaces.policy(NAMESPACE, geo_subscriptions=[GROUP])

    async def is_refused() -> bool:
        return await west.commit(4) is ErrorCode.GROUP_AUTHORIZATION_FAILED

    await until(is_refused)
    await east.settle()
    await fail_over(regions, west)
    assert await west.committed() == 1  # East has not processed the message 101, whatever west had committed.


async def test_a_group_that_was_deleted_while_replication_was_off_stays_deleted(sides: tuple[Side, Side]) -> None:
    east, west = sides
    assert await east.commit(7) is ErrorCode.NONE
    await east.settle()
    await east.geo.disable(NAMESPACE)
    await until(lambda: is_released(sides))
    async with east.member() as member:
        deleted = await member.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP])
        assert deleted["results"][0]["error_code"] == ErrorCode.NONE
    await east.geo.enable(NAMESPACE, "west", merge=True)
    await east.settle()
    assert await east.committed() == NO_OFFSET
    await east.geo.switch(NAMESPACE, "west")
    assert await west.committed() == NO_OFFSET


@pytest.mark.parametrize("forgets", [False, True], ids=["old offsets remain", "old offsets are removed"])
async def test_a_group_switches_back_to_a_reseeded_topic(
    sides: tuple[Side, Side], monkeypatch: pytest.MonkeyPatch, forgets: bool
) -> None:
    monkeypatch.setattr("magnetar.kafka.groups.failover.GroupFailover._adopt_all", lambda _: asyncio.sleep(0))
    east, west = sides
    assert await east.commit(6) is ErrorCode.NONE
    await east.geo.switch(NAMESPACE, "west")
    assert await west.commit(9) is ErrorCode.NONE
    await east.geo.reseed(TOPIC, accept_loss=True)
    await paired(Regions(east.site, west.site), TOPIC)
    await west.settle()
    await west.geo.switch(NAMESPACE, "east")
    await east.settle()
    if forgets:
        await (await east.site.broker.protocols[0]._coordinator.groups(GROUP))._forget_deleted()
        await east.settle()
    assert await east.committed() == 9


@pytest.mark.usefixtures("prompt_reports")
@pytest.mark.parametrize("at_standby", [False, True])
async def test_a_group_does_not_return_to_messages_that_one_cluster_deleted_before_it_read_them(
    sides: tuple[Side, Side], at_standby: bool
) -> None:
    east, west = sides
    deleting, keeping = (west, east) if at_standby else sides
    assert await east.commit(6) is ErrorCode.NONE
    await east.settle()
    [shard] = deleting.site.broker.served.of_topic(TOPIC)
    await shard.log.delete_below(13)
    shard.log._appender.end_segment()
    await trim(shard)
    await east.publish(10, 11, 12)
    await eventually(lambda: shard.log.cursors[subscription_of(GROUP)].floor == 13)
    if at_standby:
        await east.settle()
        await east.geo.switch(NAMESPACE, "west")
    assert await deleting.commit(15) is ErrorCode.NONE
    await deleting.settle()
    await deleting.geo.switch(NAMESPACE, keeping.site.name)
    assert await keeping.committed() == 15


async def test_deleted_records_are_verified_while_a_subscription_keeps_them(sides: tuple[Side, Side]) -> None:
    east, west = sides
    await east.client.admin.subscriptions.create(TOPIC, "audit", start=EARLIEST)
    await east.settle()
    [shard] = west.site.broker.served.of_topic(TOPIC)
    await shard.log.delete_below(6)
    verified = await east.geo.verify(NAMESPACE, max_lag=PATIENCE_S)
    assert (verified.differences, verified.compared["message"]) == ((), 13)


async def restored_behind_its_group(site: Site) -> Side:
    """Returns a cluster whose topic ends at offset 2 after a restore, and whose group has committed offset 5."""
    side = Side(site, await site.client())
    await side.client.admin.topics.create(TOPIC, partitions=1)
    await side.publish(0, 1)
    assert await side.commit(2) is ErrorCode.NONE
    past = site.store.inner.snapshot()
    [shard] = site.broker.served.of_topic(TOPIC)
    shard.log._appender.end_segment()
    await eventually(lambda: shard.log.record.segments[0].messages == 2)
    await side.publish(2, 3, 4)
    assert await side.commit(5) is ErrorCode.NONE
    await restore_backup(site, past)
    await restart(site, crash=False, kafka_listen="127.0.0.1:0")
    return Side(site, await site.client())


@pytest.mark.parametrize("asks_first", [False, True])
async def test_a_group_resumes_at_the_restored_end_until_it_commits_again(regions: Regions, asks_first: bool) -> None:
    east = await restored_behind_its_group(regions.east)
    if asks_first:
        assert await east.committed() == 2
    await east.publish(*range(100, 106))
    assert (await east.stored(), await east.committed()) == ([0, 1, *range(100, 106)], 2)
    assert await east.commit(5) is ErrorCode.NONE
    await restart(regions.east, crash=False, kafka_listen="127.0.0.1:0")
    assert await east.committed() == 5


@pytest.mark.parametrize("asks_first", [False, True])
async def test_a_restore_by_an_older_version_lowers_offsets_too(
    regions: Regions, monkeypatch: pytest.MonkeyPatch, asks_first: bool
) -> None:
    monkeypatch.setattr("magnetar.metadata.cluster.backup.with_restore", lambda *_: ())
    east = await restored_behind_its_group(regions.east)
    if not asks_first:
        await east.publish(*range(100, 106))
    assert await east.committed() == 2


@pytest.mark.parametrize("is_inherited", [False, True])
async def test_a_restore_removes_no_member_that_joined_later(regions: Regions, is_inherited: bool) -> None:
    """The commit does not follow an OffsetFetch on its connection, like that of a transactional producer."""
    east = await restored_behind_its_group(regions.east)
    async with east.member() as member:
        await member.join(session_timeout_ms=600_000)
        await member.sync()
    if is_inherited:
        await restart(regions.east, crash=False, kafka_listen="127.0.0.1:0")
    assert await east.committed() == 2
    async with east.member() as producer:
        producer.member_id, producer.generation = member.member_id, member.generation
        assert await producer.commit(2) == ErrorCode.NONE


async def test_an_offset_beyond_the_restored_end_acknowledges_no_new_message_at_the_peer(regions: Regions) -> None:
    await restored_behind_its_group(regions.east)
    east, west = await peers(regions)
    await east.publish(*range(100, 106))
    await east.geo.enable(NAMESPACE, "west")
    await east.settle()
    await east.geo.switch(NAMESPACE, "west")
    assert await west.committed() == 2


@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_group_resumes_at_the_standby_after_replication_has_ended(
    regions: Regions, sides: tuple[Side, Side], is_cut: bool
) -> None:
    east, west = sides
    assert await east.commit(3) is ErrorCode.NONE  # After the messages 0, 1 and 100.
    await east.settle()
    regions.cut(is_cut)
    await west.geo.disable(NAMESPACE)
    assert await west.committed() == 1
    assert await west.commit(0) is ErrorCode.NONE
    assert await west.committed() == 0


@pytest.mark.parametrize("ending", ["expires", "is deleted"])
@pytest.mark.parametrize("scope", ["namespace", "topic"])
async def test_a_subscription_that_replication_has_left_revives_no_group(
    sides: tuple[Side, Side], scope: str, ending: str
) -> None:
    east, _ = sides
    assert await east.commit(7) is ErrorCode.NONE
    await east.settle()
    await (east.geo.disable(NAMESPACE) if scope == "namespace" else east.client.admin.topics.policy(TOPIC, geo="off"))
    await until(lambda: is_released(sides))
    for side in sides:
        assert await side.committed() == 7
        if ending == "expires":
            groups = await side.site.broker.protocols[0]._coordinator.groups(GROUP)
            await groups._forget_deleted()
            await groups.delete(GROUP)
        else:
            async with side.member() as member:
                await member.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP])
        assert await side.committed() == NO_OFFSET
