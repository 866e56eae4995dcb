"""May this principal do that? Pure.

Everything is denied that no grant allows. Grants only add up, so their order never matters.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from functools import lru_cache

from magnetar.metadata.model.access_records import OF_THE_CLUSTER, Action, GrantRecord
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.node.authorization import ANONYMOUS, SUFFICIENT, Resource, Rule
from magnetar.wire.names import NAME_LENGTH_MAX, SCHEDULE_SUFFIX, InvalidName

PRINCIPAL_CHARACTERS_MAX = 300
ALL_TOPICS = "*/*/*"

_PART = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.-]{{0,{NAME_LENGTH_MAX - 1}}}\*?|\*", re.ASCII)
_PRINCIPAL = re.compile(r"(user|token):.+")


def allowing(grants: Iterable[GrantRecord], rule: Rule, resource: Resource | None) -> GrantRecord | None:
    """The first grant that is enough. Without a resource, or without its topic, one for any topic is."""
    sufficient = SUFFICIENT[rule]
    # Messages of a schedule enter its topic later: who may use the one may use the other.
    topic = "" if resource is None else resource.topic.removesuffix(SCHEDULE_SUFFIX)
    subscription = "" if resource is None else resource.subscription
    for grant in grants:
        if topic and not topics_cover(grant.topics, topic):
            continue
        useful = grant.actions & sufficient
        if useful and (
            useful != {Action.CONSUME} or not subscription or part_covers(grant.subscriptions, subscription)
        ):
            return grant
    return None


def topics_cover(pattern: str, topics: str) -> bool:
    """Whether the pattern has all of these topics, which may be a pattern, too."""
    return _compiled(pattern).fullmatch(topics) is not None


@lru_cache(maxsize=10_000)
def _compiled(pattern: str) -> re.Pattern[str]:
    """A list of topics asks for each of them."""
    parts = (re.escape(part.removesuffix("*")) + "[^/]*" * part.endswith("*") for part in pattern.split("/"))
    return re.compile("/".join(parts))


def common_namespace(grants: Iterable[GrantRecord]) -> str:
    """The `tenant/namespace`, or `tenant`, in which all their topics are; empty: there is none."""
    namespaces = [grant.topics.split("/")[:2] for grant in grants]
    common = []
    for parts in zip(*namespaces, strict=True):
        if len(set(parts)) > 1 or parts[0].endswith("*"):
            break
        common.append(parts[0])
    return "/".join(common)


def part_covers(pattern: str, part: str) -> bool:
    return part.startswith(pattern[:-1]) if pattern.endswith("*") else part == pattern


def checked_topics(text: str) -> str:
    """The topics of a grant: `topic`, `tenant/namespace/topic`, or with `*` at the end of parts. Raises InvalidName."""
    parts = text.split("/")
    if len(parts) == 1:
        parts = ["public", "default", *parts]
    if len(parts) != 3 or not all(map(_PART.fullmatch, parts)):
        raise InvalidName(
            "a grant's topics are a name or tenant/namespace/topic, and each part may end in *: "
            f"topics=`{ascii(text[:NAME_LENGTH_MAX])[1:-1]}`"
        )
    return "/".join(parts)


def checked_subscriptions(text: str) -> str:
    """Raises InvalidName."""
    if not _PART.fullmatch(text or "*"):
        raise InvalidName(
            "a grant's subscriptions are a name, which may end in *, or * alone: "
            f"subscriptions=`{ascii(text[:NAME_LENGTH_MAX])[1:-1]}`"
        )
    return text or "*"


def checked_principal(text: str) -> str:
    """Raises InvalidName."""
    is_principal = len(text) <= PRINCIPAL_CHARACTERS_MAX and text.isprintable() and _PRINCIPAL.fullmatch(text)
    if text != ANONYMOUS and not is_principal:
        raise InvalidName(
            "a grant is for token:NAME, user:SUBJECT or anonymous: "
            f"principal=`{ascii(text[:PRINCIPAL_CHARACTERS_MAX])[1:-1]}`"
        )
    return text


def refusal(principal: str, rule: Rule, resource: Resource | None) -> str:
    """Why a principal without a sufficient grant may not do this, and what to do."""
    where = f" topic=`{resource.topic}`" if resource is not None and resource.topic else ""
    if resource is not None and resource.subscription:
        where += f" subscription=`{resource.subscription}`"
    if principal == ANONYMOUS:
        return f"this needs a token: give one with --token-file, or token= of connect{where}"
    sufficient = SUFFICIENT[rule]
    least = min(sufficient, key=_ORDER.index)
    # Which one of several the caller needs shows what he does next.
    action = "ACTIONS" if {Action.PRODUCE, Action.CONSUME} <= sufficient else least.value
    topics = resource.topic if resource is not None and resource.topic else "TOPIC"
    if least in OF_THE_CLUSTER:
        topics = f"'{ALL_TOPICS}'"
    return (
        f"{principal} has no right to do this: an administrator can give it with "
        f"`magnetar access grant {principal} {action} {topics}`{where}"
    )


def is_locked_out(operators: Iterable[str], brokers: Collection[BrokerRegistration]) -> bool:
    """Whether no one could administer a cluster that enforces access, not even change that back.

    operators   the principals that may do it by their grants, and still have a valid token
    """
    if any(broker.internal_address for broker in brokers):
        return False  # There an operator's certificate counts.
    has_tls = any(broker.tls_address for broker in brokers)  # Tokens count at no other port.
    return not any(has_tls or operator == ANONYMOUS for operator in operators)


_ORDER = list(Action)
