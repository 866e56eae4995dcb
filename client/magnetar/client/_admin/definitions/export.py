"""Reads the definitions of a cluster."""

import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from magnetar.client._admin.definitions.calls import (
    AdminApi,
    Progress,
    about,
    is_acl_under,
    is_schedule,
    is_under,
    open_shards,
)
from magnetar.client._admin.definitions.document import (
    CLUSTER,
    SHARDS_MAX,
    ClusterDefinitions,
    TopicDefinition,
    entry_name,
)
from magnetar.client._admin.definitions.limits import written_limits
from magnetar.client._admin.definitions.planner import DEAD_LETTER_POLICY, held_grants
from magnetar.client._admin.definitions.steps import effective, own_values
from magnetar.client._admin.results import KAFKA_GROUP, SubscriptionSummary
from magnetar.client.errors import NotAuthorized, TopicNotFound
from magnetar.runtime.policies import Values
from magnetar.wire.names import REDRIVE, split_replies

PIPELINE_STATES = "public/pipelines"
"""The namespace of the topics in which pipelines keep their state."""
PIPELINE_SUBSCRIPTION = re.compile(r".+\.[0-9a-f]{8}\.\d+")
"""Matches the name of a pipeline's subscription: the pipeline, the random id of its state, and its generation."""

PolicyOf = Callable[[str, str], Awaitable[Values]]
"""Returns the values that a scope with this name sets itself."""


async def export(
    admin: AdminApi, prefix: str, with_policy: Iterable[str], progress: Progress, *, with_grants: bool
) -> ClusterDefinitions:
    """Returns the definitions under a prefix. `with_policy` has the namespaces that the broker knows to have one."""
    policy_of = partial(_own_policy, admin, as_viewer=not with_grants and await _may_view(admin))

    async def namespace(name: str) -> Values:
        with about(entry_name("namespaces", name)):
            return await policy_of("namespace", name)

    cluster = None if prefix else await _cluster(policy_of)
    topics = [name for name in await admin.topics.list(prefix) if not is_under(PIPELINE_STATES, name)]
    namespaces = sorted({*with_policy, *(name.rpartition("/")[0] for name in topics)})
    progress.total = len(namespaces) + len(topics)
    policies = await progress.map(namespace, namespaces)
    found = await progress.map(lambda name: _topic(admin, policy_of, name), topics)
    with about("grants"):
        grants = await held_grants(admin) if with_grants else {}
        acls = await admin.access.kafka_acls.list() if with_grants else []
    return ClusterDefinitions(
        cluster,
        {name: policy for name, policy in zip(namespaces, policies, strict=True) if policy},
        {name: topic for name, topic in zip(topics, found, strict=True) if topic is not None},
        {target: grants[target] for target in sorted(grants) if is_under(prefix, target.topics)},
        tuple(acl for acl in acls if is_acl_under(prefix, acl)),
    )


async def _may_view(admin: AdminApi) -> bool:
    """Returns False if the caller lacks the permission `view`."""
    try:
        await _own_policy(admin, CLUSTER, "", as_viewer=True)
    except NotAuthorized:
        return False
    return True


async def _own_policy(admin: AdminApi, scope: str, name: str, *, as_viewer: bool) -> Values:
    target = {scope: name} if name else {}
    return own_values(effective(await admin.cluster._configure({}, (), False, as_viewer=as_viewer, **target)), scope)


async def _cluster(policy_of: PolicyOf) -> Values:
    try:
        return await policy_of(CLUSTER, "")
    except NotAuthorized as error:
        if type(error) is not NotAuthorized:
            raise
        raise NotAuthorized(
            f"the cluster's policy cannot be read: export one tenant or namespace instead, or with the permission "
            f"view, pass --no-grants ({error})"
        ) from None


async def _topic(admin: AdminApi, policy_of: PolicyOf, name: str) -> TopicDefinition | None:
    """Returns None for a topic that was just deleted, or that clients create in a way that a file cannot express."""
    with suppress(TopicNotFound), about(entry_name("topics", name)):
        found = await admin.topics.describe(name, open_only=True)
        if is_schedule(found) or split_replies(name):
            return None
        policy = await policy_of("topic", name)
        if found.subscriptions == (REDRIVE,) and policy == DEAD_LETTER_POLICY:
            return None
        listed = await admin.subscriptions.list(name, open_only=True) if found.subscriptions else ()
        subscriptions = {one.subscription: _subscription(one) for one in listed if _is_exported(one)}
        if found.partitions:
            return TopicDefinition(None, len(found.partitions), policy, subscriptions)
        return TopicDefinition(min(open_shards(found), SHARDS_MAX), None, policy, subscriptions)
    return None


def _is_exported(found: SubscriptionSummary) -> bool:
    """A pipeline uses another name in each cluster and after each reset, so a copy would retain messages forever."""
    is_of_pipeline = found.type == "stream" and PIPELINE_SUBSCRIPTION.fullmatch(found.subscription)
    return found.type != KAFKA_GROUP and not is_of_pipeline


def _subscription(found: SubscriptionSummary) -> dict[str, object]:
    where = {name: list(values) for name, values in (found.where or {}).items()}
    return {key: value for key, value in (("type", found.type), ("where", where)) if value} | written_limits(found)
