"""Publishes the messages of one connection."""

import logging
import os
from collections.abc import Mapping
from functools import cache
from time import time
from typing import Any, NamedTuple

from magnetar.integrations.celery._batch import Outgoing, add_to_batch
from magnetar.integrations.celery._broadcasts import TTL_S, EventSender
from magnetar.integrations.celery._calls import CALL, Call
from magnetar.integrations.celery._errors import Refused
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._messages import delay_of, envelope
from magnetar.integrations.celery._revocations import RETENTION_S, TOPIC, revocation_in
from magnetar.integrations.celery._routes import Routes
from magnetar.integrations.celery._settings import Settings, exchange_topic

ATTEMPT = "magnetar attempt"
"""The key of the `_Attempt` in the properties of a message that has not been confirmed."""

log = logging.getLogger("magnetar.celery")


class _Attempt(NamedTuple):
    """What must be the same when kombu repeats a publish, so that the broker recognizes the repeat.

    The task's id cannot be the idempotency key, because `retry` sends the task again with the same id.
    """

    key: str
    sent_s: float
    delay_s: float


class Sender:
    """Finds the topics for each message. `apps` are the Celery apps whose queues count as declared."""

    def __init__(self, settings: Settings, gateways: Gateways, routes: Routes, apps: list[Any]) -> None:
        self._settings = settings
        self._gateways = gateways
        self._routes = routes
        self._apps = apps
        self._topics_of = cache(settings.topics_of)
        self._created: set[str] = set()
        self._events: dict[str, EventSender] = {}
        self._has_warned = False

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

    def _topics_for(self, exchange: str, routing_key: str, priority: int) -> list[str]:
        if exchange and not self._routes.is_broadcast(exchange):
            for app in self._apps:
                self._routes.learn(app, exchange)
        if exchange and self._routes.is_broadcast(exchange):
            return [self.create_exchange(exchange)]
        if priority and len(self._settings.priority_steps) == 1 and not self._has_warned:
            self._has_warned = True
            log.warning("priorities have no effect: give senders and workers the transport option priority_steps")
        level = self._settings.level_of(int(priority))
        queues = self._routes.queues_for(exchange, routing_key) if exchange else [routing_key]
        return [self.create_queue(self._topics_of(queue)[level]) for queue in queues]
