"""Recognizes a copy of a topic whose state is older than, or unrelated to, that of the peer's topic.

Pairing such topics would bring back deleted messages, undo acknowledgements or store messages twice. The topic is
therefore stopped, and neither copy changes until an operator has chosen one. Both clusters reach the same result,
because each has both records.

Pure: this module does no I/O.
"""

from magnetar.catalog.geo_records import namespace_of
from magnetar.metadata.model.records import LinkState, TopicRecord


def why_orphaned(standby: TopicRecord, primary_origin: bytes) -> str:
    """Returns the conflict if the standby's topic is the copy of a topic that the primary no longer has, or "".

    A topic that has left replication in the regular way is independent, so an operator can merge it with any other.

    Args:
        primary_origin: The origin of the primary's topic of this name, or empty bytes if there is none.
    """
    link = standby.geo
    is_dependent = link.state is LinkState.PAIRED or link.is_diverged or link.held_before_us
    if not is_dependent or link.peer_origins[-1:] in ((), (primary_origin,)):
        return ""
    return (
        "the standby has a copy of a topic that the primary has deleted or lost: at the standby, discard the copy with "
        f"`magnetar geo reseed {standby.topic}`, or keep it with `magnetar geo failover {namespace_of(standby.topic)}`"
    )


def why_outdated_schedule(primary: TopicRecord, standby_origin: bytes, *, has_waiting: bool) -> str:
    """Returns the conflict if the primary's scheduled messages may have been published or cancelled by the standby."""
    if not (has_waiting and primary.geo.held_before_us and primary.geo.peer_origins[-1:] == (standby_origin,)):
        return ""
    return (
        "the peer was in charge of the scheduled messages while they were not replicated, so this cluster's copy is "
        "outdated: make the peer the primary first, and switch afterwards"
    )


def why_archived_twice(restored: TopicRecord, origin: bytes, other: TopicRecord, other_origin: bytes) -> str:
    """Returns the conflict if a topic was restored from an archive whose messages the other topic may have, or ""."""
    archived_us = restored.geo.archived_us
    if not archived_us or origin in other.geo.peer_origins or other_origin in restored.geo.peer_origins:
        return ""
    if not other.geo.peer_origins and not other.geo.archived_us and other.created_us != archived_us:
        return ""
    return (
        "one cluster has restored the topic from an archive, so merging could store messages twice: delete the topic "
        f"in one cluster or, if it is replicated already, run `magnetar geo reseed {restored.topic}` at the standby"
    )
