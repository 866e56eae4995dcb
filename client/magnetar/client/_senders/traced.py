"""The producer that `Client.producer` creates while tracing is on."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from magnetar.client._producer.batching import (
    OutgoingMessage,
    cost_of,
    pairs_of,
    properties_size,
)
from magnetar.client._producer.receipts import MessageIds
from magnetar.client._producer.validation import (
    PROPERTIES_MAX,
    checked_properties,
)
from magnetar.client.message_id import MessageId
from magnetar.client.producer import Chunk, Producer, with_properties


class SendHooks(Protocol):
    """Records the spans of a producer. Spans and links are objects of the tracing library."""

    def links(self, properties: Mapping[str, str] | None) -> Sequence[Any]:
        """Returns a link to the trace context in the properties, or nothing if they have none."""

    def current_context(self) -> Mapping[str, str]:
        """Returns the current trace context as properties."""

    def merged(self, own: Mapping[str, str], added: Mapping[str, str]) -> Mapping[str, str]:
        """Returns a message's own properties together with a trace context."""

    def sending(
        self, topic: str, links: Sequence[Any], *, adds_context: bool, count: int | None = None
    ) -> AbstractContextManager[Any]:
        """Returns the span of a call that waits until its message, or its `count` messages, are stored."""

    def stored(self, span: Any, id: MessageId) -> None:
        """Adds the id of a stored message to its span."""

    def creating(self, topic: str) -> AbstractContextManager[Any]:
        """Returns the span of a call that does not wait for its message."""


class _Carrier(dict[str, str]):
    """The properties of a message whose span is already being recorded: its `own` ones, and the trace context."""

    def __init__(self, hooks: SendHooks, own: Mapping[str, str], added: Mapping[str, str]) -> None:
        super().__init__(hooks.merged(own, added))
        self.own, self.added = own, added


class TracedProducer(Producer[Any]):
    """A producer that records spans, and adds their context to each message that has no context yet.

    It adds the context only after `Producer` has validated and encoded the arguments, so that tracing changes neither
    what a call stores nor what it raises.
    """

    def __init__(self, hooks: SendHooks, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._hooks, self._checks_each = hooks, True

    async def send(self, payload: Any, *, properties: Mapping[str, str] | None = None, **options: Any) -> MessageId:
        hooks, own = self._hooks, {} if properties is None else checked_properties(properties)
        links = hooks.links(own)
        with hooks.sending(self.topic, links, adds_context=not links) as span:
            carrier = _Carrier(hooks, own, {} if links else hooks.current_context())
            id = await super().send(payload, properties=carrier, **options)
            hooks.stored(span, id)
            return id

    async def _send_valid(
        self,
        values: Sequence[bytes],
        keys: Sequence[bytes | None] | None,
        chunks: Sequence[Chunk],
        each: Sequence[tuple[OutgoingMessage, int]] | None,
        sequence: int | None,
        due_us: int | None = None,
    ) -> MessageIds:
        each = each or with_properties(values, keys, None, None, sequence, self._router)
        own_links = [self._hooks.links(pairs_of(own)) for (_, _, _, own, _, _), _ in each]
        links = [link for some in own_links for link in some]
        with self._hooks.sending(self.topic, links, adds_context=not (values and all(own_links)), count=len(values)):
            current = self._hooks.current_context()
            each = [one if own else self._adding(*one, current) for one, own in zip(each, own_links, strict=True)]
            return await super()._send_valid(values, keys, chunks, each, sequence, due_us)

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
        if self._hooks.links(pairs_of(message[3])):
            return message, cost
        with self._hooks.creating(self.topic):
            return self._adding(message, cost, self._hooks.current_context())

    def _adding(self, message: OutgoingMessage, cost: int, added: Mapping[str, str]) -> tuple[OutgoingMessage, int]:
        """Returns the message with a trace context, or unchanged if the context would take it over a limit."""
        payload, key, slot, own, time_us, sequence = message
        pairs = self._hooks.merged(pairs_of(own), added)
        traced_cost = cost_of(len(payload), key, properties_size(pairs), time_us)
        is_too_large = traced_cost > self._router.size_bytes_max or len(pairs) > PROPERTIES_MAX
        if not added or is_too_large or self._router.refusal([(payload, key, pairs)]):
            return message, cost
        return (payload, key, slot, pairs, time_us, sequence), traced_cost
