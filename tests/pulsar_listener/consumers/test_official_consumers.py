"""Subscriptions, readers and seeks with Pulsar's own Python client."""

import asyncio
import functools
import queue
import time
from datetime import timedelta

import pulsar
import pytest

Type, MessageId = pulsar.ConsumerType, pulsar.MessageId


def in_thread(test):
    """Runs a blocking test beside the event loop of the broker."""

    @functools.wraps(test)
    async def run(**fixtures):
        await asyncio.to_thread(test, **fixtures)

    return run


def publish(client, numbers, batch=1, key=lambda number: None):
    """Returns the id in each receipt."""
    producer = client.create_producer(
        "t", batching_enabled=batch > 1, batching_max_messages=max(batch, 2), batching_max_publish_delay_ms=60_000
    )
    receipts = []
    for number in numbers:
        producer.send_async(b"%d" % number, lambda _, one: receipts.append(one.serialize()), partition_key=key(number))
    producer.flush()
    producer.close()
    return list(map(MessageId.deserialize, receipts))


def subscribe(client, kind=Type.Exclusive, **options):
    return client.subscribe("t", "s", kind, initial_position=pulsar.InitialPosition.Earliest, **options)


def take(consumer, count):
    return [consumer.receive(20_000) for _ in range(count)]


def numbers(messages):
    return [int(message.data()) for message in messages]


def read_all(reader):
    found = []
    while reader.has_message_available():
        found.append(reader.read_next(20_000))
    return numbers(found)


@pytest.mark.parametrize("kind", [Type.Exclusive, Type.Failover, Type.Shared, Type.KeyShared])
@in_thread
def test_a_batch_arrives_with_the_ids_of_its_receipts_and_only_unacknowledged_batches_return(pulsar_client, kind):
    receipts = publish(pulsar_client, range(15), batch=5)
    consumer = subscribe(pulsar_client, kind, receiver_queue_size=2)
    messages = take(consumer, 15)
    assert [one.message_id() for one in messages] == receipts
    for message in messages[5:10]:
        consumer.acknowledge(message)
    consumer.close()
    again = take(subscribe(pulsar_client, kind), 10)
    assert numbers(again) == [*range(5), *range(10, 15)]
    assert {one.redelivery_count() for one in again} == {0}


@in_thread
def test_the_remainder_of_a_batch_can_be_acknowledged_with_default_settings(pulsar_client):
    publish(pulsar_client, range(4), batch=4)
    consumer = subscribe(pulsar_client, Type.Shared, batch_index_ack_enabled=True)
    consumer.acknowledge(take(consumer, 4)[1])
    consumer.close()
    consumer = subscribe(pulsar_client, Type.Shared)
    rest = take(consumer, 3)
    assert numbers(rest) == [0, 2, 3]
    for message in rest:
        consumer.acknowledge(message)
    consumer.close()
    publish(pulsar_client, [4])
    assert numbers(take(subscribe(pulsar_client, Type.Shared), 1)) == [4]


@pytest.mark.parametrize(("by_index", "first"), [(False, 3), (True, 5)])
@in_thread
def test_a_cumulative_acknowledgement_inside_a_batch_covers_nothing_after_it(pulsar_client, by_index, first):
    publish(pulsar_client, range(6), batch=3)
    consumer = subscribe(pulsar_client, batch_index_ack_enabled=by_index)
    consumer.acknowledge_cumulative(take(consumer, 6)[4])
    consumer.close()
    assert numbers(take(subscribe(pulsar_client), 1)) == [first]


@in_thread
def test_a_cumulative_acknowledgement_after_a_redelivery_skips_nothing(pulsar_client):
    publish(pulsar_client, range(6))
    consumer = subscribe(pulsar_client)
    take(consumer, 6)
    consumer.redeliver_unacknowledged_messages()
    again = take(consumer, 2)
    assert numbers(again) == [0, 1]
    consumer.acknowledge_cumulative(again[1])
    consumer.close()
    assert numbers(take(subscribe(pulsar_client), 4)) == [2, 3, 4, 5]


@in_thread
def test_a_message_that_keeps_failing_becomes_a_dead_letter_in_the_initial_subscription(pulsar_client):
    publish(pulsar_client, [7])
    policy = pulsar.ConsumerDeadLetterPolicy(2, "dead", initial_subscription_name="later")
    consumer = subscribe(pulsar_client, Type.Shared, dead_letter_policy=policy, negative_ack_redelivery_delay_ms=1)
    for attempt in range(3):
        [message] = take(consumer, 1)
        assert message.redelivery_count() == attempt
        consumer.negative_acknowledge(message)
    pulsar_client.create_reader("dead", MessageId.earliest).read_next(20_000)
    assert numbers(take(pulsar_client.subscribe("dead", "later"), 1)) == [7]


@in_thread
def test_small_receiver_queues_keep_each_key_in_order_at_one_consumer(pulsar_client):
    arrived = queue.Queue()

    def listen(consumer, message):
        arrived.put((consumer.consumer_name(), int(message.data())))
        consumer.acknowledge(message)

    options = {"receiver_queue_size": 1, "message_listener": listen}
    consumers = [subscribe(pulsar_client, Type.KeyShared, consumer_name=name, **options) for name in "abc"]
    publish(pulsar_client, range(300), batch=25, key=lambda number: f"key-{number % 20}")
    seen = [arrived.get(timeout=20) for _ in range(300)]
    assert len({name for name, _ in seen}) == len(consumers)
    for key in range(20):
        names, order = zip(*(one for one in seen if one[1] % 20 == key), strict=True)
        assert (len(set(names)), list(order)) == (1, list(range(key, 300, 20)))


@in_thread
def test_a_delayed_message_arrives_with_its_id_when_it_is_due(pulsar_client):
    consumer, producer = subscribe(pulsar_client, Type.Shared), pulsar_client.create_producer("t")
    began = time.monotonic()
    receipt = producer.send(b"1", deliver_after=timedelta(seconds=0.5))
    [message] = take(consumer, 1)
    assert time.monotonic() - began >= 0.49
    assert (message.message_id(), message.redelivery_count()) == (receipt, 0)


@pytest.mark.parametrize("batch", [1, 3])
@in_thread
def test_a_reader_starts_at_any_message_and_knows_where_the_topic_ends(pulsar_client, batch):
    assert read_all(pulsar_client.create_reader("t", MessageId.earliest)) == []
    receipts = publish(pulsar_client, range(6), batch)
    for number, start in [(-1, MessageId.earliest), *enumerate(receipts), (5, MessageId.latest)]:
        assert read_all(pulsar_client.create_reader("t", start)) == list(range(number + 1, 6))
    assert read_all(pulsar_client.create_reader("t", MessageId.latest, start_message_id_inclusive=True)) == [5]


@in_thread
def test_a_readers_seek_to_a_time_survives_its_reconnection(pulsar_client):
    publish(pulsar_client, range(3))
    reader = pulsar_client.create_reader("t", MessageId.latest)
    reader.seek(1)
    assert read_all(reader) == [0, 1, 2]
    reader.seek(1 << 50)
    assert read_all(reader) == []


@in_thread
def test_a_seek_brings_back_acknowledged_messages(pulsar_client):
    receipts = publish(pulsar_client, range(5))
    consumer = subscribe(pulsar_client, start_message_id_inclusive=True)
    consumer.acknowledge_cumulative(take(consumer, 5)[-1])
    consumer.seek(receipts[2])
    assert numbers(take(consumer, 3)) == [2, 3, 4]
