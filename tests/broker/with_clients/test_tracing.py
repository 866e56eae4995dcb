"""OpenTelemetry spans, as the real SDK records them."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator

import pytest
from opentelemetry import baggage, context
from opentelemetry.trace import SpanKind, StatusCode, get_current_span

from magnetar.broker.broker import Broker
from magnetar.client import (
    EARLIEST,
    Backoff,
    Client,
    DeadLetter,
    InvalidArgument,
    MagnetarError,
    Message,
    Producer,
    Schema,
    connect,
    sync,
)
from magnetar.client.testing import wait_until_empty
from magnetar.integrations import tracing
from testing.broker_world import PATIENCE_S, eventually
from testing.spans import FOREIGN, Spans, recorded_spans

JOBS = "public/default/jobs"
QUEUE = {"subscription": "q", "start": EARLIEST}


@pytest.fixture
def spans(caplog: pytest.LogCaptureFixture) -> Iterator[Spans]:
    with recorded_spans() as spans:
        yield spans
    assert [record for record in caplog.get_records("call") if record.name.startswith("opentelemetry")] == []


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def test_processing_continues_the_trace_of_the_sender(client: Client, spans: Spans) -> None:
    own = {"a": "1"}
    async with client.producer("jobs") as producer:
        token = context.attach(baggage.set_baggage("user", "ann"))
        with spans.tracer.start_as_current_span("request") as request:
            id = await producer.send(b"job", properties=own)
        context.detach(token)
    async with client.queue_consumer("jobs", **QUEUE) as queue:
        async with await queue.receive(PATIENCE_S):
            inside = get_current_span().get_span_context(), baggage.get_baggage("user")
        assert not get_current_span().get_span_context().is_valid
    send, _, process = spans.all
    common = {
        "messaging.system": "magnetar",
        "messaging.destination.name": JOBS,
        "messaging.destination.partition.id": str(id.shard),
        "messaging.message.id": str(id),
    }
    assert (send.name, send.kind, send.parent) == (f"send {JOBS}", SpanKind.PRODUCER, request.get_span_context())
    assert send.attributes == {**common, "messaging.operation.name": "send", "messaging.operation.type": "send"}
    assert (process.name, process.kind) == (f"process {JOBS}", SpanKind.CONSUMER)
    assert process.attributes == {
        **common,
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.subscription.name": "q",
        "messaging.message.body.size": 3,
        "messaging.magnetar.redelivery_count": 0,
    }
    assert process.parent.span_id == process.links[0].context.span_id == send.context.span_id
    assert (inside, own) == ((process.context, "ann"), {"a": "1"})


@pytest.mark.slow
async def test_the_context_survives_a_schedule_retries_a_dead_letter_and_a_redrive(
    client: Client, spans: Spans
) -> None:
    failures = [KeyError("first"), KeyError("second")]

    def handle(message: Message) -> None:
        with spans.tracer.start_as_current_span("in a thread"):
            if failures:
                raise failures.pop(0)

    async with client.producer("jobs") as producer:
        id = await producer.send(b"job", deliver_after=0.3)
    async with client.queue_consumer("jobs", **QUEUE, redelivery=Backoff(0, 0), dead_letter=DeadLetter(2)) as queue:
        with spans.tracer.start_as_current_span("start of the program"):
            worker = asyncio.create_task(queue.run(handle, stop_on=()))
        await wait_until_empty(client, "jobs", "q", scheduled=True)
        await client.admin.topics.redrive("jobs.q.dead")
        await wait_until_empty(client, "jobs", "q")
        queue.stop()
        await worker
    [send], attempts = spans.named("send"), spans.named("process")
    assert not spans.named("create")
    assert [span.parent.span_id for span in attempts] == [send.context.span_id] * 3
    assert [span.parent for span in spans.named("in a thread")] == [span.context for span in attempts]
    assert [span.attributes.get("error.type") for span in attempts] == ["KeyError", "KeyError", None]
    assert {span.attributes["messaging.message.id"] for span in (send, *attempts)} == {str(id)}


@pytest.mark.slow
async def test_a_handler_that_exceeds_its_time_limit_has_a_failed_span(client: Client, spans: Spans) -> None:
    async def hang(message: Message) -> None:
        await asyncio.Event().wait()

    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE, ack_timeout=0.05) as queue:
        await producer.send(b"job")
        worker = asyncio.create_task(queue.run(hang, grace=0, stop_on=()))
        await eventually(lambda: bool(spans.named("process")))
        queue.stop()
        await worker
    assert spans.named("process")[0].status.status_code is StatusCode.ERROR


async def test_a_context_that_a_message_already_has_is_kept_and_linked(client: Client, spans: Spans) -> None:
    async with client.producer("jobs") as producer:
        await producer.send(b"1", key="k", properties=FOREIGN)
        await producer.send_nowait(b"2", key="k", properties=FOREIGN)
        await producer.send_many([b"3", b"4", b"5"], "kkk", properties=[FOREIGN, {"traceparent": "junk"}, None])
    async with client.reader("jobs") as reader:
        messages = [await reader.receive(PATIENCE_S) for _ in range(5)]
    with tracing.processing(messages):
        pass
    one, many, process = spans.all
    assert [message.properties for message in messages[:3]] == [FOREIGN] * 3
    assert [f"{many.context.span_id:016x}" in message.properties["traceparent"] for message in messages[3:]] == [1, 1]
    assert (one.kind, many.kind) == (SpanKind.CLIENT, SpanKind.PRODUCER)
    assert [span.attributes["messaging.batch.message_count"] for span in (many, process)] == [3, 5]
    assert [link.context.span_id for link in process.links] == [one.links[0].context.span_id, many.context.span_id]


async def test_each_message_of_a_transaction_has_a_context(client: Client, spans: Spans) -> None:
    async with client.producer("jobs") as producer, client.transaction() as transaction:
        transaction.send(producer, b"1", key="k")
        transaction.send_many(producer, iter([b"2", b"3"]), iter("kk"))
    async with client.reader("jobs") as reader:
        messages = [await reader.receive(PATIENCE_S) for _ in range(3)]
    assert [(message.id, message.key) for message in messages] == [(id, "k") for id in transaction.ids]
    parents = [message.properties["traceparent"].split("-")[2] for message in messages]
    assert parents == [f"{span.context.span_id:016x}" for span in spans.named("create")]


async def test_errors_are_raised_as_without_tracing(client: Client, spans: Spans) -> None:
    async with client.producer("jobs", name="p") as producer:
        with pytest.raises(InvalidArgument, match="must be bytes"):
            await producer.send("text")
        with pytest.raises(InvalidArgument, match="properties must"):
            await producer.send(b"", properties={"traceparent": 1})
        assert spans.all[0].attributes["error.type"] == "magnetar.client.errors.InvalidArgument"
    older = await client.producer("jobs", name="p").__aenter__()
    async with client.producer("jobs", name="p"):
        with pytest.raises(MagnetarError):  # noqa: PT012
            older.send_nowait(b"its receipt is ignored")
            await older.close()


@pytest.mark.slow
async def test_the_blocking_client_uses_the_context_of_the_calling_thread(broker: Broker, spans: Spans) -> None:
    def program() -> None:
        with sync.connect(broker.address, timeout=PATIENCE_S) as client, client.producer("jobs") as producer:
            with spans.tracer.start_as_current_span("request"):
                producer.send(b"1")
                producer.send_many([b"2"])
                producer.send_nowait(b"3").result()
            with client.queue_consumer("jobs", **QUEUE) as queue:
                for _ in range(3):
                    with queue.receive(PATIENCE_S):
                        pass

    await asyncio.to_thread(program)
    assert [span.name.split()[0] for span in spans.all] == ["send", "send", "create", "request", *["process"] * 3]
    assert len({span.context.trace_id for span in spans.all}) == 1
    assert {span.parent.span_id for span in spans.all[4:]} == {span.context.span_id for span in spans.all[:3]}


async def test_without_tracing_messages_get_no_properties_and_take_the_fast_path(client: Client, spans: Spans) -> None:
    tracing.uninstrument()
    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE) as queue:
        assert (type(producer), producer._checks_each) == (Producer, False)
        with spans.tracer.start_as_current_span("request"):
            await producer.send(b"job")
        async with await queue.receive(PATIENCE_S) as message:
            assert message.properties == {}
    assert [span.name for span in spans.all] == ["request"]


@pytest.mark.process
def test_the_client_imports_none_of_the_optional_packages() -> None:
    program = "import sys, magnetar.client.testing; print({'opentelemetry', 'cronsim', 'taskiq'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"


@pytest.mark.parametrize("is_traced", [False, True])
async def test_each_value_of_a_generator_is_encoded_when_it_is_yielded(client: Client, spans: Spans, is_traced) -> None:
    def totals():
        row = {"total": 0}
        for amount in (1, 2, 3):
            row["total"] += amount
            yield row

    if not is_traced:
        tracing.uninstrument()
    schema = Schema.json('{"type": "object"}')
    async with client.producer("jobs", schema=schema) as producer:
        await producer.send_many(totals())
        async with client.transaction() as transaction:
            transaction.send_many(producer, totals())
    async with client.reader("jobs", schema=schema) as reader:
        assert [(await reader.receive(PATIENCE_S)).value["total"] for _ in range(6)] == [1, 3, 6] * 2


@pytest.mark.slow
async def test_the_context_neither_replaces_a_property_nor_makes_a_message_too_large(
    client: Client, spans: Spans
) -> None:
    largest, token = bytes(5 << 20), context.attach(baggage.set_baggage("user", "ann"))
    async with client.producer("jobs", compression="lz4") as producer:
        await producer.send(b"", properties={"baggage": "suitcases=2"})
        await producer.send(largest)
        await producer.send_nowait(largest)
        await producer.send_many([largest])
    context.detach(token)
    async with client.reader("jobs") as reader:
        first, *others = [await reader.receive(PATIENCE_S) for _ in range(4)]
    assert first.properties["baggage"] == "suitcases=2"
    assert [len(message.payload) for message in others] == [len(largest)] * 3
