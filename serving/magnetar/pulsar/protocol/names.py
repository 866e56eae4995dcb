"""Translates the names of topics. `persistent://t/n/x-partition-3` is partition 3 of the topic `t/n/x`."""

from __future__ import annotations

import re
from typing import NamedTuple

from magnetar.pulsar.protocol.errors import NO_TRANSACTIONS, Refusal
from magnetar.wire.names import InvalidName, TopicName

NO_PARTITION = -1

_SCHEME = "persistent://"
_COORDINATORS = "pulsar/system/transaction_coordinator_assign"
"""A client with transactions looks up this topic when it starts."""
_PARTITION = re.compile(r"(.+)-partition-(0|[1-9][0-9]{0,8})")


class Name(NamedTuple):
    """A topic, as `tenant/namespace/topic`, or one of its partitions. `str` returns the name that clients use."""

    topic: str
    partition: int = NO_PARTITION

    def __str__(self) -> str:
        return _SCHEME + self.topic + ("" if self.partition == NO_PARTITION else f"-partition-{self.partition}")


def parse_name(text: str) -> Name:
    """Parses a name that a client has sent. Raises Refusal."""
    if text.startswith("non-" + _SCHEME):
        raise Refusal("non-persistent topics are not supported: use a name that begins with persistent://")
    text = text.removeprefix(_SCHEME)
    if text == _COORDINATORS:
        raise Refusal(NO_TRANSACTIONS)
    found = _PARTITION.fullmatch(text)
    try:
        topic = str(TopicName.parse(found[1] if found else text))
    except InvalidName as error:
        # The protocol has a code for invalid names, but the C++ client retries after it until it times out.
        raise Refusal(str(error)) from None
    if not is_reachable(topic):
        raise Refusal(f"a partition has no partitions: remove a suffix (topic=`{text}`)")
    return Name(topic, int(found[2]) if found else NO_PARTITION)


def is_reachable(topic: str) -> bool:
    """Returns False for a topic whose name Pulsar's clients would take for that of a partition."""
    return _PARTITION.fullmatch(topic) is None
