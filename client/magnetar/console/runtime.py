"""Sets up what the console's web server runs: the clients, the history collector and the pages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from starlette.types import ASGIApp

from magnetar.client import Client, connect
from magnetar.console.app import create_app, guarded, pages_of
from magnetar.console.data.collector import collect, keep
from magnetar.console.data.history import TrafficHistory
from magnetar.console.data.query_cache import Asking, QueryCache
from magnetar.console.data.saved_history import read_history
from magnetar.console.http.permissions import Permissions
from magnetar.console.http.site import Site
from magnetar.console.routes.login import LoginPages
from magnetar.console.routes.sessions import People, Person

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
    change_s = max(CHANGE_S, response_s)

    async with connect(servers, timeout=response_s, tls=tls) as client:
        responses, history = QueryCache(response_s), TrafficHistory() if data_dir is None else read_history(data_dir)
        tasks = [asyncio.create_task(collect(client, responses, history))]
        if data_dir is not None:
            tasks.append(asyncio.create_task(keep(history, data_dir)))
        try:
            if site is None:
                async with connect(servers, timeout=change_s, tls=tls) as patient:
                    yield create_app(client, responses, permissions, history, patient)
            else:
                people = _people(servers, response_s, permissions, Asking(client, responses), history)
                try:
                    yield guarded(LoginPages(site, people), site)
                finally:
                    await people.close()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await responses.close()


def _people(
    servers: str, response_s: float, permissions: Permissions, shared: Asking, history: TrafficHistory
) -> People:
    def client_of(token: str, is_patient: bool) -> Client:
        timeout_s = max(CHANGE_S, response_s) if is_patient else response_s
        return connect(servers, timeout=timeout_s, token=lambda: token)

    def pages(person: Person, permissions: Permissions) -> ASGIApp:
        own = Asking(person.client, person.responses)
        return pages_of(own, shared, permissions, history, person.patient, person.principal)

    return People(client_of, pages, permissions, response_s)
