"""The differences between a file and a cluster, and the order of the calls that remove them.

A topic inherits from its namespace and from the cluster, and each of the three policies is changed by a separate call.
No fixed order of these calls is safe. If a file shortens the namespace's retention and gives one topic the long
retention, the topic must change first. If the long retention moves from the topic to the namespace, the namespace must
change first. The wrong order deletes messages, especially if the run is interrupted. Policies therefore change in two
passes:

1. From the topics up to the cluster, each policy gets its new values. It also gets temporary copies of the values that
   it is about to inherit.
2. From the namespaces down to the topics, the copies are removed.

Each effective policy thus goes from its old state to its new state in one call. A repeated run removes any copies that
an interrupted run has left, like other values that the file does not have.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from magnetar.client._admin.definitions.keys import POLICY_KEYS, values_of
from magnetar.client._admin.policies import PolicyDescription
from magnetar.runtime.policies import NEVER, Values


@dataclass(frozen=True, slots=True)
class DefinitionChange:
    """One difference between a file and the cluster.

    Attributes:
        action: "create", "update", "grant" or "revoke".
        kind: "cluster", "namespace", "topic", "subscription", "grant" or "kafka-acl".
        name: The namespace, the topic, `TOPIC/SUBSCRIPTION`, or the principal of a grant or an ACL.
            Empty for the cluster.
        key: The key that is updated. Empty for other actions.
        before: The key's value as a file would have it, or None if it was inherited. For "revoke", what is revoked.
        after: The key's new value, or None if it will be inherited. For "create" and "grant", a dict of all keys.
        drops_from: The topics that can lose messages because of this change.
    """

    action: Literal["create", "update", "grant", "revoke"]
    kind: str
    name: str
    key: str = ""
    before: Any = None
    after: Any = None
    drops_from: tuple[str, ...] = ()


def cause_of_drop(change: DefinitionChange) -> str:
    """Names a change that can drop messages, as the subject of a sentence."""
    return f"the change of {change.key}"


class Stage(enum.IntEnum):
    """The order of calls. A stage begins when the one before it has succeeded, and its calls run concurrently."""

    TOPIC_POLICIES = enum.auto()
    NAMESPACE_POLICIES = enum.auto()
    CLUSTER_POLICY = enum.auto()
    NAMESPACE_COPIES = enum.auto()
    TOPIC_COPIES = enum.auto()
    TOPICS = enum.auto()
    NEW_TOPIC_POLICIES = enum.auto()
    OLDEST_SUBSCRIPTIONS = enum.auto()
    """What a topic's first subscription skips is finished, so the one with the oldest start is created first."""
    SUBSCRIPTIONS = enum.auto()
    SUBSCRIPTION_LIMITS = enum.auto()
    KAFKA_ACLS = enum.auto()
    """A grant allows every group until its principal has an ACL for one, so the ACLs come first."""
    GRANTS = enum.auto()
    """Grants come late, so that a producer which waits for one cannot create its topic by using it."""
    REVOCATIONS = enum.auto()


@dataclass(frozen=True, slots=True)
class Step:
    """One call of the admin API, such as `topics.create`. `entry` names the file's entry in errors."""

    stage: Stage
    entry: str
    method: str
    arguments: tuple[Any, ...]
    keywords: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class DefinitionPlan:
    """What applying a file changes.

    Attributes:
        changes: The differences. Empty if the cluster matches the file.
        notices: Differences that applying the file does not remove, each with its remedy.
    """

    changes: tuple[DefinitionChange, ...]
    notices: tuple[str, ...]
    _steps: tuple[Step, ...] = field(default=(), repr=False)

    @property
    def drops_messages(self) -> bool:
        """Whether a change can drop messages, so that `apply` needs `allow_drop`."""
        return any(change.drops_from for change in self.changes)


class Setting(NamedTuple):
    """An effective value, and the scope that it comes from: "topic", "namespace", "cluster" or "default"."""

    value: Any
    source: str


Effective = Mapping[str, Setting]


def effective(policy: PolicyDescription) -> dict[str, Setting]:
    return {key: Setting(value, policy.sources[key]) for key, value in values_of(policy).items()}


def own_values(policy: Effective, scope: str) -> dict[str, Any]:
    return {key: setting.value for key, setting in policy.items() if setting.source == scope}


@dataclass(frozen=True, slots=True)
class PolicyCalls:
    """The arguments of the two calls that change one policy.

    Attributes:
        values: The values that the first call sets, including the copies.
        unset: The keys that the first call removes.
        unset_later: The keys that the second call removes.
    """

    values: Values
    unset: tuple[str, ...]
    unset_later: tuple[str, ...]


def policy_calls(
    scope: str, current: Effective, wanted: Values, inherited: Effective, *, has_partitions: bool = False
) -> PolicyCalls | None:
    """Returns the calls that give a scope exactly the wanted values, or None if it has them.

    Args:
        inherited: The settings that are about to change in wider scopes, except for the keys in `wanted`.
    """
    own = own_values(current, scope)
    values = {key: value for key, value in wanted.items() if key not in own or own[key] != value}
    unset = [key for key in own if key not in wanted]
    if "cleanup" in (*values, *unset):
        # Compaction hides a topic's own `offload_after`, which would take effect again without it.
        unset += [key for key, setting in current.items() if setting.source == "compaction" and key not in wanted]
    if not values and not unset:
        return None
    copies = {key: setting.value for key, setting in inherited.items() if setting.value is not None}
    if has_partitions:
        copies.pop("auto", None)  # Brokers refuse `on` for such a topic, and ignore it if it is inherited.
    if "offload_after" in copies and wanted.get("cleanup", "delete") != "delete":
        copies["offload_after"] = NEVER
    later = tuple(key for key in POLICY_KEYS if key in copies or (key in inherited and key in unset))
    return PolicyCalls(values | copies, tuple(key for key in unset if key not in later), later)
