"""Translates names. `persistent://t/n/x-partition-3` is partition 3 of the topic `t/n/x`.

Characters that Magnetar's names cannot have are escaped (see `wire/names.py`). That includes any further slash.
"""

import re
from typing import NamedTuple
from urllib.parse import unquote

from magnetar.pulsar.protocol.errors import NO_TRANSACTIONS, Refusal
from magnetar.wire.names import (
    DEFAULT_NAMESPACE,
    DEFAULT_TENANT,
    ESCAPED_LENGTH_MAX,
    NON_DURABLE,
    NON_PERSISTENT,
    escaped,
)

NO_PARTITION = -1

_SCHEME = "persistent://"
_COORDINATORS = "pulsar/system/transaction_coordinator_assign"
"""A client with transactions looks up this topic when it starts."""
_PARTITION = re.compile(r"(.+)-partition-(0|[1-9][0-9]{0,8})", re.DOTALL)


class Name(NamedTuple):
    """A topic, by its native name, or one of its partitions. `str` returns the name that clients use."""

    topic: str
    partition: int = NO_PARTITION

    @property
    def is_persistent(self) -> bool:
        return not self.topic.endswith(NON_PERSISTENT)

    def __str__(self) -> str:
        whole = ("" if self.is_persistent else "non-") + _SCHEME + shown(self.topic)
        return whole if self.partition == NO_PARTITION else f"{whole}-partition-{self.partition}"


def parse_name(text: str) -> Name:
    """Parses a name that a client has sent. Raises Refusal."""
    suffix = NON_PERSISTENT if text.startswith("non-" + _SCHEME) else ""
    text = text.removeprefix("non-" + _SCHEME if suffix else _SCHEME)
    if text == _COORDINATORS:
        raise Refusal(NO_TRANSACTIONS)
    *parts, last = text.split("/", 2)
    if len(parts) == 1:
        raise Refusal(f"a topic must be a name or tenant/namespace/topic (topic=`{text[:100]!a}`)")
    found = _PARTITION.fullmatch(last)
    namespace = native_namespace(*parts or (DEFAULT_TENANT, DEFAULT_NAMESPACE))
    topic = f"{namespace}/{native_name('topic', found[1] if found else last, suffix)}"
    if not is_reachable(topic):
        raise Refusal(f"a partition has no partitions: remove a suffix (topic=`{topic}`)")
    return Name(topic, int(found[2]) if found else NO_PARTITION)


def native_name(kind: str, text: str, suffix: str = "") -> str:
    """Returns the native name of a tenant, a namespace, a topic or a subscription. Raises Refusal."""
    name = escaped(text[: ESCAPED_LENGTH_MAX + 1]) + suffix
    if not text or len(name) > ESCAPED_LENGTH_MAX:
        # The protocol has a code for invalid names, but the C++ client retries after it until it times out.
        raise Refusal(
            f"a {kind} must have 1 to {ESCAPED_LENGTH_MAX} bytes, of which each that is not a letter, a digit, '_', "
            f"'.' or '-' counts as three ({kind}=`{name[:100]}`)"
        )
    return name


def native_namespace(tenant: str, namespace: str) -> str:
    return f"{native_name('tenant', tenant)}/{native_name('namespace', namespace)}"


def parse_namespace(text: str) -> str:
    tenant, _, namespace = text.partition("/")
    return native_namespace(tenant, namespace)


def shown(name: str) -> str:
    """Returns what clients call the thing with this native name."""
    return unquote(name.removesuffix(NON_PERSISTENT).removesuffix(NON_DURABLE))


def is_reachable(topic: str) -> bool:
    """Returns False for a native topic that no name of a client stands for, because it would name a partition."""
    return not topic.endswith(NON_DURABLE) and _PARTITION.fullmatch(shown(topic.rpartition("/")[2])) is None
