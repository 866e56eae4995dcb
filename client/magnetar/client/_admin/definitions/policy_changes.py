"""Finds out, before a single policy is changed, whether a topic would lose messages.

The command line and the console ask about every change that can drop messages, as `magnetar apply` does. A program
cannot be asked, so the `policy` methods refuse only a change that drops a backlog that exists now.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from datetime import UTC, datetime
from itertools import batched
from typing import NamedTuple, TypeAlias

from magnetar.client._admin.definitions.calls import CALLS_AT_ONCE, AdminApi, is_schedule
from magnetar.client._admin.definitions.drops import dropping_keys, has_messages, is_at_risk
from magnetar.client._admin.definitions.keys import POLICY_KEYS, values_of
from magnetar.client._admin.policies import PolicyDescription, PolicyValues
from magnetar.client._admin.results import SubscriptionDescription, TopicDescription
from magnetar.client.errors import OperationRefused, SubscriptionNotFound, TopicNotFound
from magnetar.runtime.policies import Values

BACKLOG_KEYS = "ttl", "quota_bytes", "quota_action", "expire_subscriptions"
"""The settings that drop messages which a subscription has not acknowledged."""

Configure: TypeAlias = Callable[[PolicyValues, Collection[str], bool], Awaitable[PolicyDescription]]
"""Changes one policy. It takes the values, the names to unset, and whether this is a dry run."""

_OVERRIDING = {"topic": (), "namespace": ("topic",), "cluster": ("topic", "namespace")}


class Drop(NamedTuple):
    """A topic that can lose messages, and the settings that are responsible."""

    topic: str
    keys: list[str]


class PolicyChange(NamedTuple):
    """The change of the policy of a "topic", a "namespace" or the "cluster", whose name is empty."""

    admin: AdminApi
    scope: str
    name: str
    before: PolicyDescription
    after: PolicyDescription

    async def first_drop(self, *, of_backlog: bool = False) -> Drop | None:
        """Returns one of the topics that can lose messages, or None. Raises MagnetarError."""
        old, new = values_of(self.before), values_of(self.after)
        changed = {
            key: new[key]
            for key, setting in POLICY_KEYS.items()
            if setting.keeps and (old[key], self.before.sources[key]) != (new[key], self.after.sources[key])
        }
        if not changed:
            return None
        topics = [self.name] if self.scope == "topic" else await self.admin.topics.list(self.name)
        for some in batched(topics, CALLS_AT_ONCE, strict=False):
            for found in await asyncio.gather(*(self._drop_in(topic, changed, of_backlog) for topic in some)):
                if found is not None:
                    return found
        return None

    async def _drop_in(self, topic: str, changed: Values, of_backlog: bool) -> Drop | None:
        with suppress(TopicNotFound):
            policy = self.before if self.scope == "topic" else await self.admin.topics.policy(topic)
            old, overriding = values_of(policy), _OVERRIDING[self.scope]
            new = old | {key: value for key, value in changed.items() if policy.sources[key] not in overriding}
            if not (keys := [key for key in dropping_keys(old, new) if key in BACKLOG_KEYS or not of_backlog]):
                return None
            found = await self.admin.topics.describe(topic, open_only=True)
            keys = [key for key in keys if is_at_risk(found, key) and not is_schedule(found)]
            if keys and of_backlog:
                keys = await self._dropping_backlog(found, keys, new)
            return Drop(topic, keys) if keys else None
        return None

    async def _dropping_backlog(self, topic: TopicDescription, keys: list[str], policy: Values) -> list[str]:
        if not topic.subscriptions:  # The first subscription would get these messages.
            is_expired = topic.oldest is None or datetime.now(UTC) - topic.oldest >= policy["ttl"]
            return ["ttl"] if "ttl" in keys and has_messages(topic) and is_expired else []
        for name in topic.subscriptions:
            with suppress(SubscriptionNotFound):
                subscription = await self.admin.subscriptions.describe(topic.topic, name)
                if dropping := [key for key in keys if _drops_from(subscription, key, policy)]:
                    return dropping
        return []


def _drops_from(subscription: SubscriptionDescription, key: str, policy: Values) -> bool:
    if subscription.uncounted_shards:
        return True
    if not subscription.backlog_messages:
        return False
    if key == "ttl":
        return bool(subscription.oldest_age_s >= policy["ttl"].total_seconds())
    if key == "expire_subscriptions":
        return not subscription.consumers
    return bool(subscription.backlog_bytes > policy["quota_bytes"])


async def refuse_drop(
    admin: AdminApi, scope: str, name: str, configure: Configure, values: PolicyValues, unset: Collection[str]
) -> None:
    """Raises OperationRefused if the change drops unacknowledged messages."""
    if not any(values.get(key) or key in unset for key in BACKLOG_KEYS):
        return
    after = await configure(values, unset, True)
    change = PolicyChange(admin, scope, name, await configure({}, (), False), after)
    if (drop := await change.first_drop(of_backlog=True)) is not None:
        raise OperationRefused(
            f"the change of {' and '.join(drop.keys)} drops unacknowledged messages, so nothing was changed: confirm "
            f"it with allow_drop=True, or with --yes on the command line (topic=`{drop.topic}`)"
        )
