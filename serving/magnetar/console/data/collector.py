"""Collects the history for the charts while the console runs, even if no page is open.

Users often open a chart only after something has gone wrong.
"""

import asyncio
import logging
from datetime import UTC, datetime
from pathlib import Path

from magnetar.console.data.history import BUSIEST, FINE, TrafficHistory
from magnetar.console.data.history_clock import now_s
from magnetar.console.data.query_cache import ClusterAccess
from magnetar.console.data.saved_history import encoded, write_history

log = logging.getLogger("magnetar.console.collector")

SAVED_S = 300.0
"""Interval between saves of the history. It is also saved on shutdown."""

OLD_S = 300.0
"""The age up to which a cached response is still recorded as the current traffic.

A response can be this old because `QueryCache` queries a busy cluster less often.
"""


async def collect(access: ClusterAccess, history: TrafficHistory) -> None:
    """Collects until cancelled. Pages share the cached responses, so the cluster is queried only once."""
    while True:
        await look(access, history)
        # The history has one point per fixed time step. Wake in the middle of each step, so that no step is skipped
        # however long a poll takes.
        await asyncio.sleep(FINE.step_s - (now_s() - FINE.step_s / 2) % FINE.step_s)


async def keep(history: TrafficHistory, folder: Path) -> None:
    """Saves the history regularly, and once more when it is cancelled."""
    is_ending = False
    while not is_ending:
        try:
            await asyncio.sleep(SAVED_S)
        except asyncio.CancelledError:
            is_ending = True
        await asyncio.to_thread(_save, folder, encoded(history))


def _save(folder: Path, data: bytes) -> None:
    try:
        write_history(folder, data)
    except OSError as error:
        log.warning("the console cannot save its history: %s", error)


async def look(access: ClusterAccess, history: TrafficHistory) -> None:
    admin, responses = access.client.admin, access.responses
    traffic, brokers, bookies = await asyncio.gather(
        responses.get(
            "traffic", lambda: admin.cluster.traffic(count=BUSIEST, recent=True), FINE.step_s / 2, for_page=False
        ),
        access.brokers(for_page=False),
        access.bookies(for_page=False),
    )
    if traffic.value is not None and not traffic.problem and traffic.age_s < OLD_S:
        history.add(now_s(), traffic.value)
    if brokers.value is not None and bookies.value is not None and not (brokers.problem or bookies.problem):
        history.see_servers(datetime.now(UTC), brokers.value, bookies.value)
