"""The text of a message id never acknowledges a message that the consumer has only prefetched."""

import asyncio

import pytest

from magnetar.client import EARLIEST, sync
from testing.broker_world import PATIENCE_S, TOPIC


@pytest.mark.parametrize("receive", [next, sync.StreamConsumer.receive])
@pytest.mark.parametrize("event", ["stop", "requeue", "reopen"])
async def test_a_position_from_before_a_seek_spares_prefetched_messages(broker, event, receive):
    def run() -> bytes:
        with sync.connect(broker.address, timeout=PATIENCE_S) as client:
            with client.producer(TOPIC) as producer:
                first, _, last = map(str, producer.send_many([b"0", b"1", b"2"], ["k"] * 3))
            with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
                if event != "reopen":
                    consumer.receive_batch()
                    consumer.seek(EARLIEST)
                received = receive(consumer)
                if event == "stop":
                    consumer.stop()
                elif event == "requeue":  # This happens when any shard moves to another consumer.
                    consumer._portal().post(consumer._queue.requeue)
                consumer.ack(first if event == "reopen" else received.id.receipt).result()
                consumer.ack(last).result()
            with client.producer(TOPIC) as producer:
                producer.send(b"3", key="k")
            with client.stream_consumer(TOPIC, subscription="s") as consumer:
                return consumer.receive(PATIENCE_S).payload

    assert await asyncio.to_thread(run) == b"1"
