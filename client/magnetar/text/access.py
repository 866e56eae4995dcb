"""Explains the limits of a client's grants that their table does not show."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.client import AccessIdentity


def naming_rule(identity: AccessIdentity) -> str:
    """Returns why `*` in the client's grants does not stand for all subscriptions and groups, or ""."""
    is_restricted = any(acl.resource in ("group", "transactional-id") for acl in identity.kafka_acls)
    if identity.group_acls == "required" and identity.grants:
        others = "" if is_restricted else ", except on topics that you administer"
        return f"you can use only the subscriptions and groups that a grant or a group ACL names{others}"
    if any(acl.resource == "group" for acl in identity.kafka_acls):
        return "you can use only the subscriptions, groups and transactional ids that a grant or an ACL names"
    if is_restricted:
        return "your Kafka clients can use only the groups and transactional ids that a grant or an ACL names"
    return ""
