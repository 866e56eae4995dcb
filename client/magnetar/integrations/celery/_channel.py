"""A kombu channel, which maps the operations of AMQP to those of the gateway.

A queue is a topic with the subscription `celery`, and a further topic for each priority level in use (`_levels.py`).
`_sender.py` publishes, `_receiver.py` pulls the messages of queues, and `_broadcasts.py` has those that go to every
consumer. `_route_store.py` keeps the bindings in the cluster.

Declaring a queue creates nothing, because only its bindings show whether it needs a topic. The topic is created before
the queue's binding is stored, or its first message is sent or received.
"""

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu import Message, Queue
from kombu.transport.base import StdChannel

from magnetar.integrations.celery._broadcasts import Listener, end_of
from magnetar.integrations.celery._calls import Call, call_with, current_call
from magnetar.integrations.celery._errors import GatewayUnavailable, Refused, unless_forbidden
from magnetar.integrations.celery._holdings import Lease, Outcome
from magnetar.integrations.celery._messages import opened
from magnetar.integrations.celery._receiver import Receiver
from magnetar.integrations.celery._route_table import Binding
from magnetar.integrations.celery._routes import WORKER_DIRECT, matches
from magnetar.integrations.celery._session import Audience, Session

if TYPE_CHECKING:
    from kombu.transport.base import Transport


class _Consumer(NamedTuple):
    callback: Callable[[Any], None]
    no_ack: bool
    listeners: list[Listener]
    queue: str
    levels: set[int]
    """The priority levels that it pulls. There are none if the queue only receives broadcasts."""


