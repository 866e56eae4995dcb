"""Measures consumer lag every few seconds, for the metrics and for `magnetar cluster health` (`lag.py`)."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import chain

from magnetar.broker.stats.lag import LagMeasurement, Lags, SubscriptionLag, lags_of
from magnetar.broker.stats.stored_lags import StoredLags
from magnetar.broker.topics.schedules import refused_messages
from magnetar.broker_api.groups import GroupHooks
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.placement.served_shards import ServedShards
from magnetar.placement.shard_table import ServingState
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.v1 import admin_pb2 as pb

MEASURE_S = 5.0
"""Interval between measurements."""

TIME_SLICE_S = 0.002
PAUSE_S = 0.04
"""Pause after each TIME_SLICE_S of measuring, which limits measurements to a twentieth of the broker's time."""

IDLE_MAX = 100_000
"""Maximum number of lagging idle shards that are counted.

Beyond this, the shards that were closed first are dropped.
"""

NO_SHARD = 0
"""A placeholder id that no shard has."""

CLOSED = (ServingState.CLOSING, ServingState.IDLE, ServingState.OPENING)


class LagTask(ShardFeature):
    """Periodically measures consumer lag without calling bookies or the metadata store.

    An idle shard has no log in memory and does not change, so it counts with the lag that it had when it was closed.
    The same holds for a dormant shard, and the lags of those shards are added up only when they change.

    Args:
        stored: The lags of closed shards that this broker has not opened since it started.
        notices: Returns readable notices for the operator of this broker.
        failing_tasks: Returns the latest error of each background task that keeps failing.
        link_problems: Returns the problems of this broker's links to other servers.
        is_served_by_peer: Returns whether a topic's subscription is replicated, and consumed in the other cluster.
    """

    def __init__(
        self,
        *,
        served: ServedShards,
        metrics: BrokerMetrics,
        stored: StoredLags,
        now_us: Callable[[], int],
        notices: Callable[[], list[str]],
        groups: GroupHooks,
        failing_tasks: Callable[[], dict[str, str]],
        link_problems: Callable[[], list[str]],
        is_served_by_peer: Callable[[str, str], Awaitable[bool]],
    ) -> None:
        self._notices = notices
        self._groups = groups
        self._failing_tasks = failing_tasks
        self._link_problems = link_problems
        self._is_served_by_peer = is_served_by_peer
        self._served = served
        self.stored = stored
        self._metrics = metrics
        self._now_us = now_us
        self._idle: dict[int, Lags] = {}
        self._dormant: dict[int, Lags] = {}
        self._of_dormant: LagMeasurement | None = None
        served.dormant.on_dormant.append(self._became_dormant)
        served.dormant.on_woken.append(self._woken)
        self._latest = LagMeasurement(0)

    async def measure(self) -> None:
        time = asyncio.get_running_loop().time
        for shard_id in [shard_id for shard_id in self._idle if self._served.state(shard_id) not in CLOSED]:
            del self._idle[shard_id]
        measurement = LagMeasurement(self._now_us())
        pause_at = time() + TIME_SLICE_S
        groups = {key: SubscriptionLag(*backlog, consumers=1) for key, backlog in self._groups.backlogs().items()}
        closed = {i: lags for i, lags in {**self.stored.lags, **self._idle}.items() if self._served.get(i) is None}
        steps: Iterable[None] = ()
        if self._of_dormant is None:
            self._of_dormant = LagMeasurement(measurement.now_us)
            steps = self._of_dormant.steps((), dict(self._dormant))
        awake = self._served.dormant.awake()
        for _ in chain(steps, measurement.steps(awake, {**closed, NO_SHARD: groups}, self._of_dormant)):
            if time() >= pause_at:
                await asyncio.sleep(PAUSE_S)
                pause_at = time() + TIME_SLICE_S
        self._latest = measurement
        self._metrics.lag.show(
            {
                key: (lag.messages, lag.size_bytes, max(0, measurement.now_us - lag.oldest_us) / 1e6)
                for key, lag in measurement.behind_most.items()
            }
        )

    def _became_dormant(self, shard: ServedShard) -> None:
        if lags := dict(lags_of(shard, self._now_us())):
            self._dormant[shard.shard_id], self._of_dormant = lags, None

    def _woken(self, shard: ServedShard) -> None:
        if self._dormant.pop(shard.shard_id, None) is not None:
            self._of_dormant = None

    def closing_idle(self, shard: ServedShard) -> None:
        """Remembers the lag of a shard that is being closed as idle.

        The shard rejects clients at this point, but this broker remains its owner.
        """
        self._idle.pop(shard.shard_id, None)
        self.stored.forget(shard.shard_id)
        lags = dict(lags_of(shard, self._now_us()))
        if lags:
            self._idle[shard.shard_id] = lags
            if len(self._idle) > IDLE_MAX:
                del self._idle[next(iter(self._idle))]

    @rpc("ReportUnattended", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_unattended(
        self, _request: pb.ReportUnattendedRequest, _context: Context
    ) -> pb.ReportUnattendedResponse:
        return await self.unattended()

    async def unattended(self) -> pb.ReportUnattendedResponse:
        """Returns this broker's report, based on the latest measurement.

        It lists the largest subscriptions without a consumer, the subscriptions that are furthest behind, and the
        scheduled messages that their topic rejects.
        """
        unattended = dict(self._latest.unattended)
        for topic, name in list(unattended):
            if await self._is_served_by_peer(topic, name):
                del unattended[topic, name]
        return pb.ReportUnattendedResponse(
            subscriptions=[
                pb.UnattendedSubscription(topic=topic, subscription=name, messages=lag.messages, bytes=lag.size_bytes)
                for (topic, name), lag in unattended.items()
            ],
            behind=[
                pb.SubscriptionBehind(
                    topic=topic,
                    subscription=name,
                    messages=lag.messages,
                    bytes=lag.size_bytes,
                    oldest_age_s=max(0, self._latest.now_us - lag.oldest_us) / 1e6,
                    consumers=lag.consumers,
                )
                for (topic, name), lag in self._latest.behind_most.items()
            ],
            failing_tasks=self._failing_tasks(),
            link_problems=self._link_problems(),
            refused=refused_messages(self._served),
            notices=self._notices(),
        )
