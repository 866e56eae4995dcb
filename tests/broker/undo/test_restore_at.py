"""A topic is restored to an earlier time, whatever has happened to it since."""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta

import pytest

from magnetar.broker.undo.new_shard import NewShard
from magnetar.client import EARLIEST, LATEST, AlreadyExists, InvalidArgument, OperationRefused, TopicNotFound
from magnetar.node.authorization import Caller
from magnetar.node.rpc import Context, RpcError
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from testing.broker_world import TOPIC, eventually
from testing.tier_world import URL

pytestmark = pytest.mark.usefixtures("deleting_finished")

NS = "public/default"


async def begun(client, producer, payload, message=None):
    """Stores a transaction's message and acknowledgement, and returns a function that commits or aborts it."""
    transaction, stored, commits = client.transaction(), asyncio.Event(), asyncio.get_running_loop().create_future()
    send = transaction._send

    async def paused(tag):
        await send(tag)
        stored.set()
        if not await commits:
            raise ZeroDivisionError

    async def run():
        with suppress(ZeroDivisionError):
            async with transaction:
                transaction.send(producer, payload, key="k0")
                if message is not None:
                    transaction.ack(message)

    async def end(outcome):
        commits.set_result(outcome == "commit")
        await task

    transaction._send, task = paused, asyncio.create_task(run())
    await stored.wait()
    return end


async def with_backlog(cluster):
    """Returns a time at which the subscription has acknowledged 0 to 4, and 5 to 19 are in two segments."""
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(10))
    await cluster.roll("t")
    await cluster.send("t", range(10, 20))
    await cluster.admin.subscriptions.skip("t", "s", count=5)
    return await cluster.moment()


async def test_a_deleted_topic_returns_with_its_subscription_offsets_and_times(cluster):
    topics, at = cluster.admin.topics, await with_backlog(cluster)

    async def messages():
        async with cluster.client.reader("t", stop=LATEST) as reader:
            return [(one.id.offset, one.publish_time, one.key, one.payload) async for one in reader]

    before = await messages()
    await topics.delete("t")
    await cluster.collect()
    planned = await topics.restore("t", at, dry_run=True)
    assert await topics.list() == []
    progress = []
    assert await topics.restore("t", at, on_progress=lambda *sizes: progress.append(sizes)) == planned
    assert (planned.messages, planned.subscriptions, planned.problems) == (20, ("s",), ())
    assert progress[-1] == (planned.size_bytes, planned.size_bytes)
    assert await messages() == before
    await cluster.send("t", [20])
    assert await cluster.backlog("t", "s", 16) == list(range(5, 21))
    assert (await cluster.admin.cluster.health(fresh=True)).problems == ()


MISTAKES = {
    "recreate": lambda t, s: [t.delete("t"), t.create("t")],
    "unsubscribe": lambda t, s: [s.delete("t", "s")],
    "seek": lambda t, s: [s.seek("t", "s", LATEST)],
    "skip": lambda t, s: [s.skip("t", "s", count=100)],
    "ttl": lambda t, s: [t.policy("t", ttl=1, allow_drop=True)],
}


@pytest.mark.parametrize("mistake", MISTAKES)
async def test_a_mistake_is_undone_after_the_messages_were_trimmed(cluster, mistake):
    at = await with_backlog(cluster)
    await cluster.admin.subscriptions.create("t", "other", start=LATEST)
    await cluster.roll("t")
    for call in MISTAKES[mistake](cluster.admin.topics, cluster.admin.subscriptions):
        await call
    await cluster.trimmed("t")
    await cluster.new_broker()
    await cluster.collect()
    await cluster.send("t", [20])
    with pytest.raises(AlreadyExists, match="--as public/default/t-restored"):
        await cluster.admin.topics.restore("t", at)
    assert (await cluster.admin.topics.restore("t", at, as_topic="u")).subscriptions == ("s",)
    wanted = list(range(5, 20 if mistake == "recreate" else 21))
    assert await cluster.backlog("u", "s", len(wanted)) == wanted
    await cluster.send("t", [21])


