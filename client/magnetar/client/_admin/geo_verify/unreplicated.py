"""Finds what this cluster has in a namespace but does not replicate, and what a switch would therefore leave behind.

The cluster's contents are listed before the comparison. Otherwise anything created meanwhile would seem left out.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence

from magnetar.client._admin.results import KAFKA_GROUP, subscription_type
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import TopicNotFound
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.names import GROUP_PREFIX, SCHEDULE_SUFFIX

Contents = Mapping[str, Sequence[pb.SubscriptionSummary]]
"""The subscriptions and Kafka groups of each topic."""


class Listing(AdminCalls):
    async def contents(self, namespace: str, only: str | None) -> Contents:
        """Returns the contents of the namespace or of one topic. A schedule topic counts as a part of its topic."""
        names = {only} if only else await self._topics(namespace)
        topics = sorted(names.difference(name + SCHEDULE_SUFFIX for name in names))
        return dict(zip(topics, await bounded_map(self._subscriptions, topics), strict=True))

    async def _topics(self, namespace: str) -> set[str]:
        request, names = pb.ListTopicsRequest(prefix=namespace), set[str]()
        while True:
            page = await self._ask("ListTopics", request, pb.ListTopicsResponse)
            names.update(page.topics)
            if not page.more or not page.topics:
                return names
            request.after = page.topics[-1]

    async def _subscriptions(self, topic: str) -> Sequence[pb.SubscriptionSummary]:
        request = pb.ListSubscriptionsRequest(topic=topic, open_only=True)
        try:
            return (await self._ask("ListSubscriptions", request, pb.ListSubscriptionsResponse)).subscriptions
        except TopicNotFound:
            return ()


def unreplicated_subscriptions(contents: Contents, replicated: Mapping[str, Collection[str]]) -> tuple[str, ...]:
    """Returns the subscriptions and groups of the topics in `replicated` that it lacks, each as `TOPIC/NAME`."""
    return tuple(
        f"{topic}/{one.subscription}"
        for topic, names in replicated.items()
        for one in contents.get(topic, ())
        if _replicated_names(one).isdisjoint(names)
    )


def _replicated_names(one: pb.SubscriptionSummary) -> set[str]:
    """Returns the names under which brokers may replicate a subscription. They hash the unusual ids of Kafka groups."""
    name = one.subscription
    if subscription_type(one.type) != KAFKA_GROUP:
        return {name}
    return {GROUP_PREFIX + name, f"{GROUP_PREFIX}-{hashlib.sha256(name.encode()).hexdigest()}"}
