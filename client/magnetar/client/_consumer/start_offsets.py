"""Where a reader or a new subscription begins in each shard, if its start names messages. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from magnetar.client._fetcher.ancestors import ancestors_of, begin_at
from magnetar.client.errors import InvalidArgument


def check_offsets(topic: str, offsets: Mapping[int, int], parents: Mapping[int, Sequence[int]], *, cut: bool) -> None:
    """Raises InvalidArgument for a shard that the topic never had. `cut`: some may have been split, merged and deleted.

    parents   of each shard of the topic
    """
    unknown = [shard_id for shard_id in offsets if shard_id not in parents]
    if unknown and not cut:
        raise InvalidArgument(f"the start names no shard of this topic: topic=`{topic}` shard=`{unknown[0]}`")


def check_message(topic: str, shard_id: int, parents: Mapping[int, Sequence[int]]) -> None:
    """Raises InvalidArgument if messages of other shards come neither before nor after those of this one."""
    if shard_id in parents and begin_at(shard_id, parents) is None:
        raise InvalidArgument(
            f"the topic has several shards, so one message is not a start: name an offset for each, such as "
            f"start={{{shard_id}: 1200, ...}}, or use EARLIEST, LATEST or a time: topic=`{topic}` "
            f"shards=`{', '.join(map(str, sorted(parents)))}`"
        )


def first_in_each(offsets: Mapping[int, int], parents: Mapping[int, Sequence[int]]) -> dict[int, int | None]:
    """The first offset in each shard; None: everything in it comes before the start."""
    before = {ancestor for shard_id in offsets if shard_id in parents for ancestor in ancestors_of(shard_id, parents)}
    return {shard_id: offsets.get(shard_id, None if shard_id in before else 0) for shard_id in parents}
