"""A trace continues through the gateway, from its callers to Python handlers and back."""

import pytest
from opentelemetry import propagate, trace

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import EARLIEST
from testing.gateway_world import PATIENCE_S
from testing.spans import FOREIGN, FOREIGN_SPAN, FOREIGN_TRACE, recorded_spans

pytestmark = pytest.mark.process


async def test_a_handler_continues_the_trace_of_an_http_or_grpc_caller(gateway, client, topic):
    await gateway.publish(b"over HTTP", FOREIGN)
    await gateway.Publish(pb.PublishRequest(topic=topic, messages=[{"payload": b"gRPC"}]), metadata=[*FOREIGN.items()])
    with recorded_spans() as spans:
        async with client.queue_consumer(topic, subscription="work", start=EARLIEST) as queue:
            for _ in range(2):
                async with await queue.receive(PATIENCE_S):
                    pass
    found = [(span.context.trace_id, span.parent.span_id, span.context.trace_state["shop"]) for span in spans.all]
    assert found == [(FOREIGN_TRACE, FOREIGN_SPAN, "1")] * 2


async def test_a_caller_receives_the_context_of_a_python_sender(gateway, client, topic):
    with recorded_spans() as spans:
        async with client.producer(topic) as producer:
            await producer.send(b"job", deliver_after=0.2)
    [message] = await gateway.pull(start="earliest")
    received = trace.get_current_span(propagate.extract(message["properties"])).get_span_context()
    [send] = spans.all
    assert (received.trace_id, received.span_id) == (send.context.trace_id, send.context.span_id)
