"""Decides which clients may access a consumer group and its offsets.

Grants are given on topics, but many group requests contain only the group id. Access to a group is therefore derived
from its topics. A client may access a group if it may consume one of the topics that the members subscribe to, and may
access an offset if it may consume that offset's topic. A client with an ACL for the group needs no such topic to access
the group itself (`auth/acls.py`).

Only the first CHECKED_MAX topics of a group are considered, because the comparison with the grants runs on the event
loop and delays all other requests.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import TypeAlias

from magnetar.kafka.groups.consumer_protocol import CONSUMER, subscribed_topics
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group import ConsumerGroup
from magnetar.kafka.groups.incremental.group import IncrementalGroup

CHECKED_MAX = 500

MayConsume: TypeAlias = Callable[[str], bool]
"""Returns whether a client may consume a topic, given as tenant/namespace/topic, in the group."""


def is_foreign(group: ConsumerGroup | IncrementalGroup, namespace: str, may_consume: MayConsume) -> bool:
    """Returns whether the members subscribe to topics and the client may consume none of those topics."""
    has_topics = False
    for topic in islice(topics_of(group), CHECKED_MAX):  # The loop usually returns at the first topic.
        if may_consume(f"{namespace}/{topic}"):
            return False
        has_topics = True
    return has_topics


def is_own_member(group: IncrementalGroup, member_id: str, namespace: str, may_consume: MayConsume) -> bool:
    """Returns whether the group has this member, and the client may consume one of the member's topics."""
    member = group.members.get(member_id)
    topics = () if member is None else islice(group.topic_names(member), CHECKED_MAX)
    return any(may_consume(f"{namespace}/{topic}") for topic in topics)


def topics_of(group: ConsumerGroup | IncrementalGroup) -> Iterator[str]:
    """Yields the topics of each member in turn, without their namespace."""
    for member_id in group.members:
        yield from topics_of_member(group, member_id)


def topics_of_member(group: ConsumerGroup | IncrementalGroup, member_id: str) -> Iterator[str]:
    if member_id not in group.members:
        return
    if isinstance(group, IncrementalGroup):
        yield from group.topic_names(group.members[member_id])
    elif group.protocol_type == CONSUMER:
        for _, metadata in group.members[member_id].protocols[:1]:  # All protocols of a member list the same topics.
            yield from subscribed_topics(metadata)


def own_offsets(offsets: Mapping[int, GroupOffset], may_consume: MayConsume) -> dict[int, GroupOffset]:
    """Returns the offsets of the topics that the client may consume."""
    own = {topic for topic in {offset.topic for offset in offsets.values()} if may_consume(topic)}
    return {shard_id: offset for shard_id, offset in offsets.items() if offset.topic in own}
