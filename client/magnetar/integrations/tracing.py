"""OpenTelemetry spans for sending and processing messages. Requires the `opentelemetry` extra.

    from magnetar.integrations import tracing

    tracing.instrument()

The spans follow OpenTelemetry's semantic conventions for messaging. The trace context travels in the properties of a
message, so it is kept wherever the properties are: in retries, scheduled messages, dead letters and Kafka headers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from magnetar.client._core import hooks
from magnetar.client._core.dead_letters import reason_of
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client._producer.batching import cost_of, properties_size
from magnetar.client._producer.receipts import MessageIds
from magnetar.client._producer.validation import PROPERTIES_MAX, checked_properties
from magnetar.client.errors import MagnetarError
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.producer import OutgoingMessage, Producer, _Chunk, _with_properties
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
    hooks.producer_class, hooks.messages = _TracedProducer, _blocks


def uninstrument() -> None:
    """Turns tracing off."""
    global _tracer
    _tracer = trace.NoOpTracer()
    hooks.producer_class = hooks.messages = None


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
    source = message.batch.source
    if not isinstance(source, SubscriptionFetcher):
        return {}
    return {"messaging.destination.subscription.name": source._core.subscription}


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


class _Carrier(dict[str, str]):
    """The properties of a message whose span is already being recorded: its `own` ones, and the trace context."""

    def __init__(self, own: Mapping[str, str], added: Mapping[str, str]) -> None:
        super().__init__(_merged(own, added))
        self.own, self.added = own, added


def _current_context() -> dict[str, str]:
    carrier: dict[str, str] = {}
    propagate.inject(carrier)
    return carrier


def _merged(own: Mapping[str, str], added: Mapping[str, str]) -> dict[str, str]:
    """Adds a trace context to properties. It replaces an invalid W3C context, but no other property."""
    return {**own, **{name: text for name, text in added.items() if name not in own or name in TRACE_PROPERTIES}}


class _TracedProducer(Producer[Any]):
    """A producer that records spans, and adds their context to each message that has no context yet.

    It adds the context only after `Producer` has validated and encoded the arguments, so that tracing changes neither
    what a call stores nor what it raises.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._checks_each = True

    async def send(self, payload: Any, *, properties: Mapping[str, str] | None = None, **options: Any) -> MessageId:
        own = {} if properties is None else checked_properties(properties)
        links = _links([_context_in(own)])
        kind = trace.SpanKind.CLIENT if links else trace.SpanKind.PRODUCER
        with _span("send", self.topic, kind, {}, links) as span:
            id = await super().send(payload, properties=_Carrier(own, {} if links else _current_context()), **options)
            span.set_attributes(_id_attributes(id))
            return id

    async def _send_valid(
        self,
        values: Sequence[bytes],
        keys: Sequence[bytes | None] | None,
        chunks: Sequence[_Chunk],
        each: Sequence[tuple[OutgoingMessage, int]] | None,
        sequence: int | None,
    ) -> MessageIds:
        each = each or _with_properties(values, keys, None, None, sequence, self._router)
        own_links = [_links([_context_in(own)]) if own else [] for (_, _, _, own, _, _), _ in each]
        links = [link for some in own_links for link in some][:LINKS_MAX]
        kind = trace.SpanKind.CLIENT if values and all(own_links) else trace.SpanKind.PRODUCER
        with _span("send", self.topic, kind, {"messaging.batch.message_count": len(values)}, links):
            current = _current_context()
            each = [one if own else self._adding(*one, current) for one, own in zip(each, own_links, strict=True)]
            return await super()._send_valid(values, keys, chunks, each, sequence)

    def _checked(
        self, payload: Any, key: Any, properties: Mapping[str, str] | None, *others: Any, **options: Any
    ) -> tuple[OutgoingMessage, int]:
        if isinstance(properties, _Carrier):
            return self._adding(*super()._checked(payload, key, properties.own, *others, **options), properties.added)
        return self._with_context(*super()._checked(payload, key, properties, *others, **options))

    def _with_context(self, message: OutgoingMessage, cost: int) -> tuple[OutgoingMessage, int]:
        """Records a `create` span for a message of `send_nowait` or of a transaction.

        The span cannot wait for the receipt. The producer would conclude that the application has awaited the receipt.
        It would then no longer raise the failure of a message whose receipt the application ignores.
        """
        if _links([_context_in(message[3])]):
            return message, cost
        with _span("create", self.topic, trace.SpanKind.PRODUCER, {}):
            return self._adding(message, cost, _current_context())

    def _adding(self, message: OutgoingMessage, cost: int, added: Mapping[str, str]) -> tuple[OutgoingMessage, int]:
        """Returns the message with a trace context, or unchanged if the context would take it over a limit."""
        payload, key, slot, own, time_us, sequence = message
        pairs = _merged(own or {}, added)
        traced_cost = cost_of(len(payload), key, properties_size(pairs), time_us)
        is_too_large = traced_cost > self._router.size_bytes_max or len(pairs) > PROPERTIES_MAX
        if not added or is_too_large or self._router.refusal([(payload, key, pairs)]):
            return message, cost
        return (payload, key, slot, pairs, time_us, sequence), traced_cost
