"""OpenTelemetry spans for sending and processing messages. Requires the `opentelemetry` extra.

    from magnetar.integrations import tracing

    tracing.instrument()

The spans follow OpenTelemetry's semantic conventions for messaging. The trace context travels in the properties of a
message, so it is kept wherever the properties are: in retries, scheduled messages, dead letters and Kafka headers.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from magnetar.client._tooling.consumers import subscription_of
from magnetar.client._tooling.tracing import install_hooks, remove_hooks
from magnetar.client._tooling.values import reason_of
from magnetar.client.errors import MagnetarError
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.rpc.version import VERSION

try:
    from opentelemetry import context, propagate, trace
except ImportError as error:
    raise ImportError("tracing needs the package opentelemetry-api: install magnetar[opentelemetry]") from error

__all__ = ["instrument", "processing", "uninstrument"]

SYSTEM = "magnetar"
TRACE_PROPERTIES = ("traceparent", "tracestate")
LINKS_MAX = 128
"""The maximum number of messages to which the span of a batch links. It is also the SDK's default limit."""

_tracer: trace.Tracer = trace.NoOpTracer()


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Turns tracing on for the asyncio client and the blocking client. Call it before you create producers.

    `send` and `send_many` record a span `send TOPIC`, which ends when the messages are stored. `send_nowait` and
    transactions record `create TOPIC`, which does not show whether they were stored. Handlers and `with message:`
    blocks record `process TOPIC`, which links to the sender, has its baggage, and fails at an exception or a
    cancellation. Receiving and acknowledging record nothing.

    The configured propagators write the context into the properties, where it counts towards the size limit. A message
    whose properties already have a context keeps it, and the `send` span links to it.

    Spans contain no payloads, keys or properties. They have `error.type`, and these attributes under `messaging.`,
    following OpenTelemetry's conventions: `system` ("magnetar"), `operation.name`, `operation.type`,
    `destination.name`, `destination.subscription.name`, `destination.partition.id` (the shard), `message.id` (the
    original id), `message.body.size`, `batch.message_count` and `magnetar.redelivery_count`.

    Args:
        tracer_provider: The provider that receives the spans. None uses OpenTelemetry's global provider.
    """
    global _tracer
    _tracer = trace.get_tracer("magnetar.client", VERSION, tracer_provider)
    install_hooks(_Sends(), _blocks)


def uninstrument() -> None:
    """Turns tracing off."""
    global _tracer
    _tracer = trace.NoOpTracer()
    remove_hooks()


def processing(messages: Message | MessageBatch | Sequence[Message]) -> AbstractContextManager[trace.Span]:
    """Returns a context manager that records its block as a `process` span.

    Use it in the loop of a stream consumer or a reader. `QueueConsumer.run` and `with message:` record the span
    themselves.

        async for message in consumer:
            with tracing.processing(message):
                ...

    Args:
        messages: One message, whose trace the span continues. For a batch or a list of messages, the span stays in the
            current trace, and links to the traces of the first 128 messages.
    """
    if isinstance(messages, Message):
        return _processing_one(messages)
    first = messages.messages(0, LINKS_MAX) if isinstance(messages, MessageBatch) else messages[:LINKS_MAX]
    topics = {messages.topic} if isinstance(messages, MessageBatch) else {message.topic for message in messages}
    attributes = {"messaging.batch.message_count": len(messages), **(_subscription_of(first[0]) if first else {})}
    links = _links(map(_context_of, first))
    return _span("process", topics.pop() if len(topics) == 1 else "", trace.SpanKind.CONSUMER, attributes, links)


def _processing_one(message: Message) -> AbstractContextManager[trace.Span]:
    sent_in = _context_of(message)
    attributes = {
        **_id_attributes(message.id),
        **_subscription_of(message),
        "messaging.message.body.size": len(message.payload),
        "messaging.magnetar.redelivery_count": message.redelivery_count,
    }
    with suppress(MagnetarError):
        attributes["messaging.message.id"] = str(message.original_id)
    links = _links([sent_in, context.get_current()])
    return _span("process", message.topic, trace.SpanKind.CONSUMER, attributes, links, sent_in)


@contextmanager
def _span(
    operation: str,
    topic: str,
    kind: trace.SpanKind,
    attributes: Mapping[str, Any],
    links: Sequence[trace.Link] = (),
    parent: context.Context | None = None,
) -> Iterator[trace.Span]:
    """Records the block as a span, which is current within the block, together with the baggage of `parent`."""
    common = {"messaging.system": SYSTEM, "messaging.operation.name": operation, "messaging.operation.type": operation}
    if topic:
        common["messaging.destination.name"] = topic
    span = _tracer.start_span(f"{operation} {topic}".strip(), parent, kind, {**common, **attributes}, links)
    token = context.attach(trace.set_span_in_context(span, parent))
    try:
        yield span
    except GeneratorExit:
        raise
    except BaseException as error:  # This includes cancellation, which is how an ack timeout ends a handler.
        span.set_attribute("error.type", _name_of(type(error)))
        span.set_status(trace.StatusCode.ERROR, reason_of(error))
        with suppress(Exception):  # The exception's own `__str__` may fail, which must not replace the exception.
            span.record_exception(error)
        raise
    finally:
        context.detach(token)
        span.end()


def _name_of(kind: type) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def _id_attributes(id: MessageId) -> dict[str, Any]:
    return {"messaging.message.id": str(id), "messaging.destination.partition.id": str(id.shard)}


def _subscription_of(message: Message) -> dict[str, str]:
    name = subscription_of(message)
    return {} if name is None else {"messaging.destination.subscription.name": name}


def _context_of(message: Message) -> context.Context:
    """Returns the context in which the message was sent. It is empty if the message has none or cannot be decoded."""
    try:
        return _context_in(message.properties)
    except MagnetarError:
        return context.Context()


def _context_in(properties: Mapping[str, str] | None) -> context.Context:
    return propagate.extract(properties, context.Context()) if properties else context.Context()


def _links(contexts: Iterable[context.Context]) -> list[trace.Link]:
    """Returns one link for each distinct span that is current in one of the contexts."""
    spans = (trace.get_current_span(one).get_span_context() for one in contexts)
    return [trace.Link(span) for span in {span.span_id: span for span in spans if span.is_valid}.values()]


class _Blocks:
    """Records the `process` spans of workers and of `with message:` blocks."""

    processing = staticmethod(_processing_one)

    def __init__(self) -> None:
        self._open: dict[Message, AbstractContextManager[trace.Span]] = {}

    def entered(self, message: Message) -> None:
        if message not in self._open:
            block = self._open[message] = _processing_one(message)
            block.__enter__()

    def exited(self, message: Message, error: BaseException | None) -> None:
        if (block := self._open.pop(message, None)) is not None:
            if error is None:
                block.__exit__(None, None, None)
            else:
                block.__exit__(type(error), error, error.__traceback__)


_blocks = _Blocks()


class _Sends:
    """Records the `send` and `create` spans of producers."""

    def links(self, properties: Mapping[str, str] | None) -> Sequence[trace.Link]:
        return _links([_context_in(properties)]) if properties else ()

    def current_context(self) -> Mapping[str, str]:
        carrier: dict[str, str] = {}
        propagate.inject(carrier)
        return carrier

    def merged(self, own: Mapping[str, str], added: Mapping[str, str]) -> Mapping[str, str]:
        """Adds a trace context to properties. It replaces an invalid W3C context, but no other property."""
        return {**own, **{name: text for name, text in added.items() if name not in own or name in TRACE_PROPERTIES}}

    def sending(
        self, topic: str, links: Sequence[trace.Link], *, adds_context: bool, count: int | None = None
    ) -> AbstractContextManager[trace.Span]:
        kind = trace.SpanKind.PRODUCER if adds_context else trace.SpanKind.CLIENT
        attributes = {} if count is None else {"messaging.batch.message_count": count}
        return _span("send", topic, kind, attributes, links[:LINKS_MAX])

    def stored(self, span: trace.Span, id: MessageId) -> None:
        span.set_attributes(_id_attributes(id))

    def creating(self, topic: str) -> AbstractContextManager[trace.Span]:
        return _span("create", topic, trace.SpanKind.PRODUCER, {})
