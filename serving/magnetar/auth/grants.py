"""Decides whether a principal may perform an action.

Anything that no grant allows is denied. Grants are purely additive, so their order never matters.

Pure: this module does no I/O.
"""

import re
from collections.abc import Collection, Iterable
from functools import lru_cache
from shlex import quote

from magnetar.metadata.model.access_records import OF_THE_CLUSTER, Action, GrantRecord
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.node.authorization import ANONYMOUS, CERTIFICATE_PREFIX, SUFFICIENT, Resource, Rule
from magnetar.wire.names import NAME_LENGTH_MAX, NON_DURABLE, SCHEDULE_SUFFIX, InvalidName, is_name

PRINCIPAL_CHARACTERS_MAX = 300
ALL_TOPICS = "*/*/*"

_PRINCIPAL = re.compile(r"(user|token|group|cert):.+")


def allowing(grants: Iterable[GrantRecord], rule: Rule, resource: Resource | None) -> GrantRecord | None:
    """Returns the first grant that satisfies the rule, or None.

    If there is no resource, or the resource has no topic, a grant for any topic is sufficient.
    """
    sufficient = SUFFICIENT[rule]
    # Messages in a schedule topic later enter its source topic, so the same permissions apply to both.
    topic = "" if resource is None else resource.topic.removesuffix(SCHEDULE_SUFFIX)
    subscription = "" if resource is None else resource.subscription.removesuffix(NON_DURABLE)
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
    """Returns whether the pattern matches all of `topics`, which may itself be a pattern."""
    return _compiled(pattern).fullmatch(topics) is not None


@lru_cache(maxsize=10_000)
def _compiled(pattern: str) -> re.Pattern[str]:
    """Compiles a topic pattern. The result is cached because listing topics checks the pattern once per topic."""
    parts = (re.escape(part.removesuffix("*")) + "[^/]*" * part.endswith("*") for part in pattern.split("/"))
    return re.compile("/".join(parts))


def common_namespace(grants: Iterable[GrantRecord]) -> str:
    """Returns the `tenant/namespace` or `tenant` that contains the topics of all grants, or "" if there is none."""
    namespaces = [grant.topics.split("/")[:2] for grant in grants]
    common = []
    for parts in zip(*namespaces, strict=True):
        if len(set(parts)) > 1 or parts[0].endswith("*"):
            break
        common.append(parts[0])
    return "/".join(common)


def part_covers(pattern: str, part: str) -> bool:
    return part.startswith(pattern[:-1]) if pattern.endswith("*") else part == pattern


def _is_part(pattern: str) -> bool:
    return pattern == "*" or is_name(pattern.removesuffix("*"))


def checked_topics(text: str) -> str:
    """Validates and normalizes the topic pattern of a grant. Raises InvalidName.

    The pattern is `topic` or `tenant/namespace/topic`, and each part may end in `*`.
    """
    parts = text.split("/")
    if len(parts) == 1:
        parts = ["public", "default", *parts]
    if len(parts) != 3 or not all(map(_is_part, parts)):
        raise InvalidName(
            "invalid topic pattern in the grant: use a name or tenant/namespace/topic, where each part may end in * "
            f"(topics=`{ascii(text[:NAME_LENGTH_MAX])[1:-1]}`)"
        )
    return "/".join(parts)


def checked_subscriptions(text: str) -> str:
    """Validates the subscription pattern of a grant. An empty pattern becomes `*`. Raises InvalidName."""
    if not _is_part(text or "*"):
        raise InvalidName(
            "invalid subscription pattern in the grant: use a name, a name that ends in *, or * alone "
            f"(subscriptions=`{ascii(text[:NAME_LENGTH_MAX])[1:-1]}`)"
        )
    return text or "*"


def checked_principal(text: str) -> str:
    """Validates and returns the principal of a grant. Raises InvalidName."""
    is_principal = len(text) <= PRINCIPAL_CHARACTERS_MAX and text.isprintable() and _PRINCIPAL.fullmatch(text)
    if text != ANONYMOUS and not is_principal:
        raise InvalidName(
            "invalid principal: use token:NAME, user:SUBJECT, group:NAME, cert:NAME or anonymous "
            f"(principal=`{ascii(text[:PRINCIPAL_CHARACTERS_MAX])[1:-1]}`)"
        )
    return text


def denial_message(principal: str, rule: Rule, resource: Resource | None, *, needs_name: bool = False) -> str:
    """Returns the error message for a principal without a sufficient grant, including how to get access.

    Args:
        needs_name: Whether `consume` allows the subscription only if the grant names it.
    """
    named = {} if resource is None else {"topic": resource.topic, "subscription": resource.subscription}
    details = " ".join(f"{key}=`{value}`" for key, value in named.items() if value)
    where = f" ({details})" if details else ""
    if principal == ANONYMOUS:
        return f"this request needs a token: pass one with --token-file or connect(token=...){where}"
    sufficient = SUFFICIENT[rule]
    least = min(sufficient, key=_ORDER.index)
    if least is Action.OPERATE and principal.startswith(CERTIFICATE_PREFIX):
        return f"a client's certificate cannot operate the cluster: use an operator's certificate, or a token{where}"
    # Suggest the least powerful action. If either `produce` or `consume` would suffice, suggest both, because the right
    # choice depends on what the caller does next.
    actions = [Action.PRODUCE, Action.CONSUME] if {Action.PRODUCE, Action.CONSUME} <= sufficient else [least]
    topics = resource.topic.removesuffix(SCHEDULE_SUFFIX) if resource is not None and resource.topic else "TOPIC"
    if least in OF_THE_CLUSTER:
        topics = ALL_TOPICS
    elif least is Action.REPLICATE:
        topics = "TENANT/NAMESPACE/*" if topics == "TOPIC" else f"{topics.rpartition('/')[0]}/*"
    if "*" in topics:
        topics = f"'{topics}'"  # A shell would expand the pattern.
    if needs_name and actions == [Action.CONSUME]:
        topics += " --subscription NAME"
    commands = " or ".join(f"`magnetar access grant {quote(principal)} {action.value} {topics}`" for action in actions)
    return (
        f"{principal} does not have permission for this request: an administrator can grant it with {commands}{where}"
    )


def is_locked_out(operators: Iterable[str], brokers: Collection[BrokerRegistration]) -> bool:
    """Returns whether enforcing access would leave no one able to administer the cluster or turn enforcement off.

    Args:
        operators: The principals whose grants allow administration and that still have a valid token.
    """
    if any(broker.internal_address for broker in brokers):
        return False  # An operator can still connect to the internal port with a certificate.
    has_tls = any(broker.tls_address for broker in brokers)  # Tokens are accepted only on the TLS port.
    return not any(has_tls or operator == ANONYMOUS for operator in operators)


_ORDER = list(Action)
