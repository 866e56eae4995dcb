"""Exchanges and bindings, which only the sending process knows. The broker stores none."""

import re
import sys
from collections import defaultdict
from functools import lru_cache
from typing import Any

from magnetar.integrations.celery._errors import Refused
from magnetar.integrations.celery._settings import Settings, settings_of

EXCHANGE_TYPES = frozenset({"direct", "topic", "fanout"})


class Routes:
    """What this process has declared or configured for one namespace. Threads share it without a lock."""

    def __init__(self) -> None:
        self.queues: set[str] = set()
        self.types: dict[str, str] = {}
        self.bindings: dict[str, set[tuple[str, str]]] = defaultdict(set)
        """The pairs of a queue and a routing key of each exchange that is not broadcast."""
        self.event_exchanges = {"celeryev"}

    def declare(self, exchange: str, kind: str) -> None:
        if kind not in EXCHANGE_TYPES:
            raise Refused(f"an exchange must be direct, topic or fanout (exchange=`{exchange}` type=`{kind}`)")
        self.types[exchange] = kind

    def is_broadcast(self, exchange: str) -> bool:
        return self.types.get(exchange) == "fanout" or self.is_for_celery(exchange)

    def is_for_celery(self, exchange: str) -> bool:
        """Returns whether the exchange carries commands, replies or events."""
        return exchange in self.event_exchanges or exchange.endswith(".pidbox")

    def learn(self, app: Any, exchange: str) -> None:
        """Adds the app's `task_queues` that use an exchange. A sender declares at most the queue that it names."""
        for queue in list(app.amqp.queues.values()):
            for bound in queue.bindings or [queue]:
                if bound.exchange is not None and bound.exchange.name == exchange:
                    self.declare(exchange, bound.exchange.type)
                    if not self.is_broadcast(exchange):
                        self.bindings[exchange].add((queue.name, bound.routing_key or ""))

    def queues_for(self, exchange: str, routing_key: str) -> list[str]:
        """Raises Refused if there are none, because another process may have declared a binding."""
        is_topic = self.types.get(exchange) == "topic"
        queues = {
            queue
            for queue, key in list(self.bindings[exchange])
            if (matches(key, routing_key) if is_topic else key == routing_key)
        }
        if not queues:
            raise Refused(
                "this process knows no queue for the route, and Magnetar stores no bindings: add the queue to the "
                f"sender's task_queues (exchange=`{exchange}` routing_key=`{routing_key}`)"
            )
        return sorted(queues)


_routes: dict[object, Routes] = {}


def routes_of(settings: Settings) -> Routes:
    return _routes.setdefault((settings.gateways, settings.namespace), Routes())


def apps_of(settings: Settings) -> list[Any]:
    """Returns the Celery apps of this process that use this broker. kombu does not say whom a connection serves."""
    state, found = sys.modules.get("celery._state"), []
    for app in [] if state is None else list(state._get_active_apps()):
        urls = (app.conf.broker_read_url, app.conf.broker_write_url) if app.configured else ()
        for url in (url for url in urls if "magnetar" in str(url)):
            try:
                other = settings_of(app.connection_for_write(url))
            except Refused:
                continue
            if (other.gateways, other.namespace) == (settings.gateways, settings.namespace):
                found.append(app)
                break
    return found


def matches(pattern: str, routing_key: str) -> bool:
    """Applies the rule of topic exchanges: `*` stands for one word, and `#` for any number of words."""
    return _expression(pattern).fullmatch(f".{routing_key}") is not None


@lru_cache(maxsize=1024)
def _expression(pattern: str) -> re.Pattern[str]:
    wildcards = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}
    return re.compile("".join(wildcards.get(word, re.escape(f".{word}")) for word in pattern.split(".")))