async def test_a_shard_from_after_the_undone_seek_delivers_in_order(cluster):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="stream")
    await cluster.send("t", [0], key="k")
    at = await cluster.moment()
    await cluster.admin.subscriptions.seek("t", "s", LATEST)
    await cluster.admin.topics.split("t")
    await cluster.send("t", [1], key="k")
    await cluster.admin.topics.restore("t", at, as_topic="u")
    async with cluster.client.stream_consumer("u", subscription="s") as consumer:
        for payload in (b"0", b"1"):
            message = await consumer.receive(timeout=20)
            assert message.payload == payload
            await consumer.ack(message)


async def compacted(cluster):
    await cluster.send("t", range(10), key="one")
    await cluster.roll("t")
    first = await cluster.stored()
    await cluster.send("t", range(10, 20), key="one")
    await cluster.roll("t")
    at = await cluster.moment()
    await cluster.admin.topics.policy("t", cleanup="compact")
    await cluster.admin.topics.compact("t", wait=True)
    assert await cluster.numbers("t") == [19]
    return at, min(first)


async def test_compaction_is_undone_and_not_repeated(cluster):
    at, _ = await compacted(cluster)
    later = await cluster.moment()
    await cluster.collect()
    await cluster.admin.topics.restore("t", at, as_topic="u")
    assert await cluster.numbers("u") == list(range(20))
    assert (await cluster.admin.topics.policy("u")).cleanup == "delete"
    await cluster.admin.topics.restore("t", later, as_topic="v")
    assert await cluster.numbers("v") == [19]


async def test_a_restored_topic_treats_repeats_as_before(cluster):
    await cluster.send("t", [0])
    settings = {"pulsar_deduplication": "on", "pulsar_schemas": "full"}
    before = await cluster.admin.topics.policy("t", idempotency_window="1d", **settings)
    at = await cluster.moment()
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", at)
    after = await cluster.admin.topics.policy("t")
    for name in ("idempotency_window", *settings):
        assert getattr(after, name) == getattr(before, name)


async def test_a_loss_is_named_and_must_be_accepted(cluster):
    at, oldest = await compacted(cluster)
    for bookie in cluster.bookies.values():
        assert await bookie.collector._delete(oldest, 0)
    planned = await cluster.admin.topics.restore("t", at, as_topic="u", dry_run=True)
    assert (planned.messages, planned.lost_messages) == (10, 10)
    assert "offsets 0 to 9" in planned.problems[0]
    with pytest.raises(OperationRefused, match="--accept-loss"):
        await cluster.admin.topics.restore("t", at, as_topic="u")
    assert await cluster.broker.topics.find("public/default/u") is None
    assert await cluster.admin.topics.restore("t", at, as_topic="u", accept_loss=True) == planned
    assert await cluster.numbers("u") == list(range(10, 20))


async def test_a_deleted_topic_whose_data_is_gone_is_never_restored_silently(cluster):
    at = await with_backlog(cluster)
    await cluster.admin.topics.delete("t")
    await cluster.fill_disks(0.91)
    await cluster.collect()
    await cluster.fill_disks(0.1)
    found = await cluster.admin.topics.restore("t", at, accept_loss=True)
    assert (found.messages, found.lost_messages, len(found.problems)) == (0, 10, 3)
    await cluster.send("t", [20])
    assert await cluster.backlog("t", "s", 1) == [20]


async def test_an_open_ledger_needs_only_enough_bookies_to_find_its_end(cluster):
    at = await with_backlog(cluster)
    await cluster.admin.topics.delete("t")
    await cluster.moment()
    cluster.cut = {"bookie0", "bookie1"}
    planned = await cluster.admin.topics.restore("t", at, dry_run=True)
    assert any("unknown number of messages" in problem for problem in planned.problems)
    cluster.cut = {"bookie0"}
    assert (await cluster.admin.topics.restore("t", at)).problems == ()
    assert await cluster.numbers("t") == list(range(20))


