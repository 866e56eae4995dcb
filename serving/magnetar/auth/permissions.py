"""Decides what a caller may do, from the grants and the stored ACLs of its principal and of its groups.

1. READ, WRITE and ALL on topics are grants. The other ACLs are stored, and allow only Kafka's requests,
   except that READ on a group also allows the subscription of that name.
2. A principal without ACLs for groups or transactional ids may use those as far as its grants on topics allow.
3. Its first such ACL makes the principal *restricted*. It then needs an ACL for each transactional id, and for each
   consumer group that no grant names as its subscription. The deletion of such an ACL leaves a marker, which keeps the
   principal restricted, so a deletion never widens access.
4. For a principal with a group ACL or a marker, a subscription counts as the consumer group of the same name, so that
   the restriction holds in every protocol.
5. If group ACLs are *required*, that is so for everyone, and `consume` for all subscriptions allows no name. Only
   `admin` of an unrestricted principal still allows every name on its topics, because it can grant itself any of them.
6. A user has the grants and ACLs of its groups at the identity provider too. A restricted group limits only its own
   grants, so joining a group never narrows access, and leaving one never widens it.
7. Nobody may read a reply topic but the principal that its name stands for, because a grant for a namespace would cover
   the replies of all callers. That principal needs `produce` on the topic of the requests, and a worker that publishes
   replies needs `consume` on it.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import replace
from shlex import quote
from typing import TypeAlias
from urllib.parse import unquote

from magnetar.auth.acls import EVERY, PrincipalAcls, missing_acl_message
from magnetar.auth.grants import allowing, denial_message
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, GrantRecord, ResourceType
from magnetar.node.authorization import ANONYMOUS, Resource, Rule
from magnetar.wire.names import LINK, NON_DURABLE, SCHEDULE_SUFFIX, principal_digest, split_replies

Allowance: TypeAlias = GrantRecord | AclRecord
"""The record that allows a request."""

_STREAM = Resource()
"""The resource of a stream on which no producer or consumer is open yet."""
_OF_REPLIES = frozenset({Rule.TOPIC, Rule.DESCRIBE, Rule.PRODUCE, Rule.CONSUME})


class Permissions:
    """The permissions of one caller. The records of `principal` itself must come first, so that they are preferred."""

    def __init__(
        self, principal: str, grants: Sequence[GrantRecord], acls: Sequence[AclRecord], *, requires_group_acls: bool
    ) -> None:
        self.principal, self.grants, self.acls = principal, grants, acls
        self.indexed_acls = PrincipalAcls(acls)
        self._requires_group_acls = requires_group_acls
        restricted = {acl.principal for acl in acls if acl.restricts}
        self._is_restricted = bool(restricted)
        self._unrestricted = [one for one in grants if restricted.isdisjoint((principal, one.principal))]
        self._of_groups = self._allowing_names(restricted)
        bound = {acl.principal for acl in acls if acl.resource_type is ResourceType.GROUP}
        self._has_group_acls = bool(bound)
        self._of_subscriptions = self._of_groups if requires_group_acls else self._allowing_names(bound)

    def _allowing_names(self, restricted: set[str]) -> list[GrantRecord]:
        """Returns the parts of the grants that allow a name without an ACL, given the principals that need ACLs."""
        free = (one for one in self.grants if restricted.isdisjoint((self.principal, one.principal)))
        found = [
            *(_only(Action.CONSUME, one) for one in self.grants if one.subscriptions != EVERY),
            *(_only(Action.ADMIN, one) if self._requires_group_acls else one for one in free),
        ]
        return sorted(found, key=lambda one: one.principal != self.principal)

    def allowance(self, rule: Rule, resource: Resource | None) -> Allowance | None:
        """Returns a record that allows the request, or None."""
        if resource is None:
            return allowing(self.grants, rule, None)
        if resource == _STREAM and rule in (Rule.PRODUCE, Rule.CONSUME):
            # A caller reads replies and a worker publishes them. Each topic that is opened on the stream is checked.
            return allowing(self.grants, Rule.TOPIC, resource)
        if resource.transactional_id:
            return self._of_transactional_id(rule, resource)
        if (replies := split_replies(resource.topic)) is not None and rule in _OF_REPLIES:
            return self._of_replies(rule, resource, *replies)
        if self._is_group(rule, resource):
            grants = self._of_groups if resource.operation else self._of_subscriptions
            return allowing(grants, rule, resource) or self._by_group_acl(resource)
        grant = allowing(self.grants, rule, resource)
        return grant or (self.indexed_acls.allowing(resource) if resource.operation else None)

    def problem(self, rule: Rule, resource: Resource | None) -> str | None:
        """Returns None if the request is allowed, and otherwise the reason and the remedy."""
        if self.allowance(rule, resource) is not None:
            return None
        if resource is None:
            return denial_message(self.principal, rule, resource)
        if (replies := split_replies(resource.topic)) is not None and rule in (Rule.PRODUCE, Rule.CONSUME):
            return self._problem_of_replies(rule, resource, *replies)
        is_group = self._is_group(rule, resource)
        needs_name = is_group and (self._requires_group_acls or not resource.operation)
        if needs_name and allowing(self.grants, rule, resource):
            why = "the cluster requires group ACLs" if self._requires_group_acls else "its group ACLs limit it"
            return _missing_name_message(self.principal, resource, why)
        needs_acl = self._is_restricted and resource.operation and (is_group or resource.transactional_id)
        if needs_acl and self.indexed_acls.allowing(resource) is None:
            return missing_acl_message(self.principal, resource)
        return denial_message(self.principal, rule, resource, needs_name=needs_name)

    def _of_replies(self, rule: Rule, resource: Resource, source: str, digest: str) -> GrantRecord | None:
        is_owner = digest == principal_digest(self.principal)
        as_caller = allowing(self.grants, Rule.PRODUCE, Resource(source)) if is_owner else None
        if rule is Rule.CONSUME:
            return None if resource.subscription else as_caller
        found = as_caller or allowing(self.grants, Rule.CONSUME, Resource(source))
        return found if rule is Rule.PRODUCE else found or allowing(self.grants, rule, resource)

    def _problem_of_replies(self, rule: Rule, resource: Resource, source: str, digest: str) -> str:
        if rule is Rule.PRODUCE:
            return denial_message(self.principal, Rule.CONSUME, Resource(source))
        if digest == principal_digest(self.principal) and not resource.subscription:
            return denial_message(self.principal, Rule.PRODUCE, Resource(source))
        return (
            "only the principal that has sent the requests may read their replies, and only without a subscription: "
            f"no grant changes that (topic=`{resource.topic}`)"
        )

    def _is_group(self, rule: Rule, resource: Resource) -> bool:
        """Returns whether the request names a consumer group, or a subscription that counts as one."""
        if resource.operation:
            return bool(resource.subscription)
        is_bound = self._requires_group_acls or self._has_group_acls
        # The handler for the subscription of geo-replication checks `admin`.
        return is_bound and rule is Rule.CONSUME and resource.subscription not in ("", LINK)

    def _by_group_acl(self, resource: Resource) -> AclRecord | None:
        """Returns the ACL for a consumer group, provided that the caller may also use the topic of the request."""
        if not resource.operation:
            group = unquote(resource.subscription.removesuffix(NON_DURABLE))
            resource = Resource(resource.topic, group, operation=AclOperation.READ)
        acl = self.indexed_acls.allowing(resource)
        if acl is None or not resource.topic:
            return acl
        if resource.operation is AclOperation.DESCRIBE:
            return acl if self.allowance(Rule.TOPIC, Resource(resource.topic, operation=resource.operation)) else None
        return acl if allowing(self.grants, Rule.CONSUME, Resource(resource.topic)) else None

    def _of_transactional_id(self, rule: Rule, resource: Resource) -> Allowance | None:
        of_all_ids = Rule.VIEW if resource.operation is AclOperation.DESCRIBE else Rule.OPERATE
        return (
            self.indexed_acls.allowing(resource)
            or allowing(self._unrestricted, rule, None)
            or allowing(self.grants, of_all_ids, None)
        )


def _only(action: Action, grant: GrantRecord) -> GrantRecord:
    return replace(grant, actions=grant.actions & {action})


def _missing_name_message(principal: str, resource: Resource, why: str) -> str:
    name = ascii(resource.subscription.removesuffix(NON_DURABLE)[:255])[1:-1]
    topic = resource.topic.removesuffix(SCHEDULE_SUFFIX) or "TOPIC"
    who = "a client without a token" if principal == ANONYMOUS else principal
    return (
        f"{who} has no permission for this subscription or group, and {why}: an "
        f"administrator can allow READ on the group with kafka-acls, or run `magnetar access grant "
        f"{quote(principal)} consume {topic} --subscription NAME` (subscription=`{name}`)"
    )
