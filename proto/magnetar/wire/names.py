"""The rules for the names of topics, subscriptions and producers, and for IDs.

Names are used unchanged in metadata store keys, file names and messages. A name therefore contains no separator, no
whitespace and no quotes, and never starts with a dot.

Pulsar's clients may use any text as a name. `escaped` turns such a text into a name, in which `%` and two hexadecimal
digits stand for each byte that a name cannot have. A text that is a plain name stays as it is.
"""

import re
from dataclasses import dataclass
from hashlib import blake2b
from urllib.parse import unquote

NAME_LENGTH_MAX = 249
ESCAPED_LENGTH_MAX = 1_000
DEFAULT_TENANT = "public"
DEFAULT_NAMESPACE = "default"
RESTORED_SUFFIX = "-restored"
PIPELINES_PREFIX = "public/pipelines/"
"""Begins the name of each topic that has the state of a pipeline."""

SCHEDULE_SUFFIX = ".later"
SCHEDULE_SUBSCRIPTION = "schedule"
"""The only subscription of a schedule topic. It is created together with the topic."""
REDRIVE = "redrive"
"""The name of the subscription that retains the messages of a dead letter topic until they are republished."""
DUE_PROPERTY = "magnetar.due"
"""The property of a scheduled message that says when it enters its topic, in microseconds since the epoch, UTC."""

REPLIES_INFIX = ".replies-"
"""Joins the name of a topic and the digest of a principal to the name of that principal's reply topic."""
REPLY_TO_PROPERTY = "magnetar.reply-to"
"""The property of a request that says who waits for its reply."""

PERIODIC_PREFIX = "periodic."
"""The producer of a periodic message has this prefix, followed by the name of the message."""

LINK = "~geo"
"""The hidden subscription that retains a topic's messages until geo-replication has copied them to the peer."""
SHADOW_PREFIX = "~geo."
"""Begins the name of a hidden subscription that records which acknowledgements of another one the peer has."""
GROUP_PREFIX = "~kafka."
"""Begins the name of a hidden subscription that mirrors the committed offsets of a Kafka group."""

NON_PERSISTENT = "%non-persistent"
"""Ends the name of a non-persistent topic of Pulsar's clients. No escaped text ends like this."""
NON_DURABLE = "%non-durable"
"""Ends the name of a subscription that is deleted when its last Pulsar consumer has left."""

_NUMBER = re.compile(r"(?:[-_.]v?)?\d+")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,248}", re.ASCII)
_NOT_IN_NAMES = re.compile(r"^[.-]|[^A-Za-z0-9_.-]")
_DIGEST = re.compile(r"[0-9a-f]{32}")
_SHOWN_LENGTH_MAX = 64
_OF_PULSAR = "tenant", "namespace", "topic", "subscription"


class InvalidName(ValueError):
    """A name that neither matches `[A-Za-z0-9_][A-Za-z0-9_.-]{0,248}` nor is escaped, or a topic with such a part."""


def is_name(value: str) -> bool:
    """Returns whether this is a valid topic or subscription name. Kafka consumer groups may have other names too."""
    if _NAME.fullmatch(value) is not None:
        return True
    if "%" not in value or len(value) > ESCAPED_LENGTH_MAX:
        return False
    name = value.removesuffix(NON_PERSISTENT if value.endswith(NON_PERSISTENT) else NON_DURABLE)
    return bool(name) and escaped(unquote(name)) == name  # Each text has only one name.


def is_plain_name(value: str) -> bool:
    """Returns whether this is a valid name without escaped characters."""
    return _NAME.fullmatch(value) is not None


def escaped(text: str) -> str:
    """Returns the name for a text, which `urllib.parse.unquote` restores. The name may be too long to be valid."""
    name = _NOT_IN_NAMES.sub(lambda found: _escape(found[0]), text)
    is_too_long = len(name) > NAME_LENGTH_MAX and name == text  # Only escaped names may be longer.
    return name[:-1] + _escape(name[-1]) if is_too_long else name


def _escape(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode(errors="replace"))


def pipeline_of(subscription: str) -> str | None:
    """Returns the pipeline that has made up this name for its subscription, or None for any other name."""
    found = re.fullmatch(r"(.+)\.[0-9a-f]{8}\.[0-9]+", subscription)
    return None if found is None else found[1]