async def test_only_committed_messages_and_acknowledgements_return(cluster):
    client = cluster.client
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", [0])

    async with client.producer("t") as producer, client.queue_consumer("t", subscription="s") as queue:
        await (await begun(client, producer, b"1"))("abort")
        end = await begun(client, producer, b"2", await queue.receive(timeout=20))
        at = await cluster.moment()
        await end("commit")
        await (await begun(client, producer, b"3"))("abort")
        await producer.send(b"4")
        await eventually(
            lambda: not any(one.log.transactions.parts for one in cluster.broker.served.of_topic(f"{NS}/t"))
        )
        await cluster.roll("t")
    await cluster.admin.subscriptions.seek("t", "s", LATEST)
    await cluster.trimmed("t")
    await cluster.new_broker()
    client = cluster.client
    async with client.producer("t") as producer:
        end = await begun(client, producer, b"5")
        await producer.send(b"6")
        found = await cluster.admin.topics.restore("t", at, as_topic="u")
        await end("commit")
    assert (found.messages, found.unsettled_messages) == (4, 1)
    assert await cluster.numbers("u") == [0, 2, 4, 6]
    await cluster.admin.topics.restore("u", await cluster.moment(), as_topic="v")
    assert await cluster.backlog("v", "s", 4) == [0, 2, 4, 6]
    await cluster.admin.tier.set(URL)
    await cluster.admin.tier.offload("u", wait=True)
    assert (await cluster.admin.tier.verify("u")).damaged_objects == 0


async def test_a_scheduled_message_is_published_once_and_a_cancelled_one_returns(cluster):
    await cluster.admin.topics.create("t")
    async with cluster.client.producer("t") as producer:
        await producer.send(b"1", deliver_after=100)
        await producer.send(b"2", deliver_after=1000)
        await producer.send(b"3", deliver_after=2000)
    at = await cluster.moment()

    async def published(topic, count):
        async with asyncio.timeout(20):
            while len(found := await cluster.numbers(topic)) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return found

    cluster.ahead_us = 500_000_000
    assert await published("t", 1) == [1]
    await eventually(
        lambda: all(one.log.cursors["schedule"].floor for one in cluster.broker.served.of_topic(f"{NS}/t.later"))
    )
    await cluster.admin.subscriptions.skip("t.later", "schedule", count=1)
    await cluster.admin.topics.delete("t")
    with pytest.raises(InvalidArgument, match="restored with its topic"):
        await cluster.admin.topics.restore("t.later", at)
    assert (await cluster.admin.topics.restore("t", at, as_topic="u")).scheduled_messages == 2
    assert await cluster.numbers("u") == [1]
    cluster.ahead_us = 3000_000_000
    assert await published("u", 3) == [1, 2, 3]


@pytest.mark.parametrize("is_archived_later", [False, True])
async def test_archived_messages_return(cluster, is_archived_later):
    await cluster.admin.tier.set(URL)
    await cluster.admin.topics.create(TOPIC)
    await cluster.admin.subscriptions.create(TOPIC, "s", type="queue")
    at = await cluster.moment()
    await cluster.policy(offload_after=0, local_retention=0)
    await cluster.publish(3)
    await cluster.evicted()
    at = at if is_archived_later else await cluster.moment()
    await cluster.fill_disks(0.91)
    await cluster.collect()
    await cluster.fill_disks(0.1)
    await cluster.policy(offload_after="never")
    await cluster.publish(1)
    await cluster.admin.topics.delete(TOPIC)
    await cluster.sweep()
    found = await cluster.admin.topics.restore(TOPIC, at)
    assert (found.messages, found.problems) == (8, ())
    assert bool((await cluster.log()).record.archive) is not is_archived_later
    await cluster.sweep(days_later=2)
    await cluster.new_broker()
    assert await cluster.read() == cluster.sent
    assert (await cluster.admin.tier.verify(TOPIC)).problems == ()


