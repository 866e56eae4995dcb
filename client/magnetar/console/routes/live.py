"""The pages that show the current state. Browsers poll them, so they query the cluster through `QueryCache`."""

from __future__ import annotations

import asyncio

from starlette.requests import Request

from magnetar.client import ClusterTraffic
from magnetar.console.data.collector import BUSIEST
from magnetar.console.data.history import FINE, Resolution, TrafficHistory
from magnetar.console.data.history_clock import now_s
from magnetar.console.data.query_cache import ClusterAccess, Seen
from magnetar.console.http.permissions import Permissions
from magnetar.console.routes.request import QUERY_LENGTH_MAX, PageOf, topic_of
from magnetar.console.views.cluster import cluster_page
from magnetar.console.views.servers import brokers_page, is_full_soon, storage_page
from magnetar.console.views.topic import subscription_actions, subscription_page, topic_actions, topic_page
from magnetar.console.views.topic_list import TopicRow, select, topics_page
from magnetar.console.views.traffic import backlog_charts, resolution_of, traffic_charts, with_traffic
from magnetar.console.widgets.page import Page, messages_path

NAMES_S = 30.0
"""Interval between queries for the names of all topics, or for the state of all ledgers."""


class LivePages:
    """The handlers of the live pages. They query the cluster and pass the responses to pure view functions."""

    def __init__(
        self, own: ClusterAccess, shared: ClusterAccess, permissions: Permissions, history: TrafficHistory
    ) -> None:
        """`own` is used to query subscriptions, and `shared` to query the cluster and its topics."""
        self._history = history
        self._admin, self._responses = own.client.admin, own.responses
        self._cluster, self._shared = shared.client.admin, shared.responses
        self._permissions = permissions
        self._may_change_servers = permissions.changes and permissions.servers

    def routes(self) -> dict[str, PageOf]:
        topic = "/topics/{tenant}/{namespace}/{topic}"
        return {
            "/": self.cluster if self._permissions.cluster else self.topics,
            "/topics": self.topics,
            topic: self.topic,
            f"{topic}/subscriptions/{{subscription}}": self.subscription,
            "/storage": self.storage,
            "/brokers": self.brokers,
        }

    async def cluster(self, request: Request) -> Page:
        admin, get = self._cluster, self._shared.get
        health, brokers, bookies, topics, traffic = await asyncio.gather(
            get("health", admin.cluster.health, NAMES_S),
            get("brokers", admin.brokers.list),
            get("bookies", admin.bookies.list),
            get("topics", admin.topics.list, NAMES_S),
            self._traffic(),
        )
        page = cluster_page(health, brokers, bookies, topics)
        is_filling = any(map(is_full_soon, bookies.value or ()))
        return with_traffic(page, traffic, self._history, now_s(), _resolution(request), is_filling=is_filling)

    async def _traffic(self) -> Seen[ClusterTraffic]:
        return await self._shared.get("traffic", lambda: self._cluster.cluster.traffic(count=BUSIEST), FINE.step_s / 2)

    async def topics(self, request: Request) -> Page:
        query = request.query_params.get("q", "").strip()[:QUERY_LENGTH_MAX]
        wanted = request.query_params.get("page", "1")
        names = await self._shared.get("topics", self._cluster.topics.list, NAMES_S)
        traffic = (await self._traffic()).value if self._permissions.cluster else None
        number = int(wanted) if wanted.isdecimal() and len(wanted) < 10 else 1
        selection = select(names.value or (), query, number, request.query_params.get("order", ""), traffic)
        rows = await asyncio.gather(*map(self._topic_row, selection.names))
        return topics_page(names, selection, query, dict(zip(selection.names, rows, strict=True)), traffic)

    async def _topic_row(self, topic: str) -> TopicRow:
        admin, get = self._cluster, self._shared.get
        return TopicRow(
            *await asyncio.gather(
                get(("topic", topic), lambda: admin.topics.describe(topic, open_only=True)),
                get(("subscriptions", topic), lambda: admin.subscriptions.list(topic, open_only=True)),
            )
        )

    async def topic(self, request: Request) -> Page:
        name = topic_of(request)
        row = await self._topic_row(name)
        actions = [("Messages", messages_path(name))] if self._permissions.messages else []
        if self._permissions.changes:
            actions += topic_actions(name, row.subscriptions)
        # The history covers all topics, so the charts are shown only to users who may see this topic.
        is_seen = row.topic.value is not None
        charts = traffic_charts(self._history, name, now_s(), _resolution(request)) if is_seen else []
        return topic_page(name, row.topic, row.subscriptions, actions, charts)

    async def subscription(self, request: Request) -> Page:
        topic, name = topic_of(request), request.path_params["subscription"]
        subscriptions, get = self._admin.subscriptions, self._responses.get
        described, causes = await asyncio.gather(
            get(("subscription", topic, name), lambda: subscriptions.describe(topic, name, open_only=True)),
            get(("causes", topic, name), lambda: subscriptions.explain(topic, name, open_only=True)),
        )
        actions = subscription_actions(topic, name) if self._permissions.changes else []
        is_seen = described.value is not None
        charts = backlog_charts(self._history, topic, name, now_s(), _resolution(request)) if is_seen else []
        return subscription_page(topic, name, described, causes, actions, charts)

    async def storage(self, _request: Request) -> Page:
        admin, get = self._cluster, self._shared.get
        bookies = get("bookies", admin.bookies.list)
        repair = get("repair", lambda: admin.cluster.repair(dry_run=True))
        moves = get("rebalancing", admin.rebalance.list)
        return storage_page(
            *await asyncio.gather(bookies, repair, moves, self._traffic()), may_change=self._may_change_servers
        )

    async def brokers(self, _request: Request) -> Page:
        brokers = await self._shared.get("brokers", self._cluster.brokers.list)
        return brokers_page(brokers, may_change=self._may_change_servers)


def _resolution(request: Request) -> Resolution:
    return resolution_of(request.query_params.get("span"))