class Channel(StdChannel):  # type: ignore[misc]
    """The methods have the names and arguments that kombu expects."""

    def __init__(self, connection: Transport, session: Session, channel_id: int) -> None:
        self._transport = connection
        self._client = connection.client
        self.channel_id = channel_id
        self.closed = False
        self._session = session
        self._routes = session.routes
        self._pid = os.getpid()
        self._prefetch = 0
        self._consumers: dict[str, _Consumer] = {}
        self._receiver: Receiver | None = None
        self._announcements_seen = 0

    @property
    def connection(self) -> Transport:
        """The connection's current transport, which lets a closed channel still declare and send.

        kombu closes the channel after an error, and replaces it only if it can reconnect during the same call. After
        a longer outage, a producer that lives long, such as that of beat, therefore still has the closed channel.
        """
        return self._client.transport if self.closed else self._transport

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        if self._pid == os.getpid():  # The threads and the leases of a forked copy belong to the parent.
            for tag in list(self._consumers):
                self.basic_cancel(tag)
            if self._receiver is not None:
                self._receiver.close()
        self._transport.close_channel(self)

    # --- exchanges and queues ---

    def exchange_declare(self, exchange: str, type: str = "direct", passive: bool = False, **_: Any) -> None:
        if not passive:
            self._routes.declare(exchange, type or "direct")
        elif exchange not in self._routes.types:
            raise Refused(f"this process has not declared the exchange (exchange=`{exchange}`)", 404)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        is_broadcast = self._routes.is_broadcast(exchange)
        self._routes.types.pop(exchange, None)
        if not is_broadcast:
            self._session.store.unbind(lambda binding: binding.exchange == exchange)

    def exchange_bind(self, **_: Any) -> None:
        raise Refused("an exchange cannot be bound to another: bind the queues to both")

    def queue_declare(self, queue: str = "", passive: bool = False, auto_delete: bool = False, **_: Any) -> Any:
        queue = queue or f"amq.gen-{uuid4()}"
        if auto_delete and not passive:
            self._session.transient.add(queue)
            return queue_declare_ok_t(queue, 0, 0)
        # Senders and consumers declare their queues, but have no use for the number of messages.
        is_counted = passive or not (current_call() or _discards_count(sys._getframe(1)))
        counts = self._on_topics(queue, self._session.gateways.get, "backlog") if is_counted else []
        if passive and not counts and queue not in self._routes.queues and queue not in self._session.transient:
            raise Refused(f"NOT_FOUND - the queue does not exist (queue=`{queue}`)", 404)
        self._routes.queues.add(queue)
        return queue_declare_ok_t(queue, sum(one["backlog"] for one in counts), 0)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if not self._routes.is_broadcast(exchange):
            if exchange and exchange != WORKER_DIRECT:
                self._bind(Binding(exchange, routing_key or "", queue))
            return
        audiences = self._session.audiences.setdefault(queue, {})
        if exchange not in audiences:
            # The position is taken now, because a caller binds its queue for replies before it sends its command.
            with (current_call() or Call()).limited():
                topic = self._session.sender.create_exchange(exchange)
                audiences[exchange] = Audience(topic, end_of(self._session.gateways, topic), set())
        audiences[exchange].patterns.add("#" if self._routes.types.get(exchange) == "fanout" else routing_key)

    def _bind(self, binding: Binding) -> None:
        """Stores a binding. Celery binds each queue to an exchange of the same name, which few applications use."""
        is_implicit, store = binding.exchange == binding.key == binding.queue, self._session.store
        if (call := current_call()) is not None:
            # What is not stored now is stored before a message needs it.
            self._routes.unstored.setdefault(binding.exchange, {})[binding] = self._routes.type_for(binding)
            if not is_implicit:
                with call.limited(), unless_forbidden():
                    self._session.sender.bind(binding)
            return
        is_for_consumer = _is_consumer_declaring()
        if is_for_consumer and not is_implicit and not store.keep():
            raise store.refusal("admin")  # The binding would be lost with the default retention.
        with unless_forbidden() if is_implicit else nullcontext():
            self._session.sender.bind(binding)
        if not is_for_consumer:  # A consumer waits once for all its queues, before it consumes.
            store.settle()

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if not self._routes.is_broadcast(exchange):
            self._session.store.unbind(Binding(exchange, routing_key or "", queue).__eq__)
        elif (audience := self._session.audiences.get(queue, {}).get(exchange)) is not None:
            audience.patterns.discard("#" if self._routes.types.get(exchange) == "fanout" else routing_key)

    def queue_purge(self, queue: str, **_: Any) -> int:
        purged = self._on_topics(queue, self._session.gateways.post, "purge", scheduled="true")
        return sum(one["backlog"] + one["scheduled"] for one in purged)

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> int:
        """Removes the queue's bindings and purges it. Its topics stay."""
        has_topics = self._has_topics(queue)
        if has_topics and if_empty:
            counts = self._on_topics(queue, self._session.gateways.get, "backlog")
            if any(one["backlog"] or one["scheduled"] for one in counts):
                return 0
        if has_topics:
            self._session.store.unbind(lambda binding: binding.queue == queue)
        purged = self.queue_purge(queue) if has_topics and not if_empty else 0
        self._session.audiences.pop(queue, None)
        self._session.transient.discard(queue)
        self._routes.queues.discard(queue)
        self._client.declared_entities.discard(hash(Queue(queue)))
        return purged

    def after_reply_message_received(self, queue: str) -> None:
        self.queue_delete(queue)

    def _has_topics(self, queue: str) -> bool:
        """Returns False for a queue that only receives broadcasts."""
        exchanges = self._session.audiences.get(queue)
        return not exchanges or not (
            queue in self._session.transient or any(map(self._routes.is_for_celery, exchanges))
        )

    def _on_topics(self, queue: str, send: Callable[[str], Any], operation: str, **query: object) -> list[Any]:
        """Returns the response for each existing topic of the queue."""
        responses, settings = [], self._session.settings
        levels = set(settings.levels)
        with unless_forbidden():
            levels |= self._session.store.table().levels_of(queue)  # A sender may have other steps.
        for topic in (settings.topic_of(queue, level) for level in sorted(levels)):
            try:
                responses.append(send(self._session.gateways.queue_path(topic, operation, **query)))
            except Refused as error:
                if error.status != 404:
                    raise
        return responses

    # --- sending ---

    def prepare_message(
        self,
        body: Any,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> dict[str, Any]:
        properties = {} if properties is None else properties
        properties.setdefault("priority", priority or 0)
        described = {"content_type": content_type, "content_encoding": content_encoding}
        return {"body": body, "headers": headers or {}, "properties": properties, **described}

    def basic_publish(
        self, message: Mapping[str, Any], exchange: str = "", routing_key: str = "", **options: Any
    ) -> None:
        self._session.sender.publish(message, exchange or "", routing_key or "", current_call() or call_with(options))

    # --- receiving ---

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch = prefetch_count
        if self._receiver is not None:
            self._receiver.set_prefetch(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], consumer_tag: str, **_: Any
    ) -> str:
        session, tag = self._session, consumer_tag or uuid4().hex
        if not all(map(self._routes.is_for_celery, session.audiences.get(queue) or [""])):
            session.load_revocations()
        if (has_topics := self._has_topics(queue)) and session.revocations is None:
            session.levels.follow()
        levels = session.levels.to_pull(queue) if has_topics else []
        topics = {level: self._created_topic(queue, level) for level in levels}
        session.store.settle()
        listeners = [
            Listener(session.settings, one.topic, one.position, partial(_selected, one), session.waker.wake)
            for one in session.audiences.get(queue, {}).values()
        ]
        self._consumers[tag] = _Consumer(callback, no_ack, listeners, queue, set(levels))
        self._announcements_seen = 0
        if topics:
            self._started_receiver().consume(tag, topics)
        return tag

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        if (consumer := self._consumers.pop(consumer_tag, None)) is not None:
            for listener in consumer.listeners:
                listener.follower.stop()
            if self._receiver is not None:
                self._receiver.cancel(consumer_tag)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if queue in self._session.audiences:
            raise Refused(f"a queue of a fanout exchange cannot be polled: use a consumer (queue=`{queue}`)")
        lease = self._started_receiver().get(self._topics_to_poll(queue))
        return None if lease is None else self._leased_message(lease, no_ack)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if self._receiver is not None:
            self._receiver.end(delivery_tag, Outcome.ACK, with_earlier=multiple)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if self._receiver is not None:
            self._receiver.end(delivery_tag, Outcome.NACK if requeue else Outcome.DEAD_LETTER)

    def basic_recover(self, requeue: bool = False) -> None:
        if self._receiver is not None:
            self._receiver.end(None, Outcome.RELEASE)

    def next_delivery(self) -> Callable[[], None] | None:
        """Returns a call that passes a received message to its consumer, or None if no message is ready."""
        if len(self._session.levels.announced) != self._announcements_seen:
            self._pull_announced_levels()
        for consumer in self._consumers.values():
            for listener in consumer.listeners:
                if listener.buffer:
                    audience, position, fields, sent_s = listener.buffer.popleft()
                    audience.position = position
                    return partial(consumer.callback, self._message(fields, sent_s, uuid4().hex))
        if self._receiver is None or (lease := self._receiver.take()) is None:
            return None
        consumer = self._consumers[lease.source.consumer]
        return partial(_deliver, consumer, lease, self._leased_message(lease, consumer.no_ack))

    def _pull_announced_levels(self) -> None:
        """Sends no request, which could fail. A pull creates its queue."""
        announced = self._session.levels.announced.copy()
        self._announcements_seen = len(announced)
        for tag, consumer in self._consumers.items():
            added = {level for queue, level in announced if queue == consumer.queue} - consumer.levels
            if added and consumer.levels:
                consumer.levels.update(added)
                topics = {level: self._session.settings.topic_of(consumer.queue, level) for level in added}
                self._started_receiver().consume(tag, topics)

    def _topics_to_poll(self, queue: str) -> Iterator[str]:
        """Yields the most urgent topic first. While a pull finds it empty, the process's copy of the table expires."""
        self._session.levels.to_pull(queue)
        yield self._created_topic(queue, 0)
        yield from (self._created_topic(queue, level) for level in self._session.levels.to_pull(queue)[1:])

    def _created_topic(self, queue: str, level: int) -> str:
        return self._session.sender.create_queue(self._session.settings.topic_of(queue, level))

    def _started_receiver(self) -> Receiver:
        if self._receiver is None:
            session = self._session
            self._receiver = Receiver(session.settings, self._prefetch, session.waker.wake, session.prepare_for)
        return self._receiver

    def _leased_message(self, lease: Lease, no_ack: bool) -> Any:
        fields, sent_s = opened(lease.message)
        lease.message = {}
        if no_ack:
            self.basic_ack(lease.receipt)
        return self._message(fields, sent_s, lease.receipt)

    def _message(self, fields: dict[str, Any], sent_s: float, tag: str) -> Any:
        if self._session.revocations is not None:
            self._session.revocations.apply(fields, sent_s)
        return Message(channel=self, delivery_tag=tag, **fields)


def _discards_count(caller: FrameType) -> bool:
    """Returns whether `Queue.declare` is calling. Counting would be most of what a worker's start costs the servers."""
    if (outer := caller.f_back) is None or outer.f_code.co_qualname != "Queue._create_queue":
        return False
    return outer.f_globals.get("__name__") == "kombu.entity" and not outer.f_locals["self"].on_declared


def _is_consumer_declaring() -> bool:
    return any(frame.f_code.co_qualname == "Consumer.declare" for frame, _ in walk_stack(sys._getframe()))


def _deliver(consumer: _Consumer, lease: Lease, message: Any) -> None:
    try:
        consumer.callback(message)
    except Exception as error:
        lease.has_raised = not isinstance(error, GatewayUnavailable)  # An outage is not the message's fault.
        raise


def _selected(audience: Audience, position: str, message: Mapping[str, Any]) -> object:
    fields, sent_s = opened(message)
    routing_key = str(fields["delivery_info"].get("routing_key"))
    is_wanted = any(matches(pattern, routing_key) for pattern in list(audience.patterns))
    return (audience, position, fields, sent_s) if is_wanted else None
