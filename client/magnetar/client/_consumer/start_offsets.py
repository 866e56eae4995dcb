"""Converts a start position that consists of a message id or of offsets into a start offset for every shard.

This applies to readers and new subscriptions.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence

from magnetar.client._fetcher.ancestors import ancestors_of, begin_at
from magnetar.client._transport.lookup import Layout, ShardLocation
from magnetar.client.errors import InvalidArgument


def check_offsets(
    topic: str, offsets: Mapping[int, int], parents: Mapping[int, Sequence[int]], *, resharded: bool
) -> None:
    """Raises InvalidArgument if `offsets` names a shard that the topic never had.

    Args:
        parents: The parents of each shard of the topic.
        resharded: Whether the topic was resharded, in which case some of its shards may have been deleted.
    """
    unknown = [shard_id for shard_id in offsets if shard_id not in parents]
    if unknown and not resharded:
        raise InvalidArgument(
            f"the start position refers to a shard that this topic does not have (topic=`{topic}` shard=`{unknown[0]}`)"
        )


def check_message(topic: str, shard_id: int, parents: Mapping[int, Sequence[int]]) -> None:
    """Raises InvalidArgument unless every other shard is an ancestor or a descendant of this shard.

    Only then does one message id determine a position in the whole topic.
    """
    if shard_id in parents and begin_at(shard_id, parents) is None:
        raise InvalidArgument(
            "the topic has several shards, so one message id is not enough for a start position: pass an offset for "
            f"each shard, such as start={{{shard_id}: 1200, ...}}, or use EARLIEST, LATEST or a time (topic=`{topic}` "
            f"shards=`{', '.join(map(str, sorted(parents)))}`)"
        )


def has_key(layout: Layout, shard: ShardLocation, slot: int) -> bool:
    """Returns whether the shard can have messages of a key with this slot. Any partition can have any key."""
    return shard.first_slot <= slot <= shard.last_slot or (layout.has_partitions and shard.open)


def first_in_each(offsets: Mapping[int, int], parents: Mapping[int, Sequence[int]]) -> dict[int, int | None]:
    """Returns the first offset to read in each shard, or None for a shard that entirely precedes the start."""
    before = {ancestor for shard_id in offsets if shard_id in parents for ancestor in ancestors_of(shard_id, parents)}
    return {shard_id: offsets.get(shard_id, None if shard_id in before else 0) for shard_id in parents}
