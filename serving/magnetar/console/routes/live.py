"""The pages that show the current state. Browsers poll them, so they query the cluster through `QueryCache`."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from starlette.requests import Request

from magnetar.client import (
    Admin,
    BookieDescription,
    ClusterTraffic,
    ClusterUsage,
    SubscriptionDescription,
    SubscriptionMatches,
    SubscriptionSummary,
    TopicDescription,
    UndoableChange,
)
from magnetar.console.data.history import BUSIEST, FINE, Resolution, TrafficHistory
from magnetar.console.data.history_clock import now_s
from magnetar.console.data.query_cache import ClusterAccess, Seen
from magnetar.console.data.waiting_letters import (
    NAMED_TOPICS_MAX,
    WaitingLetters,
    default_topic,
    named_topics,
    waiting_letters,
)
from magnetar.console.http.permissions import Permissions
from magnetar.console.routes.request import PageOf, number_in, paging_of, topic_of
from magnetar.console.views.access import access_page, has_permission
from magnetar.console.views.cluster import cluster_page
from magnetar.console.views.dead_letters import with_dead_letters
from magnetar.console.views.groups import groups_page
from magnetar.console.views.rebalance import operation_page
from magnetar.console.views.schemas import schemas_page, subject_page
from magnetar.console.views.servers import (
    DETAIL_ROWS,
    bookie_page,
    broker_page,
    brokers_page,
    is_full_soon,
    storage_page,
)
from magnetar.console.views.staleness import empty, missing
from magnetar.console.views.topic import (
    group_actions,
    group_page,
    shard_page,
    subscription_actions,
    subscription_page,
    topic_actions,
    topic_page,
)
from magnetar.console.views.topic_list import TopicRow, select, topics_page
from magnetar.console.views.traffic import backlog_charts, resolution_of, traffic_charts, with_traffic
from magnetar.console.views.undo import UNDO_PATH, gone_page, undo_page
from magnetar.console.widgets.page import (
    Page,
    change_path,
    messages_path,
)
from magnetar.console.widgets.paging import ROWS_PER_PAGE
from magnetar.wire.names import REDRIVE

NAMES_S = 30.0
"""Interval between queries for the names of all topics, or for the state of all ledgers."""

HEALTH_S = 5.0

LISTS_S = 10.0
"""Interval between queries for the lists of consumer groups, schemas, grants and tokens, and for the archive."""

DEAD_LETTER_TOPICS = 1_000
"""The number of dead letter topics among which those of a subscription are looked for."""

LARGEST = 1_000
"""The number of topics that are ranked by size."""

BY_KEY_S = 60.0
"""How often the open page of a queue makes the brokers read its backlog."""


class LivePages:
    """The handlers of the live pages. They query the cluster and pass the responses to pure view functions."""

    def __init__(
        self, own: ClusterAccess, shared: ClusterAccess, permissions: Permissions, history: TrafficHistory
    ) -> None:
        """Creates the handlers.

        Args:
            own: The user's own connection, for queries about single subscriptions, schemas and grants.
            shared: The connection for queries about the cluster and its topics, which users may share.
        """
        self._history = history
        self._admin, self._responses = own.client.admin, own.responses
        self._cluster, self._shared = shared.client.admin, shared.responses
        self._own, self._scans = own, shared
        self._permissions = permissions
        self._may_change_servers = permissions.changes and permissions.servers

    def routes(self) -> dict[str, PageOf]:
        topic = "/topics/{tenant}/{namespace}/{topic}"
        return {
            "/": self.cluster if self._permissions.cluster else self.topics,
            "/topics": self.topics,
            topic: self.topic,
            f"{topic}/subscriptions/{{subscription}}": self.subscription,
            f"{topic}/subscriptions": self.subscription,
            f"{topic}/shards/{{shard}}": self.shard,
            "/groups": self.groups,
            "/schemas": self.schemas,
            "/schemas/subject": self.subject,
            UNDO_PATH: self.undo,
            "/storage": self.storage,
            "/bookies/{bookie}": self.bookie,
            "/rebalancing/{operation}": self.operation,
            "/brokers/{broker}": self.broker,
            "/brokers": self.brokers,
        }

    async def cluster(self, request: Request) -> Page:
        health, brokers, bookies, topics, traffic = await asyncio.gather(
            self._scans.scan("health", lambda admin: admin.cluster.health(), HEALTH_S),
            self._scans.brokers(),
            self._scans.bookies(),
            self._shared.get("topics", self._cluster.topics.list, NAMES_S),
            self._traffic(),
        )
        page = cluster_page(health, brokers, bookies, topics, traffic)
        is_complete = health.value is not None and not (health.problem or health.value.unavailable_shards)
        is_filling = any(map(is_full_soon, bookies.value or ()))
        return with_traffic(
            page, traffic, self._history, now_s(), _resolution(request), is_filling=is_filling, is_complete=is_complete
        )

    async def _traffic(self) -> Seen[ClusterTraffic]:
        return await self._shared.get(
            "traffic", lambda: self._cluster.cluster.traffic(count=BUSIEST, recent=True), FINE.step_s / 2
        )

    async def _usage(self) -> Seen[ClusterUsage]:
        return await self._scans.scan("usage", lambda admin: admin.cluster.usage(count=LARGEST), NAMES_S)

    async def _bookies(self) -> Sequence[BookieDescription]:
        """Returns the bookies for the chart of segment locations, or none if the user may not view the cluster."""
        if not self._permissions.cluster:
            return ()
        return (await self._scans.bookies()).value or ()

    async def topics(self, request: Request) -> Page:
        paging, order = paging_of(request), request.query_params.get("order", "")
        names = await self._shared.get("topics", self._cluster.topics.list, NAMES_S)
        traffic = (await self._traffic()).value if self._permissions.cluster else None
        usage: Seen[ClusterUsage] = await self._usage() if order == "size" else Seen(None)
        selection = select(names.value or (), paging.query, paging.number, order, traffic, usage.value)
        rows = await asyncio.gather(*map(self._topic_row, selection.names))
        page = topics_page(names, selection, paging.query, dict(zip(selection.names, rows, strict=True)), traffic)
        changes = ("Create a topic", "create"), ("Restore a topic", "restore")
        create = [(text, change_path("/topics", name)) for text, name in changes if self._permissions.changes]
        return replace(page, actions=[*create, *page.actions], remarks=[*page.remarks, *missing([usage])])

    async def _topic_row(self, topic: str) -> TopicRow:
        return TopicRow(*await asyncio.gather(self._described(topic), self._subscriptions(topic)))

    async def _described(self, topic: str) -> Seen[TopicDescription]:
        return await self._shared.get(("topic", topic), lambda: self._cluster.topics.describe(topic, open_only=True))

    async def _subscriptions(self, topic: str) -> Seen[list[SubscriptionSummary]]:
        subscriptions = self._cluster.subscriptions
        return await self._shared.get(("subscriptions", topic), lambda: subscriptions.list(topic, open_only=True))

    async def topic(self, request: Request) -> Page:
        name = topic_of(request)
        row, bookies = await asyncio.gather(self._topic_row(name), self._bookies())
        if row.topic.is_gone:
            return await self._gone(name)
        actions = [("Messages", messages_path(name))] if self._permissions.messages else []
        if self._permissions.changes:
            actions += topic_actions(name, row.subscriptions)
        # The history covers all topics, so the charts are shown only to users who may see this topic.
        is_seen = row.topic.value is not None
        charts = traffic_charts(self._history, name, now_s(), _resolution(request)) if is_seen else []
        return topic_page(name, row.topic, row.subscriptions, actions, charts, bookies)

    async def _undoable(self, topic: str | None = None) -> Seen[list[UndoableChange]]:
        return await self._own.scan(("undoable", topic), lambda admin: admin.topics.undoable(topic), HEALTH_S)

    async def _gone(self, topic: str, subscription: str | None = None) -> Page:
        return gone_page(topic, subscription, await self._undoable(topic), may_change=self._permissions.changes)

    async def undo(self, request: Request) -> Page:
        return undo_page(await self._undoable(), paging_of(request), may_change=self._permissions.changes)

    async def shard(self, request: Request) -> Page:
        name, id = topic_of(request), request.path_params["shard"]
        topic, bookies = await asyncio.gather(self._described(name), self._bookies())
        return shard_page(name, id, topic, bookies, paging_of(request), shows_messages=self._permissions.messages)

    async def subscription(self, request: Request) -> Page:
        topic, name = topic_of(request), request.path_params.get("subscription") or request.query_params.get("name", "")
        subscriptions, get = self._admin.subscriptions, self._responses.get
        described = await get(
            ("subscription", topic, name), lambda: subscriptions.describe(topic, name, open_only=True)
        )
        if described.is_gone:
            return await self._gone(topic, name)
        if described.value is None:
            return Page(name, empty(described, ""), missing([described]))
        charts = backlog_charts(self._history, topic, name, now_s(), _resolution(request))
        if described.value.type == "kafka":
            layout = (await self._described(topic)).value
            actions = group_actions(topic, name) if self._permissions.changes else []
            return group_page(topic, described, layout.partitions if layout else (), charts, actions)
        causes = await get(("causes", topic, name), lambda: subscriptions.explain(topic, name, open_only=True))
        actions = subscription_actions(topic, described.value) if self._permissions.changes else []
        by_key = await self._by_key(topic, described.value)
        page = subscription_page(topic, name, described, causes, actions, charts, by_key)
        if name == REDRIVE:
            return with_dead_letters(page, None, [await self._letters(topic)], self._permissions)
        if described.value.type == "stream":
            return page
        default, named = default_topic(topic, name), await self._named_dead_letter_topics(topic, name)
        letters = await asyncio.gather(*(self._letters(one) for one in (default, *named[:NAMED_TOPICS_MAX]) if one))
        unsearched = len(named[NAMED_TOPICS_MAX:])
        return with_dead_letters(page, (topic, name), letters, self._permissions, unsearched_topics=unsearched)

    async def _named_dead_letter_topics(self, topic: str, subscription: str) -> list[str]:
        """Consumers choose the topic, so a topic with another name than the default is found only by its letters."""
        if not self._permissions.messages:
            return []
        found = await self._scans.scan(
            "dead letter topics", lambda admin: admin.subscriptions.search(REDRIVE, count=DEAD_LETTER_TOPICS), LISTS_S
        )
        matches = found.value.matches if found.value else ()
        return named_topics(topic, subscription, (one.topic for one in matches if one.subscription == REDRIVE))

    async def _by_key(self, topic: str, found: SubscriptionDescription) -> Seen[SubscriptionDescription] | None:
        """Counts a queue's backlog by key. Keys are parts of messages, so only users who may read those see them."""
        if not self._permissions.messages or found.type == "stream" or not found.backlog_messages:
            return None
        ask = partial(self._admin.subscriptions.describe, topic, found.subscription, open_only=True, by_key=True)
        return await self._responses.get(("backlog by key", topic, found.subscription), ask, BY_KEY_S)

    async def _letters(self, dead_topic: str) -> Seen[WaitingLetters]:
        ask = partial(waiting_letters, self._own.client, dead_topic, reads=self._permissions.messages)
        return await self._responses.get(("waiting letters", dead_topic), ask, HEALTH_S)

    async def groups(self, request: Request) -> Page:
        paging = paging_of(request)

        async def search(admin: Admin) -> SubscriptionMatches:
            ask = partial(admin.subscriptions.search, paging.query, count=ROWS_PER_PAGE)
            found = await ask(skip=paging.skip)
            return found if found.matches or not found.total else await ask(skip=paging.within(found.total).skip)

        matches = await self._scans.scan(("groups", paging), search, LISTS_S)
        topics = list({one.topic for one in matches.value.matches}) if matches.value else []
        details = await asyncio.gather(*map(self._subscriptions, topics))
        return groups_page(matches, dict(zip(topics, details, strict=True)), paging)

    async def schemas(self, request: Request) -> Page:
        return schemas_page(await self._responses.get("schemas", self._admin.schemas.list, LISTS_S), paging_of(request))

    async def subject(self, request: Request) -> Page:
        name, version = request.query_params.get("name", ""), number_in(request, "version")
        describe = partial(self._admin.schemas.describe, name, version)
        return subject_page(name, await self._responses.get(("subject", name, version), describe))

    async def access(self, request: Request) -> Page:
        access, get = self._admin.access, self._responses.get
        user = await get("identity", access.whoami, LISTS_S)
        grants = await get("grants", access.list, LISTS_S) if has_permission(user.value, "admin", "operate") else None
        tokens = await get("tokens", access.tokens.list, LISTS_S) if has_permission(user.value, "operate") else None
        acls = None if grants is None else await get("Kafka ACLs", access.kafka_acls.list, LISTS_S)
        return access_page(user, grants, tokens, paging_of(request), may_change=self._permissions.changes, acls=acls)

    async def bookie(self, request: Request) -> Page:
        id = request.path_params["bookie"]
        usage = self._scans.scan(
            ("usage", id), lambda admin: admin.cluster.usage(count=DETAIL_ROWS, bookie=id), NAMES_S
        )
        return bookie_page(id, *await asyncio.gather(self._scans.bookies(), usage), may_change=self._may_change_servers)

    async def broker(self, request: Request) -> Page:
        id = request.path_params["broker"]
        details = self._scans.scan(("broker", id), lambda admin: admin.brokers.describe(id, count=DETAIL_ROWS))
        return broker_page(
            id, *await asyncio.gather(self._scans.brokers(), details), may_change=self._may_change_servers
        )

    async def operation(self, request: Request) -> Page:
        name, rebalance, get = request.path_params["operation"], self._cluster.rebalance, self._shared.get
        operation = await get(("operation", name), lambda: rebalance.status(name))
        paging = paging_of(request).within(operation.value.moves if operation.value else 0)
        active, moves = await asyncio.gather(
            get(("active moves", name), lambda: rebalance.moves(name, active=True, count=DETAIL_ROWS)),
            get(("moves", name, paging.skip), lambda: rebalance.moves(name, skip=paging.skip, count=ROWS_PER_PAGE)),
        )
        return operation_page(name, operation, active, moves, paging, may_change=self._may_change_servers)

    async def storage(self, _request: Request) -> Page:
        admin, get = self._cluster, self._shared.get
        bookies = self._scans.bookies()
        repair = get("repair", lambda: admin.cluster.repair(dry_run=True))
        moves = get("rebalancing", admin.rebalance.list)
        tier = get("tier", admin.tier.status, LISTS_S)
        automatic = get("automatic balancing", admin.rebalance.auto)
        others = asyncio.gather(bookies, repair, moves, self._traffic(), self._usage(), tier)
        responses, balancing = await asyncio.gather(others, automatic)
        return storage_page(*responses, balancing, may_change=self._may_change_servers)

    async def brokers(self, _request: Request) -> Page:
        brokers, crashed = await asyncio.gather(
            self._scans.brokers(), self._scans.scan("crashed brokers", lambda admin: admin.brokers.crashed(), HEALTH_S)
        )
        return brokers_page(brokers, crashed.value or (), may_change=self._may_change_servers)


def _resolution(request: Request) -> Resolution:
    return resolution_of(request.query_params.get("span"))
