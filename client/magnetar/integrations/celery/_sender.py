"""Publishes the messages of one connection."""

import os
from collections.abc import Mapping
from functools import cache
from time import time
from typing import Any, NamedTuple

from magnetar.integrations.celery._batch import Outgoing, add_to_batch
from magnetar.integrations.celery._broadcasts import TTL_S, EventSender
from magnetar.integrations.celery._calls import CALL, Call
from magnetar.integrations.celery._errors import Refused, unless_forbidden
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._levels import Levels
from magnetar.integrations.celery._messages import delay_of, envelope
from magnetar.integrations.celery._revocations import RETENTION_S, TOPIC, revocation_in
from magnetar.integrations.celery._route_store import FRESH_S, RouteStore
from magnetar.integrations.celery._route_table import Binding
from magnetar.integrations.celery._routes import WORKER_DIRECT, Routes, matching
from magnetar.integrations.celery._settings import exchange_topic

ATTEMPT = "magnetar attempt"
"""The key of the `_Attempt` in the properties of a message that has not been confirmed."""


class _Attempt(NamedTuple):
    """What must be the same when kombu repeats a publish, so that the broker recognizes the repeat.

    The task's id cannot be the idempotency key, because `retry` sends the task again with the same id.
    """

    key: str
    sent_s: float
    delay_s: float


class Sender:
    """Finds the topics for each message. `apps` are the Celery apps whose queues count as declared."""

    def __init__(self, gateways: Gateways, routes: Routes, store: RouteStore, levels: Levels, apps: list[Any]) -> None:
        self._settings = gateways.settings
        self._gateways = gateways
        self._routes = routes
        self._route_store = store
        self._levels = levels
        self._apps = apps
        self._topic_of = cache(self._settings.topic_of)
        self._created: set[str] = set()
        self._events: dict[str, EventSender] = {}

    def publish(self, message: Mapping[str, Any], exchange: str, routing_key: str, call: Call) -> None:
        """Returns when the message is durable, unless it is an event or the caller is in a `batch`."""
        shared = message["properties"]  # kombu passes the same dict to each of its retries.
        message = {**message, "properties": {name: one for name, one in shared.items() if name not in (ATTEMPT, CALL)}}
        if exchange in self._routes.event_exchanges:
            if exchange not in self._events:
                self._events[exchange] = EventSender(Gateways(self._settings), exchange_topic(exchange))
            self._events[exchange].send(envelope(message, exchange, routing_key, time(), None))
            return
        if ATTEMPT not in shared:
            shared[ATTEMPT] = _Attempt(os.urandom(16).hex(), time(), delay_of(message["headers"], time()))
        with call.limited():
            self._store(message, exchange, routing_key, shared[ATTEMPT], call)
        del shared[ATTEMPT]

    def _store(
        self, message: Mapping[str, Any], exchange: str, routing_key: str, attempt: _Attempt, call: Call
    ) -> None:
        line, properties = envelope(message, exchange, routing_key, attempt.sent_s, attempt.key), message["properties"]
        topics = self._topics_for(exchange, routing_key, properties.get("priority") or 0)
        due_s = attempt.sent_s + attempt.delay_s if attempt.delay_s else 0.0
        if not self._routes.is_for_celery(exchange):
            task_id = message["headers"].get("id") or properties.get("correlation_id") or attempt.key
            outgoing = [Outgoing(self._gateways, topic, int(due_s), line, str(task_id)) for topic in topics]
            if add_to_batch(outgoing, call):
                return
        elif self._routes.types.get(exchange) == "fanout" and (revocation := revocation_in(message)):
            self._gateways.publish(self._create(TOPIC, retention=RETENTION_S), [revocation])
        for topic in topics:
            self._gateways.publish(topic, [line], due_s=due_s)

    def create_queue(self, topic: str) -> str:
        """Creates the subscription before the first message, because a topic without one keeps messages for 7 days."""
        if topic not in self._created:
            try:
                self._gateways.post(self._gateways.queue_path(topic, "create"))
            except Refused as error:
                if error.status != 403:
                    raise
                raise Refused(
                    "the token may not create this queue: start a worker for it first, or grant the token `consume` "
                    f"(topic=`{self._settings.namespace}/{topic}`)",
                    error.status,
                ) from error
            self._created.add(topic)
        return topic

    def create_exchange(self, exchange: str) -> str:
        return self._create(exchange_topic(exchange), ttl=TTL_S)

    def _create(self, topic: str, **policy: int) -> str:
        if topic not in self._created:
            self._gateways.create(topic, **policy)
            self._created.add(topic)
        return topic

    def bind(self, binding: Binding) -> None:
        """Stores a binding. The queue is created first, because senders skip a queue that does not exist."""
        self.create_queue(self._topic_of(binding.queue))
        self._route_store.table()
        self._route_store.bind(binding, self._routes.type_for(binding))
        self._routes.existence.pop(binding.queue, None)
        self._routes.unstored.get(binding.exchange, {}).pop(binding, None)

    def _topics_for(self, exchange: str, routing_key: str, priority: int) -> list[str]:
        if not exchange or exchange == WORKER_DIRECT:
            return [self._topic_for(f"{routing_key}.dq2" if exchange else routing_key, priority, creates=True)]
        configured = {} if self._routes.is_broadcast(exchange) else self._routes.learn(self._apps, exchange)
        if self._routes.is_broadcast(exchange):
            return [self.create_exchange(exchange)]
        for binding in matching(self._routes.unstored.get(exchange, {}), routing_key):
            self.bind(binding)
        own = {binding.queue for binding in matching(configured, routing_key)}
        for age_s_max in FRESH_S, 0:
            stored = matching(self._route_store.table(age_s_max).bindings.get(exchange, {}), routing_key)
            if queues := own.union(self._route_store.existing({binding.queue for binding in stored} - own)):
                return [self._topic_for(queue, priority, creates=queue in own) for queue in sorted(queues)]
        raise Refused(
            "no queue is bound to the route: start a worker for its queue, or add the queue to the sender's "
            f"task_queues (exchange=`{exchange}` routing_key=`{routing_key}`)"
        )

    def _topic_for(self, queue: str, priority: int, *, creates: bool) -> str:
        level = self._levels.to_send(queue, int(priority)) if priority else 0
        if creates:
            self.create_queue(self._topic_of(queue))
        topic = self._topic_of(queue, level)
        if level and topic not in self._created:
            with unless_forbidden():  # The workers then create the subscription when they get the announcement.
                self.create_queue(topic)
            self._created.add(topic)
        return topic
