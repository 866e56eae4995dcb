"""Divides a queue's concurrency limit among its shards.

A *place* is the right to have one delivery outstanding. Each shard computes its own places from the topic's layout, so
the limit needs no messages between brokers, and holds while some of them are unreachable.

Pure: this module does no I/O.
"""

from collections.abc import Collection

CONCURRENCY_MAX = 100_000


def divide(concurrency: int, open_shards: Collection[int], sealed_with_backlog: Collection[int]) -> dict[int, int]:
    """Returns the places of each shard.

    Requests that would leave a shard without a place are refused, but a seek can still give sealed shards a
    backlog again. The newest shards then wait until older ones are consumed. Open shards are never consumed, so if
    there are more of them than places, each gets one.
    """
    shards = [*sorted(sealed_with_backlog), *sorted(open_shards)]
    each, left = divmod(concurrency, len(shards) or 1)
    places = {shard_id: each + (index < left) for index, shard_id in enumerate(shards)}
    return places | dict.fromkeys(open_shards, 1) if len(open_shards) > concurrency else places