def is_hidden(subscription: str) -> bool:
    """Returns whether brokers keep the subscription for their own use. Clients can neither see nor name it."""
    return subscription.startswith("~")


def retains_messages(subscription: str) -> bool:
    """Returns whether a topic keeps the messages that the subscription has not acknowledged.

    A Kafka group does not retain messages, so the hidden subscriptions that follow a group must not retain them either.
    """
    return GROUP_PREFIX not in subscription


def check_name(kind: str, value: str) -> str:
    """Returns the value if it is a valid name. Otherwise raises InvalidName with a message that mentions `kind`."""
    if not is_name(value):
        may_be_escaped = kind in _OF_PULSAR and 0 < len(value) <= _SHOWN_LENGTH_MAX and value.isprintable()
        remedy = f": if a Pulsar client uses this name, write {escaped(value)}" if may_be_escaped else ""
        raise InvalidName(
            f"a {kind} must have 1 to {NAME_LENGTH_MAX} letters, digits, '_', '.' or '-', and cannot start with '.' "
            f"or '-'{remedy} ({kind}=`{_shown(value)}`)"
        )
    return value


@dataclass(frozen=True, slots=True, order=True)
class TopicName:
    """A full topic name, `tenant/namespace/topic`. Each part is a valid name."""

    tenant: str
    namespace: str
    topic: str

    def __post_init__(self) -> None:
        check_name("tenant", self.tenant)
        check_name("namespace", self.namespace)
        check_name("topic", self.topic)

    @classmethod
    def parse(cls, text: str) -> TopicName:
        """Parses `tenant/namespace/topic`, or `topic`, which means `public/default/topic`. Raises InvalidName."""
        match text.split("/", 3):
            case [topic]:
                return cls(DEFAULT_TENANT, DEFAULT_NAMESPACE, topic)
            case [tenant, namespace, topic]:
                return cls(tenant, namespace, topic)
            case _:
                raise InvalidName(f"a topic must be a name or tenant/namespace/topic (topic=`{_shown(text)}`)")

    def __str__(self) -> str:
        return f"{self.tenant}/{self.namespace}/{self.topic}"


def restored_name(topic: str, subscription: str = "") -> str:
    """Returns the usual name for a restored copy of the topic, or of one subscription's lost messages."""
    return (f"{topic}-{subscription}" if subscription else topic) + RESTORED_SUFFIX


def schedule_of(topic: str) -> str:
    """Returns the name of the topic that holds this topic's scheduled messages until they are due."""
    return topic + SCHEDULE_SUFFIX


def principal_digest(principal: str) -> str:
    """Returns the 32 hexadecimal digits that stand for a principal in the names of its reply topics."""
    return blake2b(principal.encode(errors="backslashreplace"), digest_size=16, person=b"magnetar-reply").hexdigest()


def replies_of(topic: str, digest: str) -> str:
    """Returns the name of the topic that has the replies to one principal's requests. Raises InvalidName."""
    name = topic + REPLIES_INFIX + digest
    if not is_name(name.rpartition("/")[2]):
        longest = NAME_LENGTH_MAX - len(REPLIES_INFIX + digest)
        raise InvalidName(
            f"a topic for requests needs a name of at most {longest} characters: use another topic "
            f"(topic=`{_shown(topic)}`)"
        )
    return name


def split_replies(topic: str) -> tuple[str, str] | None:
    """Returns the arguments of `replies_of` for the name of a reply topic, and None for any other name."""
    source, infix, digest = topic.rpartition(REPLIES_INFIX)
    return (source, digest) if infix and _DIGEST.fullmatch(digest) else None


def may_be_typo(topic: str, similar: str) -> bool:
    """Returns whether a new topic's full name may be a misspelling of the existing topic `similar`.

    It is not if the topics belong to different tenants, or differ only in numbers, like jobs, jobs2 and jobs-v3.
    """
    is_same_tenant = topic.partition("/")[0] == similar.partition("/")[0]
    return is_same_tenant and _NUMBER.sub("", topic) != _NUMBER.sub("", similar)


def _shown(value: str) -> str:
    """Returns the value as one short printable line.

    The value comes from a user and ends up in logs, so it must not flood them or contain line breaks.
    """
    short = value if len(value) <= _SHOWN_LENGTH_MAX else value[:_SHOWN_LENGTH_MAX] + "..."
    return ascii(short)[1:-1]