@dataclass
class Price:
    cents: int


async def test_partitions_and_schemas_return_under_a_new_name(cluster):
    await cluster.admin.topics.create("t", partitions=3)
    async with cluster.client.producer("t", schema=Price) as producer:
        await producer.send(Price(3), key="tea")
    at = await cluster.moment()
    await cluster.admin.topics.add_partitions("t", total=4)
    await cluster.admin.topics.restore("t", at, as_topic="u")
    assert len((await cluster.admin.topics.describe("u")).partitions) == 4
    assert (await cluster.admin.schemas.describe("u-value")).subject == "u-value"
    async with cluster.client.reader("u", schema=Price, stop=LATEST) as reader:
        assert [message.value async for message in reader] == [Price(3)]


async def test_an_interrupted_restore_continues_and_can_be_deleted(cluster, monkeypatch):
    at, append, appended = await with_backlog(cluster), NewShard.append, []
    parts = cluster.broker._undo_admin._parts
    cluster.broker._undo_admin._parts = replace(
        parts, settings=replace(parts.settings, segment_bytes=2, inline_bytes=1)
    )

    async def failing(shard, payload, **options):
        appended.append(payload)
        if len(appended) in (15, 30):
            raise TimeoutError
        await append(shard, payload, **options)

    monkeypatch.setattr(NewShard, "append", failing)
    with pytest.raises(OperationRefused, match="run the command again"):
        await cluster.admin.topics.restore("t", at, as_topic="u")
    assert await cluster.admin.topics.list() == [f"{NS}/t"]
    with pytest.raises(OperationRefused, match="unfinished restore"):
        await cluster.admin.topics.restore("t", at + timedelta(microseconds=1), as_topic="u")
    await cluster.admin.topics.restore("t", at, as_topic="u")
    assert len(appended) == 25, "the closed segment is not copied again"
    assert await cluster.backlog("u", "s", 15) == list(range(5, 20))
    with pytest.raises(OperationRefused):
        await cluster.admin.topics.restore("t", at, as_topic="v")
    await cluster.admin.topics.delete("v")
    assert await cluster.broker.topics.find(f"{NS}/v") is None


async def test_a_wrong_time_is_explained(cluster):
    topics, early = cluster.admin.topics, await cluster.moment()
    at = await with_backlog(cluster)
    await topics.delete("t")
    for time, error, text in [
        (early, TopicNotFound, "choose a time from .* until 20"),
        (await cluster.moment(), TopicNotFound, "choose a time from"),
        (at - timedelta(days=1), OperationRefused, "earliest="),
        (at + timedelta(hours=1), InvalidArgument, "time zone"),
        (at.replace(tzinfo=None), InvalidArgument, "time zone"),
    ]:
        with pytest.raises(error, match=text):
            await topics.restore("t", time)
    with pytest.raises(TopicNotFound, match="check its name"):
        await topics.restore("other", at)


async def test_a_time_before_an_exact_rebuild_is_restored(cluster):
    at = await with_backlog(cluster)
    async with cluster.client.producer("t") as producer:
        await (await begun(cluster.client, producer, b"-1"))("abort")
    await cluster.admin.subscriptions.seek("t", "s", LATEST)
    for number in (20, 21):
        await cluster.rebuild()
        await cluster.send("t", [number])
        await cluster.collect()
    assert (await cluster.admin.topics.restore("t", at, as_topic="u")).problems == ()
    await cluster.send("u", [22])
    assert await cluster.backlog("u", "s", 18) == list(range(5, 23))


