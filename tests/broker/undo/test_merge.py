"""A deletion is undone although clients have created the topic again, and those clients keep running."""

import asyncio
from itertools import count

import pytest
from broker.undo.test_restore_at import begun

from magnetar.broker.undo.new_shard import NewShard
from magnetar.client import LATEST, AlreadyExists, InvalidArgument, OperationRefused, TransactionAborted
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_client import GROUP, GroupClient
from testing.undo_world import undoable_cluster


async def delete(cluster, topic="t"):
    at = await cluster.moment()
    await cluster.admin.topics.delete(topic)
    return at


def merge(cluster, at, topic="t", **options):
    return cluster.admin.topics.restore(topic, at, last_positions=True, merge=True, **options)


async def send_together(cluster, numbers):
    async with cluster.client.producer("t") as producer:
        for receipt in [producer.send_nowait(b"%d" % n, key=f"k{n % 7}") for n in numbers]:
            await receipt


async def stored(cluster, topic="t"):
    async with cluster.client.reader(topic, stop=LATEST, create=False) as reader:
        return [message async for message in reader]


@pytest.mark.parametrize(
    ("old", "new", "splits"),
    [({}, {}, 0), ({"shards": 3}, {}, 0), ({}, {"shards": 2}, 1), ({"partitions": 3}, {}, 1),
     ({"partitions": 2}, {"partitions": 2}, 0)],
)  # fmt: skip
async def test_the_later_messages_of_each_key_follow_its_restored_ones(cluster, old, new, splits):
    topics = cluster.admin.topics
    await topics.create("t", **old)
    await send_together(cluster, range(20))
    at = await delete(cluster)
    await topics.create("t", **new)
    await send_together(cluster, range(20, 30))
    for _ in range(splits):
        await topics.split("t", shard=(await topics.describe("t")).shards[0].shard)
    await send_together(cluster, range(30, 40))
    found = await merge(cluster, at)
    assert (found.messages, found.merged_messages) == (40, 20)
    await send_together(cluster, range(40, 50))
    messages = await stored(cluster)
    for key in range(7):
        own = [one for one in messages if one.key == f"k{key}"]
        assert [int(one.payload) for one in own] == list(range(key, 50, 7))
        assert len({one.id.shard for one in own}) == 1
    for shard in {one.id.shard for one in messages}:
        times = [one.publish_time for one in messages if one.id.shard == shard]
        assert times == sorted(times)


async def test_subscriptions_get_the_later_messages_again_and_the_dry_run_counts_them(cluster):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "old")
    await cluster.send("t", range(3))
    assert await cluster.backlog("t", "old", 3) == [0, 1, 2]
    await cluster.send("t", [3])
    at = await delete(cluster)
    await cluster.admin.topics.create("t")
    for name in ("old", "new"):
        await cluster.admin.subscriptions.create("t", name)
    await cluster.send("t", [4, 5])
    assert await cluster.backlog("t", "old", 2) == await cluster.backlog("t", "new", 2) == [4, 5]
    await cluster.send("t", [6])
    with pytest.raises(AlreadyExists, match="--merge"):
        await cluster.admin.topics.restore("t", at)
    planned = await merge(cluster, at, dry_run=True)
    assert (planned.messages, planned.merged_messages, planned.repeated_messages) == (7, 3, 2)
    assert await merge(cluster, at) == planned
    assert await cluster.backlog("t", "old", 4) == [3, 4, 5, 6]
    assert await cluster.backlog("t", "new", 1) == [6]
    with pytest.raises(OperationRefused, match="already been restored"):
        await merge(cluster, at)
    assert await cluster.numbers("t") == list(range(7))


async def test_every_later_topic_is_included_with_its_schedule(cluster):
    await cluster.send("t", [0])
    at = await delete(cluster)
    await cluster.send("t", [1])
    await delete(cluster)
    await cluster.send("t", [2])
    await cluster.send("t", [3], deliver_after=1000)
    assert (await merge(cluster, at)).scheduled_messages == 1
    assert await cluster.numbers("t") == [0, 1, 2]


