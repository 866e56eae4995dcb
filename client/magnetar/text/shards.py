"""Describes the shards of a topic that cannot store messages."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.client import ShardDescription


def stalled_shards(shards: Iterable[ShardDescription]) -> list[tuple[str, str]]:
    """Returns one pair for each reason, such as ("shards 1, 2", reason)."""
    by_reason: dict[str, list[str]] = {}
    for shard in shards:
        if shard.stalled_because:
            by_reason.setdefault(shard.stalled_because, []).append(str(shard.shard))
    return [(f"{'shard' if len(ids) == 1 else 'shards'} {', '.join(ids)}", why) for why, ids in by_reason.items()]
