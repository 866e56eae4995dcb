"""Whose consumer groups and their offsets are. Pure.

The name of a group says nothing of topics, and most grants are for all subscriptions of some topics. So a group belongs
to those who may consume one of the topics of its members, and an offset to those who may consume its topic.

Only the first LOOKED_MAX topics of a group count, because others wait while they are compared with the grants.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import TypeAlias

from magnetar.kafka.groups.consumer_protocol import CONSUMER, subscribed_topics
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group import ConsumerGroup

LOOKED_MAX = 500

MayConsume: TypeAlias = Callable[[str], bool]
"""Whether a client may consume this topic in the group; the topic as tenant/namespace/topic."""


def is_foreign(group: ConsumerGroup, namespace: str, may_consume: MayConsume) -> bool:
    """Whether the members consume topics, and the client may consume none of these."""
    has_topics = False
    for topic in islice(_topics(group), LOOKED_MAX):  # Usually the first one is enough.
        if may_consume(f"{namespace}/{topic}"):
            return False
        has_topics = True
    return has_topics


def _topics(group: ConsumerGroup) -> Iterator[str]:
    if group.protocol_type == CONSUMER:
        for member in group.members.values():
            for _, metadata in member.protocols[:1]:  # The topics are the same in all.
                yield from subscribed_topics(metadata)


def own_offsets(offsets: Mapping[int, GroupOffset], may_consume: MayConsume) -> dict[int, GroupOffset]:
    """The offsets of topics that the client may consume."""
    own = {topic for topic in {offset.topic for offset in offsets.values()} if may_consume(topic)}
    return {shard_id: offset for shard_id, offset in offsets.items() if offset.topic in own}