@pytest.mark.parametrize("name", [None, "loader"])
async def test_clients_that_keep_running_lose_and_repeat_nothing_that_they_publish(cluster, name):
    await cluster.admin.topics.create("t", shards=2)
    await cluster.admin.topics.policy("t", retention="1d")
    await cluster.admin.subscriptions.create("t", "s")
    await cluster.send("t", range(-5, 0), key="k")
    at, received, sent = await delete(cluster), [], []

    async def publish(producer):
        for first in count(step=8):
            receipts = []
            for number in range(first, first + 8):  # Several batches are in flight when the topic is replaced.
                receipts.append(producer.send_nowait(b"%d" % number, key="k"))
                await asyncio.sleep(0.001)
            await asyncio.gather(*receipts)
            sent.extend(range(first, first + 8))
            if is_done:
                return

    async def consume(consumer):
        async for message in consumer:
            received.append(int(message.payload))
            consumer.ack(message)

    is_done, client = False, cluster.client
    async with client.producer("t", name=name) as producer, client.stream_consumer("t", subscription="s") as consumer:
        publishing, consuming = asyncio.create_task(publish(producer)), asyncio.create_task(consume(consumer))
        await eventually(lambda: len(received) > 3)
        await merge(cluster, at)
        before = len(sent)
        await eventually(lambda: len(sent) > before + 3 or publishing.done())
        is_done = True
        await publishing
        await eventually(lambda: received[-1] == sent[-1] or consuming.done())
        assert not consuming.done()
        consuming.cancel()
    assert await cluster.numbers("t") == received[received.index(-5) :] == [*range(-5, 0), *sent]


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_an_interrupted_merge_keeps_the_later_messages(cluster, monkeypatch, is_cancelled):
    async def failing(*_):
        raise TimeoutError

    await cluster.send("t", [0, 1])
    at = await delete(cluster)
    await cluster.send("t", [2, 3])
    with monkeypatch.context() as patch:
        patch.setattr(NewShard, "finish", failing)
        with pytest.raises(OperationRefused):
            await merge(cluster, at)
    if is_cancelled:
        await cluster.admin.topics.cancel_restore("t")
    await cluster.moment()
    await cluster.collect()
    await cluster.new_broker()
    await merge(cluster, at)
    assert await cluster.numbers("t") == [0, 1, 2, 3]


@pytest.mark.parametrize("outcome", ["commit", "abort", "open"])
async def test_a_transaction_across_a_merge_has_all_its_messages_or_none(cluster, monkeypatch, outcome):
    await cluster.send("t", [0])
    at, opened, ends = await delete(cluster), NewShard.open, []

    async def after_the_outcome(*arguments):
        while ends and outcome != "open":
            await ends.pop()(outcome)
        return await opened(*arguments)

    monkeypatch.setattr(NewShard, "open", after_the_outcome)
    monkeypatch.setattr("magnetar.transactions.id_shard.IdShard.wait_settled.__defaults__", (0.05,))
    async with cluster.client.producer("t") as producer:
        ends.append(await begun(cluster.client, producer, b"1"))
        await producer.send(b"2", key="k0")
        assert (await merge(cluster, at)).unsettled_messages == 0
        if outcome == "open":
            with pytest.raises(TransactionAborted):
                await ends.pop()("commit")
    assert await cluster.numbers("t") == ([0, 1, 2] if outcome == "commit" else [0, 2])


@pytest.mark.parametrize(("later", "merged"), [("compact", "compact"), ("delete", "delete")])
async def test_a_topic_stays_compacted_if_its_client_has_made_the_later_one_compacted(cluster, later, merged):
    topics = cluster.admin.topics
    await topics.create("t")
    await topics.policy("t", cleanup="compact")
    await cluster.send("t", [0], key="k")
    at = await delete(cluster)
    await topics.create("t")
    await cluster.moment()
    await topics.policy("t", cleanup=later)
    await cluster.send("t", [1], key="k")
    await merge(cluster, at)
    assert (await topics.policy("t")).cleanup == merged


async def test_a_merge_that_cannot_finish_leaves_the_new_topic_alone(cluster):
    await cluster.send("t", [0])
    with pytest.raises(OperationRefused, match="has not been deleted"):
        await cluster.admin.topics.restore("t", await cluster.moment(), merge=True)
    at = await delete(cluster)
    await cluster.send("t", [1])
    await cluster.admin.topics.policy("t", erase_deleted="on")
    with pytest.raises(OperationRefused, match="would not keep"):
        await merge(cluster, at)
    with pytest.raises(InvalidArgument, match="leave out --as"):
        await merge(cluster, at, as_topic="other")
    assert await cluster.numbers("t") == [1]


@pytest.mark.parametrize(("before", "after"), [(4, 4), (None, 10)])
async def test_a_kafka_group_returns_to_its_commit_in_the_old_topic(tmp_path, before, after):
    async with undoable_cluster(tmp_path, kafka_listen="127.0.0.1:0") as cluster:
        await cluster.admin.topics.create("orders", partitions=1)
        await cluster.send("orders", range(10))
        async with GroupClient(f"127.0.0.1:{cluster.broker.protocols[0].port}") as member:
            await member.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
            assert before is None or await member.commit(before) == ErrorCode.NONE
            at = await delete(cluster, "orders")
            await cluster.admin.topics.create("orders", partitions=1)
            await cluster.send("orders", range(10, 13))
            assert await member.commit(2) == ErrorCode.NONE
            assert (await merge(cluster, at, "orders", dry_run=True)).repeated_messages == 2
            await merge(cluster, at, "orders")
            assert await member.committed() == after


