"""Health notices about subscriptions that are losing messages because of their topic's policy, or soon will.

Each broker reports on its own shards, as of its last check.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable

from magnetar.node.wording import number_of
from magnetar.shard.shard import ServedShard

NEAR_QUOTA = 0.8
"""The fraction of its quota at which a subscription is reported."""

LOST_S = 3600.0
"""How long a loss of messages continues to be reported."""

NOTICES_MAX = 20


def policy_notices(served: Iterable[ServedShard]) -> list[str]:
    """Returns up to NOTICES_MAX notices of each kind, with remedies. A subscription appears in at most one notice."""
    near: dict[tuple[str, str], str] = {}
    lost: Counter[tuple[str, str]] = Counter()
    now = asyncio.get_running_loop().time()
    for shard in served:
        quota, quota_bytes = shard.quota, shard.log.keeping.quota_bytes
        if quota_bytes and quota.held_bytes >= NEAR_QUOTA * quota_bytes:
            near[shard.topic, quota.slowest] = _near(shard)
        if now - shard.expiry.lost_at < LOST_S:
            lost.update({(shard.topic, name): messages for name, messages in shard.expiry.lost.items()})
    return [
        *[notice for subscription, notice in near.items() if subscription not in lost][:NOTICES_MAX],
        *(
            f"subscription {name} of topic {topic} lost {number_of(messages, 'message')} because of the topic's TTL "
            f"or quota: add consumers, or see `magnetar topics policy {topic}`"
            for (topic, name), messages in lost.most_common(NOTICES_MAX)
        ),
    ]


def _near(shard: ServedShard) -> str:
    quota, rules = shard.quota, shard.log.keeping
    if quota.is_reached:
        then = "producers wait"
    else:
        then = "at the quota " + ("it loses its oldest messages" if rules.drops_oldest else "producers wait")
    return (
        f"subscription {quota.slowest} of topic {shard.topic} holds {quota.held_bytes / rules.quota_bytes:.0%} of its "
        f"quota in shard {shard.shard_id}, {then}: add consumers, or raise it with `magnetar topics policy "
        f"{shard.topic} --quota-bytes`"
    )
