"""Keeps the record by which others can tell that this broker has crashed (`metadata/cluster/last_seen.py`)."""

import asyncio
from contextlib import suppress

import structlog

from magnetar.broker.broker import Broker
from magnetar.metadata.cluster.last_seen import RENEWAL_S, LastSeenRecords
from magnetar.metadata.store import MetadataError
from magnetar.node.lifecycle import Stack
from magnetar.runtime.clock import wall_clock_us
from magnetar.runtime.supervisor import Supervisor

SHUT_DOWN_S = 1.0
"""How long a stopping broker waits for the deletion of its record. If that fails, it is reported as crashed."""

log = structlog.get_logger("magnetar.roles")


async def keep_last_seen(broker: Broker, records: LastSeenRecords, parts: Stack) -> None:
    """Writes the record now and then regularly, and deletes it when `parts` is closed."""

    async def renew() -> None:
        with suppress(MetadataError):  # Other tasks report an outage.
            await records.renew(broker.settings.id, broker.address, wall_clock_us())
            await records.forget_expired(wall_clock_us())

    async def shut_down() -> None:
        with suppress(MetadataError, TimeoutError):
            async with asyncio.timeout(SHUT_DOWN_S):
                await records.shut_down(broker.settings.id)

    tasks = Supervisor(log)
    parts.push("last seen", shut_down)
    parts.push("renewal of last seen", tasks.stop)
    await renew()
    tasks.every(RENEWAL_S, renew, "record that the broker runs")