@pytest.mark.process
@pytest.mark.parametrize("partitioner", ["consistent_random", "murmur2_random"])
async def test_a_running_kafka_producer_finds_each_key_in_one_partition(tmp_path, partitioner):
    kafka = pytest.importorskip("confluent_kafka")
    async with undoable_cluster(tmp_path, kafka_listen="127.0.0.1:0") as cluster:
        settings = {"bootstrap.servers": f"127.0.0.1:{cluster.broker.protocols[0].port}", "partitioner": partitioner}
        producer = kafka.Producer(settings | {"enable.idempotence": True, "compression.type": "lz4"})

        async def send(numbers):
            await asyncio.to_thread(producer.list_topics, "t", PATIENCE_S)
            for number in numbers:
                producer.produce("t", b"%d" % number, f"k{number % 13}")
            assert not await asyncio.to_thread(producer.flush, PATIENCE_S)

        await cluster.admin.topics.create("t", partitions=3)
        await send(range(40))
        at = await delete(cluster)
        await send(range(40, 80))
        await merge(cluster, at)
        await send(range(80, 120))
        messages = await stored(cluster)
    for key in range(13):
        own = [one for one in messages if one.key == f"k{key}"]
        assert ([int(one.payload) for one in own], len({one.id.shard for one in own})) == ([*range(key, 120, 13)], 1)


@pytest.mark.process
@pytest.mark.parametrize("next_step", ["commit", "same topic", "other topic", "offsets"])
async def test_a_librdkafka_producer_continues_after_a_merge_has_aborted_its_transaction(tmp_path, next_step):
    kafka = pytest.importorskip("confluent_kafka")
    async with undoable_cluster(tmp_path, kafka_listen="127.0.0.1:0") as cluster:
        settings = {"bootstrap.servers": f"127.0.0.1:{cluster.broker.protocols[0].port}", "log_level": 0}
        producer = kafka.Producer(settings | {"transactional.id": "loader", "topic.metadata.refresh.interval.ms": 300})

        def begin(payload):
            producer.begin_transaction()
            producer.produce("t", payload)
            assert not producer.flush(PATIENCE_S)

        def finish():
            if next_step == "offsets":
                group = kafka.Consumer(settings | {"group.id": GROUP}).consumer_group_metadata()
                producer.send_offsets_to_transaction([kafka.TopicPartition("other", 0, 0)], group, PATIENCE_S)
            elif next_step != "commit":
                producer.produce("t" if next_step == "same topic" else "other", b"2")
            producer.commit_transaction(PATIENCE_S)

        def run_again():
            with pytest.raises(kafka.KafkaException) as failed:
                finish()
            assert failed.value.args[0].txn_requires_abort(), failed.value
            producer.abort_transaction(PATIENCE_S)
            begin(b"3")
            producer.commit_transaction(PATIENCE_S)

        for topic in ("t", "other"):
            await cluster.admin.topics.create(topic, partitions=1)
        await cluster.send("t", [0])
        at = await delete(cluster)
        await asyncio.to_thread(producer.init_transactions, PATIENCE_S)
        await asyncio.to_thread(begin, b"1")
        await merge(cluster, at)
        await asyncio.to_thread(run_again)
        assert (await cluster.numbers("t"), await stored(cluster, "other")) == ([0, 3], [])


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_a_running_kafka_consumer_ends_with_every_message_in_order(tmp_path, protocol):
    kafka = pytest.importorskip("confluent_kafka")
    async with undoable_cluster(tmp_path, kafka_listen="127.0.0.1:0") as cluster:
        settings = {"bootstrap.servers": f"127.0.0.1:{cluster.broker.protocols[0].port}", "group.id": GROUP}
        settings |= {"group.protocol": protocol, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 100}
        consumer, found = kafka.Consumer(settings | {"topic.metadata.refresh.interval.ms": 300}), []

        async def poll_until(ending):
            async with asyncio.timeout(60):
                while found[-len(ending) :] != ending:
                    messages = await asyncio.to_thread(consumer.consume, 100, 0.2)
                    found.extend(int(one.value()) for one in messages if not one.error())

        await cluster.admin.topics.create("t", partitions=1)
        await cluster.send("t", range(10))
        at = await delete(cluster)
        await cluster.admin.topics.create("t", partitions=1)
        await cluster.send("t", range(10, 13))
        try:
            consumer.subscribe(["t"])
            await poll_until([10, 11, 12])
            await merge(cluster, at)
            await cluster.send("t", [13])
            await poll_until([10, 11, 12, 13])
        finally:
            await asyncio.to_thread(consumer.close)


@pytest.mark.long
async def test_running_pulsar_clients_continue(tmp_path):
    pulsar = pytest.importorskip("pulsar")
    async with undoable_cluster(tmp_path, pulsar_listen="127.0.0.1:0") as cluster:
        await cluster.admin.topics.create("t")
        await cluster.admin.subscriptions.create("t", "s")
        await cluster.send("t", [0, 1])
        at, client = await delete(cluster), pulsar.Client(f"pulsar://127.0.0.1:{cluster.broker.protocols[0].port}")

        def exchange(number, expected):
            producer.send(b"%d" % number)
            for one in expected:
                consumer.acknowledge(message := consumer.receive(30_000))
                assert int(message.data()) == one

        try:
            consumer = await asyncio.to_thread(client.subscribe, "t", "s")
            producer = await asyncio.to_thread(client.create_producer, "t")
            await asyncio.to_thread(exchange, 2, [2])
            await merge(cluster, at)
            await asyncio.to_thread(exchange, 3, [0, 1, 2, 3])
        finally:
            await asyncio.to_thread(client.close)
