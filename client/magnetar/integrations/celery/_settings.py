"""Reads the broker URL and the transport options, and names the topics.

Pure: this module does no I/O.
"""

import re
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from math import inf
from typing import Any

from kombu.utils.url import parse_url

from magnetar.integrations.celery._errors import Refused

SCHEMES = ("magnetar", "magnetars")
PORT = 7630
SUBSCRIPTION = "celery"
PRIORITY_LEVELS_MAX = 10
PRIORITY_STEPS = (0, 3, 6, 9)
"""The default of the transport for Redis."""

_NAMESPACE = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
_ESCAPED = re.compile(r"[^\w.-]|^[.-]|_(?=_)|\.(?=(later|dead)\Z)", re.ASCII)
"""The characters that a topic's name cannot have, and those that would make it the name of another topic."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a connection.

    Attributes:
        gateways: The host and port of each gateway.
        publish_timeout_s: How long each request of a sender may take.
        priority_steps: The lowest priority number of each level. The first level is the most urgent.
        has_own_steps: Whether the application has set the steps. Its workers then pull all levels from the start.
    """

    gateways: tuple[tuple[str, int], ...]
    namespace: str = "public/default"
    is_secure: bool = False
    ca: str | None = None
    token: str = field(default="", repr=False)
    token_file: str | None = None
    connect_timeout_s: float = 5.0
    publish_timeout_s: float = inf
    lease_s: float = 60.0
    deliveries_max: int = 10
    priority_steps: tuple[int, ...] = PRIORITY_STEPS
    has_own_steps: bool = False

    @property
    def levels(self) -> tuple[int, ...]:
        """The first priority of each level, which identifies it. The most urgent level is always 0."""
        return 0, *self.priority_steps[1:]

    def level_of(self, priority: int) -> int:
        return self.levels[max(0, bisect_right(self.priority_steps, priority) - 1)]

    def topic_of(self, queue: str, level: int = 0) -> str:
        return escaped(queue) + (f"__p{level}" if level else "")


def escaped(name: str) -> str:
    """Returns a topic name that no other name has. An escaped byte becomes `__` and two hexadecimal digits."""
    return _ESCAPED.sub(lambda found: "".join(f"__{byte:02x}" for byte in found[0].encode()), name)


def exchange_topic(exchange: str) -> str:
    return f"__exchange.{escaped(exchange)}"


def settings_of(connection: Any) -> Settings:
    """Returns the settings of a kombu connection. Raises Refused."""
    own = {name: getattr(connection, name) for name in ("hostname", "port", "virtual_host", "password", "ssl")}
    own["transport"] = connection.transport_cls
    urls = [parse_url(url) if "://" in url else {**own, "hostname": url} for url in connection.alt] or [own]
    namespaces = {(url["virtual_host"] or "").strip("/") or "public/default" for url in urls}
    if len(namespaces) > 1 or len({url["transport"] for url in urls}) > 1:
        raise Refused("the broker URLs differ in their scheme or namespace: name only gateways of one cluster")
    if not _NAMESPACE.fullmatch(namespace := namespaces.pop()):
        raise Refused(f"the path of the broker URL must be /TENANT/NAMESPACE, or empty (path=`{namespace}`)")
    tls = urls[0].get("ssl") or own["ssl"]
    files = tls if isinstance(tls, Mapping) else {}
    options = connection.transport_options
    settings = Settings(
        tuple((url["hostname"] or "localhost", int(url["port"] or PORT)) for url in urls),
        namespace,
        is_secure=bool(tls) or urls[0]["transport"] == "magnetars",
        ca=files.get("ca_certs") or files.get("ssl_ca_certs"),
        token=urls[0]["password"] or own["password"] or "",
        token_file=options.get("token_file"),
        connect_timeout_s=connection.connect_timeout or 5.0,
        publish_timeout_s=_socket_timeout_s(options),
        lease_s=_number(options, "lease_timeout", 60, 2, 86_400),
        deliveries_max=int(_number(options, "max_deliveries", 10, 1, 1000)),
        priority_steps=_steps(options.get("priority_steps", PRIORITY_STEPS)),
        has_own_steps="priority_steps" in options,
    )
    is_local = all(_is_loopback(host) for host, _ in settings.gateways)
    if (settings.token or settings.token_file) and not settings.is_secure and not is_local:
        raise Refused("a token is sent to another host only over TLS: begin the broker URL with magnetars://")
    return settings


def ignored_in(options: Mapping[str, Any]) -> list[str]:
    """Returns a warning for each option of another broker on which it depends which worker gets which task."""
    warnings = [
        f"the transport option {name} has no effect: give each application its own namespace in the broker URL"
        for name in ("global_keyprefix", "queue_name_prefix")
        if options.get(name)
    ]
    if options.get("queue_order_strategy") in ("priority", "sorted"):
        warnings.append(
            "the transport option queue_order_strategy has no effect, and a worker's queues take turns: give urgent "
            "tasks a priority, or workers of their own"
        )
    return warnings


def _number(options: Mapping[str, Any], name: str, default: int, minimum: int, maximum: int) -> float:
    value = options.get(name, default)
    if isinstance(value, str) and value.isdecimal():  # Airflow gives its options as text.
        value = int(value)
    if not isinstance(value, int | float) or not minimum <= value <= maximum:
        raise Refused(f"the transport option {name} must be {minimum} to {maximum} ({name}=`{value!r}`)")
    return value


def _socket_timeout_s(options: Mapping[str, Any]) -> float:
    """Also accepts a number as text, which is how the configuration files of programs such as Airflow give it."""
    given = options.get("socket_timeout")
    with suppress(TypeError, ValueError):
        if (timeout_s := float(given or inf)) >= 0:
            return timeout_s or inf
    raise Refused(f"the transport option socket_timeout must be a number of seconds (socket_timeout=`{given!r}`)")


def _steps(given: Any) -> tuple[int, ...]:
    steps = list(given) if isinstance(given, list | tuple | range) else []
    if not 0 < len(steps) <= PRIORITY_LEVELS_MAX or not all(isinstance(step, int) and step >= 0 for step in steps):
        raise Refused(f"the transport option priority_steps must have 1 to {PRIORITY_LEVELS_MAX} integers from 0")
    return tuple(sorted(set(steps)))


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False
