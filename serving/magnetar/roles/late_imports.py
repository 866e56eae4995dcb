"""Connects a broker to the client library when it first publishes a scheduled message or calls another cluster.

The library is imported only then, and in a thread, so that brokers start faster and never block on the import.
"""

import asyncio
import threading
from collections.abc import Sequence
from importlib import import_module
from types import ModuleType

from magnetar.placement.broker_links import BrokerLinks
from magnetar.shard.geo.peer import PeerTransport
from magnetar.shard.scheduling.scheduler import ScheduledMessage
from magnetar.shard.scheduling.scheduler_task import ScheduleTarget

_IMPORTING = threading.Lock()


class LateScheduleTarget:
    """A ScheduleTarget for the broker in this process that loads the client library on first use."""

    def __init__(self, links: BrokerLinks) -> None:
        self._links = links
        self._target: ScheduleTarget | None = None

    async def publish(
        self, topic: str, producer: str, messages: Sequence[tuple[int, ScheduledMessage]]
    ) -> tuple[int, str] | None:
        if self._target is None:
            module = await asyncio.to_thread(_import_alone, "magnetar.roles.schedule_client")
            self._target = self._target or module.schedule_client(self._links)
        return await self._target.publish(topic, producer, messages)

    def end(self, producer: str) -> None:
        if self._target is not None:
            self._target.end(producer)

    async def close(self) -> None:
        if self._target is not None:
            await self._target.close()


async def open_peer_transport(context: str) -> PeerTransport:
    """Implements `OpenTransport`."""
    module = await asyncio.to_thread(_import_alone, "magnetar.roles.peer_transport")
    transport: PeerTransport = await module.open_grpc_transport(context)
    return transport


def _import_alone(name: str) -> ModuleType:
    """Imports a module while no other thread is in this function.

    Two threads that enter the client library through different modules each wait for a module that the other is
    importing. Python resolves that deadlock with a partially initialized module, and both imports fail. The console's
    thread in a standalone server does not take the lock, and enters through the package, so this function does too.
    """
    with _IMPORTING:
        import_module("magnetar.client")
        return import_module(name)
