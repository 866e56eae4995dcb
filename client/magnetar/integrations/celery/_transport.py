"""The kombu transport, which opens connections and delivers their messages in the thread that consumes."""

import logging
import os
import sys
from functools import cache
from itertools import count
from time import monotonic
from typing import Any

from kombu.transport import base

from magnetar.integrations.celery._calls import changed_internals
from magnetar.integrations.celery._channel import Channel
from magnetar.integrations.celery._errors import GatewayUnavailable, Refused
from magnetar.integrations.celery._routes import EXCHANGE_TYPES
from magnetar.integrations.celery._session import Session
from magnetar.integrations.celery._settings import PORT, ignored_in, settings_of

_warn_once = cache(logging.getLogger("magnetar.celery").warning)


class Transport(base.Transport):  # type: ignore[misc]
    """The methods have the names and arguments that kombu expects. kombu's `connection` is a `Session`."""

    Channel = Channel
    default_port = PORT
    driver_type = driver_name = "magnetar"
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)
    connection_errors = recoverable_connection_errors = (GatewayUnavailable,)
    channel_errors = (Refused,)
    recoverable_channel_errors = ()

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._channels: list[Channel] = []
        self._channel_ids = count(1)
        self._hub: Any = None

    @property
    def default_connection_params(self) -> dict[str, object]:
        return {"hostname": "localhost", "port": PORT}

    def establish_connection(self) -> Session:
        for warning in (*ignored_in(self.client.transport_options), *changed_internals()):
            _warn_once(warning)
        return Session(settings_of(self.client))

    def close_connection(self, connection: Session) -> None:
        for channel in list(self._channels):
            channel.close()
        hub, self._hub = self._hub, None
        if hub is not None and connection.pid == os.getpid():  # A forked process shares the parent's poller.
            hub.remove(connection.waker.reader)
        connection.close()

    def create_channel(self, connection: Session) -> Any:
        channel = Channel(self, connection, next(self._channel_ids))
        self._channels.append(channel)
        return channel

    def close_channel(self, channel: Any) -> None:
        if channel in self._channels:
            self._channels.remove(channel)

    def drain_events(self, connection: Session, timeout: float | None = None, **_: Any) -> None:
        """Delivers one message. Raises TimeoutError."""
        deadline_s = None if timeout is None else monotonic() + timeout
        while not self._deliver_one():
            if deadline_s is not None and monotonic() >= deadline_s:
                raise TimeoutError("timed out")
            connection.waker.wait(None if deadline_s is None else max(0.0, deadline_s - monotonic()))

    def register_with_event_loop(self, connection: Session, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(connection.waker.reader, self.on_readable, connection, loop)

    def on_readable(self, connection: Session, loop: Any) -> None:
        """Delivers only one message, because the solo pool runs the task meanwhile and acknowledges it in the loop."""
        connection.waker.wait(0)
        if self._deliver_one():
            connection.waker.wake()

    def _deliver_one(self) -> bool:
        for index, channel in enumerate(self._channels):
            if (deliver := channel.next_delivery()) is not None:
                self._channels.append(self._channels.pop(index))  # The channels take turns.
                _update_gevent_clock()
                deliver()
                return True
        return False


def _update_gevent_clock() -> None:
    """Keeps a task from starting before its ETA.

    gevent counts a timer from the time at which its loop last woke up, and many messages are delivered in between.
    """
    if (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_module_patched("socket"):
        sys.modules["gevent"].get_hub().loop.update_now()
