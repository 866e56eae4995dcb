"""Finds out who would lose access to which subscriptions and consumer groups if group ACLs were required.

Pure: this module does no I/O.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from magnetar.auth.acls import EVERY
from magnetar.auth.grants import topics_cover
from magnetar.auth.permissions import Permissions
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, GrantRecord, ResourceType
from magnetar.node.authorization import Resource, Rule

_ANY_NAME = "\0"
"""A name that only a pattern for all names matches."""


class Exposure:
    """Compares the permissions of one principal before and after group ACLs are required."""

    def __init__(self, principal: str, grants: Sequence[GrantRecord], acls: Sequence[AclRecord]) -> None:
        self.principal = principal
        self._before = Permissions(principal, grants, acls, requires_group_acls=False)
        self._after = Permissions(principal, grants, acls, requires_group_acls=True)

    def topics(self) -> list[str]:
        """Returns the topic patterns on which the principal could no longer use all subscriptions."""
        patterns = {one.topics for one in self._before.grants if one.actions & {Action.CONSUME, Action.ADMIN}}
        return sorted(pattern for pattern in patterns if self.loses(Resource(pattern, _ANY_NAME)))

    def loses(self, resource: Resource) -> bool:
        """Returns whether the principal could no longer use this subscription or group."""
        may_use = self._before.allowance(Rule.CONSUME, resource) is not None
        return may_use and self._after.allowance(Rule.CONSUME, resource) is None

    def kept(self, topics: str) -> list[str]:
        """Returns the patterns of the names that the principal could still use on all of these topics."""
        granted = {
            one.subscriptions
            for one in self._before.grants
            if Action.CONSUME in one.actions and one.subscriptions != EVERY and topics_cover(one.topics, topics)
        }
        return sorted(granted | {acl.pattern for acl in self._before.acls if _reads_group(acl)})


class Named(NamedTuple):
    """An existing subscription or consumer group."""

    topic: str
    name: str
    is_group: bool

    @property
    def resource(self) -> Resource:
        return Resource(self.topic, self.name, operation=AclOperation.READ if self.is_group else AclOperation.NONE)


def candidates(existing: Sequence[Named], topics: str) -> Iterator[Named]:
    """Yields a superset of the items on these topics. `existing` must be sorted."""
    start = topics.partition("*")[0]
    for index in range(bisect_left(existing, (start,)), len(existing)):
        if not existing[index].topic.startswith(start):
            return
        yield existing[index]


def _reads_group(acl: AclRecord) -> bool:
    return acl.resource_type is ResourceType.GROUP and acl.operation in (AclOperation.READ, AclOperation.ALL)
