"""Sets up what the console's web server runs: the clients, the history collector and the pages."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from starlette.types import ASGIApp

from magnetar.client import Client, connect
from magnetar.console.app import create_app, guarded, pages_of
from magnetar.console.data.collector import collect, keep
from magnetar.console.data.history import TrafficHistory
from magnetar.console.data.query_cache import SCAN_S, ClusterAccess, QueryCache
from magnetar.console.data.saved_history import read_history
from magnetar.console.http.permissions import Permissions
from magnetar.console.http.site import Site
from magnetar.console.routes.login import LoginPages
from magnetar.console.routes.sessions import Sessions, User

CHANGE_S = 30.0
"""How long a change may make no progress before it counts as failed."""


@asynccontextmanager
async def running(
    servers: str,
    response_s: float,
    tls: bool | None,
    permissions: Permissions,
    site: Site | None,
    data_dir: Path | None,
) -> AsyncIterator[ASGIApp]:
    """Provides the application for the duration of the block.

    Args:
        site: The address at which users log in, or None for a console that serves local users without a login.
        data_dir: The folder in which the history is saved.
    """
    async with (
        connect(servers, timeout=response_s, tls=tls) as client,
        connect(servers, timeout=max(CHANGE_S, SCAN_S, response_s), tls=tls) as slow_client,
    ):
        responses, history = QueryCache(response_s), TrafficHistory() if data_dir is None else read_history(data_dir)
        shared = ClusterAccess(client, responses, slow_client)
        tasks = [asyncio.create_task(collect(shared, history))]
        if data_dir is not None:
            tasks.append(asyncio.create_task(keep(history, data_dir)))
        try:
            if site is None:
                yield create_app(client, responses, permissions, history, slow_client)
            else:
                sessions = _sessions(servers, response_s, permissions, shared, history)
                try:
                    yield guarded(LoginPages(site, sessions), site)
                finally:
                    await sessions.close()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await responses.close()


def _sessions(
    servers: str, response_s: float, permissions: Permissions, shared: ClusterAccess, history: TrafficHistory
) -> Sessions:
    def client_of(token: str, for_changes: bool) -> Client:
        timeout_s = max(CHANGE_S, response_s) if for_changes else response_s
        return connect(servers, timeout=timeout_s, token=lambda: token)

    def pages(user: User, permissions: Permissions) -> ASGIApp:
        own = ClusterAccess(user.client, user.responses, user.change_client)
        return pages_of(own, shared, permissions, history, user.change_client, user.principal)

    return Sessions(client_of, pages, permissions, response_s)
