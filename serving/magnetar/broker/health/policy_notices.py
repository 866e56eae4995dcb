"""Health notices about subscriptions that are losing messages because of their topic's policy, or soon will.

Each broker reports on its own shards, as of its last check.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from magnetar.metadata.model.controls import DeliveryControls
from magnetar.node.wording import number_of
from magnetar.placement.served_shards import ServedShards
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.shard.subscriptions.retention.backlog_quota import NEAR_QUOTA
from magnetar.wire.names import LINK, is_hidden

LOST_S = 3600.0
"""How long a loss of messages continues to be reported."""

OVERDUE_S = 24 * 3600.0

NOTICES_MAX = 20

IDLE_MAX = 10_000
"""The maximum number of idle shards whose notices are remembered."""


QuotaNotices = Mapping[tuple[str, str], str]
"""Notices about backlogs that are near their quota, by topic and subscription."""


ControlsOf = Callable[[str, str], DeliveryControls]
"""Returns the present pause and limits of a topic's subscription."""


def _quota_notices(shard: ServedShard, controls_of: ControlsOf) -> QuotaNotices:
    """Returns a notice about the shard's slowest subscription if it is near its quota or has reached it."""
    quota, quota_bytes = shard.quota, shard.log.keeping.quota_bytes
    is_near = quota_bytes and quota.held_bytes >= NEAR_QUOTA * quota_bytes
    return {(shard.topic, quota.slowest): _near(shard, controls_of)} if is_near else {}


class PolicyNotices(ShardFeature):
    """Reports on a broker's open shards, and on idle shards whose backlog was near its quota when they were closed."""

    def __init__(self, served: ServedShards, controls_of: ControlsOf) -> None:
        self._controls_of = controls_of
        self._served = served
        self._idle: dict[int, QuotaNotices] = {}

    def closing_idle(self, shard: ServedShard) -> None:
        """Remembers the shard's quota notice.

        The notice stays valid while the shard is idle, because the shard is reopened before its backlog or policy
        changes.
        """
        self._idle.pop(shard.shard_id, None)
        if notices := _quota_notices(shard, self._controls_of):
            self._idle[shard.shard_id] = notices
            if len(self._idle) > IDLE_MAX:
                del self._idle[next(iter(self._idle))]

    def notices(self) -> list[str]:
        """Returns up to NOTICES_MAX notices of each kind, with remedies. A subscription appears in at most one."""
        idle = (notices for shard_id, notices in self._idle.items() if self._served.unused_epoch(shard_id))
        of_backlogs = _notices(self._served, idle, self._controls_of)
        return [*of_backlogs, *_compaction_notices(self._served), *_schedule_notices(self._served)]


def _schedule_notices(served: Iterable[ServedShard]) -> list[str]:
    """Returns a notice for each sparse schedule that cannot free its disk space."""
    problems = {shard.topic: problem for shard in served if (problem := shard.log.removal_problem)}
    return [
        f"topic {topic} cannot free the disk space of its published and cancelled messages: {problem}"
        for topic, problem in problems.items()
    ][:NOTICES_MAX]


def _compaction_notices(served: Iterable[ServedShard]) -> list[str]:
    """Returns a notice for each topic whose compaction fails or is a day overdue."""
    problems = {
        shard.topic: compactor.problem or "the broker is busy with other shards"
        for shard in served
        if (compactor := shard.log.compactor) is not None and (compactor.is_failing or compactor.overdue_s >= OVERDUE_S)
    }
    return [f"topic {topic} is not being compacted: {problem}" for topic, problem in problems.items()][:NOTICES_MAX]


def _notices(served: Iterable[ServedShard], idle: Iterable[QuotaNotices], controls_of: ControlsOf) -> list[str]:
    near = {subscription: notice for notices in idle for subscription, notice in notices.items()}
    lost: Counter[tuple[str, str]] = Counter()
    now = asyncio.get_running_loop().time()
    for shard in served:
        near |= _quota_notices(shard, controls_of)
        if now - shard.expiry.lost_at < LOST_S:
            shown = [name for name in shard.expiry.lost if name == LINK or not is_hidden(name)]
            lost.update({(shard.topic, name): shard.expiry.lost[name] for name in shown})
    return [
        *[notice for subscription, notice in near.items() if subscription not in lost][:NOTICES_MAX],
        *(
            f"{_holder(name)} of topic {topic} lost {number_of(messages, 'message')} because of the topic's TTL "
            f"or quota: {_remedy(name, controls_of(topic, name))}, or see `magnetar topics policy {topic}`"
            for (topic, name), messages in lost.most_common(NOTICES_MAX)
        ),
    ]


def _near(shard: ServedShard, controls_of: ControlsOf) -> str:
    quota, rules = shard.quota, shard.log.keeping
    if quota.is_reached:
        then = "so producers wait"
    else:
        then = "and at 100% " + ("the oldest messages are dropped" if rules.drops_oldest else "producers wait")
    remedy = _remedy(quota.slowest, controls_of(shard.topic, quota.slowest))
    return (
        f"{_holder(quota.slowest)} of topic {shard.topic} holds {quota.held_bytes / rules.quota_bytes:.0%} of its "
        f"quota in shard {shard.shard_id}, {then}: {remedy}, or raise it with `magnetar topics policy "
        f"{shard.topic} --quota-bytes`"
    )


def _holder(subscription: str) -> str:
    return "geo-replication" if is_hidden(subscription) else f"subscription {subscription}"


def _remedy(subscription: str, controls: DeliveryControls) -> str:
    if is_hidden(subscription):
        return "restore the link to the peer"
    if controls.paused_us:
        return "end the subscription's pause"
    return "check the subscription's limits, add consumers" if controls.is_limited else "add consumers"
