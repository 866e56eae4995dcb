"""The pages of pipelines. They read the state topics with the permissions of the user."""

import asyncio
from collections.abc import Mapping
from functools import partial

from starlette.requests import Request

from magnetar.console.data.dead_letters import newest_dead_letters
from magnetar.console.data.query_cache import ClusterAccess, Seen
from magnetar.console.data.search_task import Searches
from magnetar.console.routes.live import LISTS_S
from magnetar.console.routes.request import PageOf, paging_of
from magnetar.console.views.pipelines import pipeline_page, pipelines_page
from magnetar.console.widgets.page import Page
from magnetar.pipelines._tools.admin import PipelineSummary, describe_pipeline, pipeline_names


class PipelinePages:
    """The handlers of the pipeline pages. If `shows_messages` is False, they only count dead letters."""

    def __init__(self, own: ClusterAccess, slots: asyncio.Semaphore, *, shows_messages: bool) -> None:
        self._client, self._responses = own.client, own.responses
        self._searches = Searches(own.client, slots)
        self._shows_messages = shows_messages

    def routes(self) -> Mapping[str, PageOf]:
        return {"/pipelines": self.pipelines, "/pipelines/{pipeline}": self.pipeline}

    async def pipelines(self, request: Request) -> Page:
        paging = paging_of(request)
        names = await self._responses.get("pipelines", partial(pipeline_names, self._client), LISTS_S)
        matches = [name for name in names.value or () if paging.matches(name)]
        shown = paging.of(matches)
        summaries = await asyncio.gather(*map(self._summary, shown))
        return pipelines_page(names, len(matches), dict(zip(shown, summaries, strict=True)), paging)

    async def pipeline(self, request: Request) -> Page:
        name = request.path_params["pipeline"]
        summary = await self._summary(name)
        if not self._shows_messages:
            return pipeline_page(name, summary, None)
        letters = []
        # The topics are searched one at a time, because only a few searches may run at once for all users together.
        for topic in summary.value.topics if summary.value and summary.value.dead_letters else ():
            search = partial(newest_dead_letters, self._client, self._searches, name, topic)
            letters.append(await self._responses.get(("dead letters", name, topic), search, LISTS_S))
        return pipeline_page(name, summary, letters)

    async def _summary(self, name: str) -> Seen[PipelineSummary]:
        return await self._responses.get(("pipeline", name), partial(describe_pipeline, self._client, name))
