"""The state that the channels of one connection share."""

import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any

from magnetar.integrations.celery._calls import Call, current_call
from magnetar.integrations.celery._errors import Refused
from magnetar.integrations.celery._gateways import Gateways, Request
from magnetar.integrations.celery._levels import Levels
from magnetar.integrations.celery._messages import sent_time_of
from magnetar.integrations.celery._revocations import Revocations
from magnetar.integrations.celery._route_store import RouteStore
from magnetar.integrations.celery._routes import apps_of, routes_of
from magnetar.integrations.celery._sender import Sender
from magnetar.integrations.celery._settings import Settings


@dataclass(slots=True)
class Audience:
    """The binding of a queue to an exchange that is broadcast.

    Attributes:
        position: Where the queue's next consumer starts to read the exchange's topic.
        patterns: The routing keys that the queue receives.
    """

    topic: str
    position: str
    patterns: set[str]


class Waker:
    """Lets threads wake the one that delivers messages. It is a socket, so that Celery's event loop can watch it."""

    def __init__(self) -> None:
        self.reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)

    def wake(self) -> None:
        with suppress(OSError):  # The socket is full, which wakes the reader too, or closed.
            self._writer.send(b"\0")

    def wait(self, timeout_s: float | None) -> None:
        self.reader.settimeout(timeout_s)
        with suppress(TimeoutError, BlockingIOError):
            self.reader.recv(4096)

    def close(self) -> None:
        self.reader.close()
        self._writer.close()


class Session:
    """Creating it checks the settings, and that a gateway responds.

    Attributes:
        audiences: For each queue, its bindings to exchanges that are broadcast.
        transient: The queues that were declared with `auto_delete`.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.pid = os.getpid()
        self.routes = routes_of(settings)
        self._apps = apps_of(settings)
        for app in self._apps:
            if str(app.backend_cls or app.conf.result_backend).partition(":")[0] == "rpc":
                raise Refused(
                    "the result backend rpc:// would leave a topic behind for each caller: use Redis or a database for "
                    "results"
                )
            self.routes.event_exchanges.add(app.conf.event_exchange)
        self.gateways = Gateways(settings)
        self._probe(current_call())
        self.store = RouteStore(self.gateways, self.routes)
        self.levels = Levels(self.gateways, self.routes, self.store, lambda: self.waker.wake())
        self.sender = Sender(self.gateways, self.routes, self.store, self.levels, self._apps)
        self.audiences: dict[str, dict[str, Audience]] = {}
        self.transient: set[str] = set()
        self.revocations: Revocations | None = None
        self._wakers: dict[int, Waker] = {}

    def _probe(self, call: Call | None) -> None:
        """Raises GatewayUnavailable, which makes kombu pause before it connects again.

        The first attempt of a call with a time limit has no probe, because that pause could take seconds.
        """
        if call is None or call.problem or min(call.deadline_s, self.settings.publish_timeout_s) == inf:
            with (call or Call()).limited():
                self.gateways.send(Request("GET", "/readyz", timeout_s=self.settings.connect_timeout_s))

    @property
    def waker(self) -> Waker:
        """Each process has its own, because forked processes would take each other's signals from a shared one."""
        if (pid := os.getpid()) not in self._wakers:
            self._wakers[pid] = Waker()
        return self._wakers[pid]

    def load_revocations(self) -> None:
        if self.revocations is None and self._apps:
            self.revocations = Revocations(self.settings, self.gateways, self.levels.add)

    def prepare_for(self, gateways: Gateways, messages: Sequence[Mapping[str, Any]]) -> None:
        """Reads the revocations that can apply to pulled messages. Raises the errors of a request."""
        if self.revocations is not None:
            self.revocations.cover(gateways, min(map(sent_time_of, messages), default=inf))

    def close(self) -> None:
        if self.revocations is not None and self.pid == os.getpid():
            self.revocations.close()
        self.levels.close()
        for waker in self._wakers.values():
            waker.close()
        self.gateways.close()