async def test_a_time_before_reused_offsets_is_refused_and_beyond_the_reach(cluster):
    at = await with_backlog(cluster)
    cluster.ahead_us = 3600 * 1_000_000
    await cluster.rebuild(at_us=int(at.timestamp() * 1e6), accept_loss=True)
    with pytest.raises(OperationRefused, match="used twice"):
        await cluster.admin.topics.restore("t", at, as_topic="u")
    await eventually(lambda: all(one._registered.history_from_us for one in cluster.bookies.values()))
    assert 0 < (await cluster.admin.cluster.undo_window()).reach_s < 60


async def test_the_suggested_time_finds_what_was_created_a_moment_ago(cluster):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(3))
    at = await cluster.admin.topics.undo_time("t")
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", at)
    assert await cluster.backlog("t", "s", 3) == [0, 1, 2]


class Model:
    """Does random things to a topic, and remembers what it has published and acknowledged."""

    def __init__(self, cluster, seed):
        self.cluster, self.random = cluster, random.Random(seed)
        self.next, self.waiting = 0, set()

    async def publish(self):
        numbers = range(self.next, self.next + self.random.randint(1, 9))
        await self.cluster.send("t", numbers)
        self.waiting.update(numbers)
        self.next = numbers.stop

    async def abort(self):
        async with self.cluster.client.producer("t") as producer:
            await (await begun(self.cluster.client, producer, b"-1"))("abort")

    async def consume(self):
        async with self.cluster.client.queue_consumer("t", subscription="s") as queue:
            for _ in range(self.random.randint(0, len(self.waiting))):
                try:
                    message = await queue.receive(timeout=0.3)
                except TimeoutError:
                    break  # A child shard waits for the messages that were left in its parent.
                if self.random.random() < 0.9:
                    await queue.ack(message)
                    self.waiting.remove(int(message.payload))

    async def reshard(self):
        topics = self.cluster.admin.topics
        shards = sorted(
            (one for one in (await topics.describe("t")).shards if one.state == "OPEN"), key=lambda one: one.slots
        )
        if len(shards) > 1 and self.random.random() < 0.5:
            await topics.merge("t", [one.shard for one in shards[:2]])
        else:
            await topics.split("t", self.random.choice(shards).shard)

    async def roll(self):
        await self.cluster.roll("t")
        await self.cluster.rounds()

    async def restart(self):
        await self.cluster.new_broker(crash=self.random.random() < 0.5)

    async def run(self, steps):
        actions = [self.publish] * 3 + [self.consume, self.consume, self.abort, self.reshard, self.roll, self.restart]
        for _ in range(steps):
            await self.random.choice(actions)()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
async def test_a_random_history_is_restored_as_a_model_says(cluster, seed):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue", start=EARLIEST)
    model = Model(cluster, seed)
    await model.run(10)
    at, waiting, first = await cluster.moment(), set(model.waiting), model.next
    await model.run(7)
    if seed % 3 == 1:
        await cluster.rebuild()
    await model.run(7)
    if seed % 2:
        await cluster.admin.topics.delete("t")
    await cluster.collect()
    assert (await cluster.admin.topics.restore("t", at, as_topic="u")).problems == ()
    await cluster.send("u", [model.next])
    wanted = sorted({*waiting, *range(first, model.next + 1)})
    found = await cluster.backlog("u", "s", len(wanted))
    assert sorted(found) == wanted
    numbers = await cluster.numbers("u")
    assert all((of_key := [one for one in numbers if one % 7 == key]) == sorted(of_key) for key in range(7))


async def test_a_restore_needs_the_permission_admin_on_the_source_too(cluster):
    at = await with_backlog(cluster)
    request = RestoreTopicAtRequest(topic=f"{NS}/mine", source_topic="t", at_us=int(at.timestamp() * 1e6))

    def only_mine(_caller, _rule, resource):
        return None if resource.topic == request.topic else "no grant"

    with pytest.raises(RpcError, match="no grant"):
        await cluster.broker._undo_admin.restore(request, Context(Caller(), only_mine))
