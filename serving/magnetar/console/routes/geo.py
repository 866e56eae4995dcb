"""The pages of geo-replication."""

import asyncio
from collections.abc import Mapping
from functools import partial

from starlette.requests import Request

from magnetar.client import GeoStatus
from magnetar.console.data.query_cache import ClusterAccess, Seen
from magnetar.console.routes.request import PageOf, paging_of
from magnetar.console.views.geo import geo_page, namespace_page
from magnetar.console.widgets.page import Page

TOPICS_SHOWN = 50


class GeoPages:
    def __init__(self, access: ClusterAccess) -> None:
        self._geo, self._responses = access.client.admin.geo, access.responses

    def routes(self) -> Mapping[str, PageOf]:
        return {"/geo": self.namespaces, "/geo/{tenant}/{namespace}": self.namespace}

    async def namespaces(self, request: Request) -> Page:
        paging = paging_of(request)
        found = await self._responses.get("replicated namespaces", self._geo.list)
        shown = paging.of(found.value or [])
        statuses = await asyncio.gather(*(self._status(one.namespace) for one in shown))
        return geo_page(found, len(found.value or ()), dict(zip(shown, statuses, strict=True)), paging)

    async def namespace(self, request: Request) -> Page:
        name = "{tenant}/{namespace}".format_map(request.path_params)
        return namespace_page(name, await self._status(name))

    async def _status(self, namespace: str) -> Seen[GeoStatus]:
        return await self._responses.get(("geo", namespace), partial(self._geo.status, namespace, count=TOPICS_SHOWN))
