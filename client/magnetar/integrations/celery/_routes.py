"""The exchanges and bindings that this process knows, and the rules by which they match a routing key."""

import re
import sys
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from magnetar.integrations.celery._errors import Refused
from magnetar.integrations.celery._route_table import Binding, RouteTable
from magnetar.integrations.celery._settings import Settings, settings_of

EXCHANGE_TYPES = frozenset({"direct", "topic", "fanout"})
WORKER_DIRECT = "C.dq2"
"""The exchange of Celery's `worker_direct`. Its bindings are not stored, because each worker name would add one."""


class Routes:
    """What this process has declared, configured or read for one namespace. Threads share it without a lock.

    Attributes:
        table: The copy that `_route_store.py` has read last.
        unstored: For each exchange, the bindings that senders have declared and not stored yet.
        existence: For each bound queue, whether it exists, and until when that is assumed.
    """

    def __init__(self) -> None:
        self.queues: set[str] = set()
        self.types: dict[str, str] = {}
        self.event_exchanges = {"celeryev"}
        self.table = RouteTable()
        self.unstored: dict[str, dict[Binding, str]] = {}
        self.existence: dict[str, tuple[bool, float]] = {}

    def declare(self, exchange: str, kind: str) -> None:
        if kind not in EXCHANGE_TYPES:
            raise Refused(f"an exchange must be direct, topic or fanout (exchange=`{exchange}` type=`{kind}`)")
        self.types[exchange] = kind

    def is_broadcast(self, exchange: str) -> bool:
        return self.types.get(exchange) == "fanout" or self.is_for_celery(exchange)

    def is_for_celery(self, exchange: str) -> bool:
        """Returns whether the exchange carries commands, replies or events."""
        return exchange in self.event_exchanges or exchange.endswith(".pidbox")

    def type_for(self, binding: Binding) -> str:
        """Returns the type of the binding's exchange, which another process may have declared."""
        stored = self.table.bindings.get(binding.exchange, {})
        return self.types.get(binding.exchange) or next(iter(stored.values()), "direct")

    def learn(self, apps: list[Any], exchange: str) -> dict[Binding, str]:
        """Declares an exchange as the apps' `task_queues` do, and returns their bindings to it."""
        bindings = {}
        for queue in [queue for app in apps for queue in list(app.amqp.queues.values())]:
            for bound in queue.bindings or [queue]:
                if bound.exchange is not None and bound.exchange.name == exchange:
                    self.declare(exchange, bound.exchange.type)
                    bindings[Binding(exchange, bound.routing_key or "", queue.name)] = bound.exchange.type
        return bindings

    def forget(self, is_selected: Callable[[Binding], bool]) -> None:
        for bindings in list(self.unstored.values()):
            for binding in filter(is_selected, list(bindings)):
                bindings.pop(binding, None)


def matching(bindings: Mapping[Binding, str], routing_key: str) -> list[Binding]:
    """Returns the bindings that receive a message. Each is given with the type of its exchange."""
    return [
        binding
        for binding, kind in list(bindings.items())
        if (matches(binding.key, routing_key) if kind == "topic" else binding.key == routing_key)
    ]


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
