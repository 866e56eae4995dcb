"""The admin API resets a group's offsets as Kafka's tools do, and applies exactly what its dry run returned."""

import json

import pytest

from magnetar.client import (
    EARLIEST,
    LATEST,
    InvalidArgument,
    OffsetChange,
    OperationRefused,
    SubscriptionNotFound,
    connect,
)
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.text.offset_changes import effect
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_client import GROUP, GroupClient, IncrementalClient


@pytest.fixture
async def reset(client, native):
    """Resets the group, which has read 4 of the 10 messages, and returns its new offsets."""
    assert await client.commit(4) == ErrorCode.NONE
    async with native.producer("orders") as producer:
        await producer.send_many([b"order"] * 10)

    async def reset(*to, **options):
        return await native.admin.subscriptions.reset_offsets("orders", GROUP, *to, **options)

    return reset


async def delete_records(client, offset):
    topics = [{"name": "orders", "partitions": [{"partition_index": 0, "offset": offset}]}]
    response = await client.ask(ApiKey.DELETE_RECORDS, topics=topics, timeout_ms=int(PATIENCE_S * 1000))
    assert response["topics"][0]["partitions"][0]["low_watermark"] == offset


async def test_a_target_outside_the_partition_becomes_its_nearest_end(client, reset):
    await delete_records(client, 2)
    assert await reset(LATEST, dry_run=True) == (OffsetChange(0, 4, 10, 2, 10),)
    assert await client.committed() == 4
    for options, offset in [
        ({"shift": 3}, 7), ({"shift": -1}, 6), ({"shift": -100}, 2), ({"shift": 100}, 10), ({"to": 0}, 2),
        ({"to": 5}, 5), ({"to": 11}, 10), ({"to": EARLIEST}, 2), ({"to": LATEST}, 10),
    ]:  # fmt: skip
        [change] = await reset(**options)
        assert (change.after, await client.committed()) == (offset, offset), options


async def test_a_plan_is_applied_exactly_and_can_be_repeated(client, native, reset):
    latest = await reset(LATEST, dry_run=True)
    async with native.producer("orders") as producer:
        await producer.send(b"published after the preview")
    await reset(plan=latest, dry_run=True)
    assert await client.committed() == 4
    for _ in range(2):
        assert await reset(plan=latest) == (OffsetChange(0, 4, 10, 0, 11),)
        assert await client.committed() == 10


async def test_an_outdated_plan_is_refused(client, reset):
    plan = await reset(EARLIEST, dry_run=True)
    await client.commit(5)
    with pytest.raises(OperationRefused, match="partition 0 has changed since the preview"):
        await reset(plan=plan)
    plan = await reset(EARLIEST, dry_run=True)
    await delete_records(client, 1)
    with pytest.raises(OperationRefused, match="does not have offset 0 any more"):
        await reset(plan=plan)
    assert await client.committed() == 5


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_a_group_with_members_is_refused(client, bootstrap, reset, protocol):
    plan = await reset(EARLIEST, dry_run=True)
    async with IncrementalClient(bootstrap, "one") as incremental:
        await (client.enter() if protocol == "classic" else incremental.beat_until(1))
        for options in ({"plan": plan}, {"to": EARLIEST, "dry_run": True}):
            with pytest.raises(OperationRefused, match="it has 1 member: stop its consumers first"):
                await reset(**options)
    assert await client.committed() == 4


async def test_only_the_selected_partitions_change(client, native, reset):
    await native.admin.topics.add_partitions("orders", total=3)
    with pytest.raises(OperationRefused, match="no offset to shift in partition 1"):
        await reset(shift=1)
    assert await reset(EARLIEST, partitions=[2]) == (OffsetChange(2, None, 0, 0, 0),)
    assert [await client.committed(partition=one) for one in range(3)] == [4, -1, 0]
    for partitions, problem in ([3], "no partition 3"), ([], "is empty"), ([-1], "must be an integer"):
        with pytest.raises(InvalidArgument, match=problem):
            await reset(EARLIEST, partitions=partitions)


async def test_a_reset_creates_no_group(native, reset):
    subscriptions = native.admin.subscriptions
    await subscriptions.create("orders", "mailer")
    await native.admin.topics.create("shop/eu/orders")
    for topic, group in ("orders", "typo"), ("shop/eu/orders", GROUP):
        with pytest.raises(SubscriptionNotFound, match=r"has no offsets in this topic.*kafka-consumer-groups"):
            await subscriptions.reset_offsets(topic, group, EARLIEST)
    with pytest.raises(OperationRefused, match="subscriptions seek"):
        await subscriptions.reset_offsets("orders", "mailer", EARLIEST)
    with pytest.raises(InvalidArgument, match="is empty"):
        await subscriptions.reset_offsets("orders", "", EARLIEST)
    for options in {}, {"to": 1, "shift": 1}, {"to": "1:5"}, {"to": True}, {"plan": []}, {"plan": [1]}:
        with pytest.raises(InvalidArgument):
            await reset(**options)


async def test_the_audit_log_has_the_applied_offsets(cluster, reset, tmp_path):
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0", audit_file=str(tmp_path / "audit.log"))
    async with connect(other.address) as audited:
        await audited.admin.subscriptions.reset_offsets("orders", GROUP, shift=3)
    [request] = [json.loads(line)["request"] for line in (tmp_path / "audit.log").read_text().splitlines()]
    [change] = request["plan"]
    assert (request["subscription"], int(change["before"]), int(change["after"])) == (GROUP, 4, 7)


async def test_a_reset_reaches_other_brokers_and_outlasts_the_coordinator(cluster, broker, native, reset):
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(other.view.brokers()) == 2)
    async with connect(other.address) as elsewhere:
        await elsewhere.admin.subscriptions.reset_offsets("orders", GROUP, shift=3)
        await cluster.kill(broker)
        await cluster.end_session(broker)
        [change] = await elsewhere.admin.subscriptions.reset_offsets("orders", GROUP, LATEST, dry_run=True)
    async with GroupClient(other.protocols[0].address) as member:
        assert change.before == await member.committed() == 7


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        (20, 20, "no change"),
        (20, 25, "skips 5"),
        (20, 15, "reads 5 again"),
        (0, 15, "skips 5"),
        (0, 10, "reads 20"),
        (None, 10, "reads 20"),
        (None, 30, "skips 20"),
        (99, 25, "reads 5 again"),
    ],
)
def test_the_effect_counts_only_stored_offsets(before, after, text):
    assert effect(OffsetChange(0, before, after, 10, 30)) == text
