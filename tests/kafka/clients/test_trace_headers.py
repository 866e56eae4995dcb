"""A trace continues from a Kafka client to a native client and back, in Kafka headers."""

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

from magnetar.client import EARLIEST
from testing.kafka_client import PATIENCE_S
from testing.spans import FOREIGN, FOREIGN_SPAN, FOREIGN_TRACE, recorded_spans


async def test_a_trace_passes_through_a_native_consumer_between_two_kafka_clients(bootstrap, native):
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        headers = [(name, value.encode()) for name, value in FOREIGN.items()]
        await producer.send_and_wait("orders", b"order", headers=headers)
        await producer.send_and_wait("orders", b"not text", headers=[("traceparent", b"\xff"), ("tracestate", None)])
    with recorded_spans() as spans:
        async with native.queue_consumer("orders", subscription="q", start=EARLIEST) as queue:
            async with native.producer("orders") as results, await queue.receive(PATIENCE_S):
                await results.send(b"result")
            async with await queue.receive(PATIENCE_S):
                pass
    send, process, without_context = spans.all
    assert (process.parent.span_id, without_context.parent) == (FOREIGN_SPAN, None)
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap) as consumer:
        consumer.assign([TopicPartition("orders", 0)])
        consumer.seek(TopicPartition("orders", 0), 2)
        headers = dict((await consumer.getone()).headers)
    assert headers["traceparent"].startswith(b"00-%032x-%016x-" % (FOREIGN_TRACE, send.context.span_id))
    assert headers["tracestate"] == b"shop=1"
