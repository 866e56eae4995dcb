"""Asks the owners of shards to take the steps of a switch (`switching.py`), and takes them as an owner."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from magnetar.broker.geo.control.parts import ControlParts
from magnetar.catalog.errors import rpc_error_of, topic_name
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.geo_topics import why_incomplete
from magnetar.metadata.model.geo_records import GeoMode, GeoPhase
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.placement.peers import GEO_ADMIN_SERVICE
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.shard import ServedShard
from magnetar.v1 import geo_admin_pb2 as pb

METHOD = GEO_ADMIN_SERVICE + "DrainShard"

STEP_S = 4.0
"""How long an owner works on a step before it responds. It is shorter than the timeout of a call between brokers."""

LAG_S_MAX = 10.0
"""A switch does not begin while a link is further behind, because clients would have to wait too long."""


class Shard(NamedTuple):
    """A shard of a replicated topic. A new link has to catch up again, so its id is part of the shard's identity."""

    topic: str
    shard_id: int
    link_id: int
    is_schedule: bool


def shards_of(topics: Iterable[TopicRecord]) -> list[Shard]:
    """Returns all shards, including the sealed ones, whose consumers still acknowledge."""
    return [
        Shard(topic.topic, shard.shard_id, topic.geo.link_id, topic.purpose is TopicPurpose.SCHEDULE)
        for topic in topics
        for shard in topic.shards
    ]


class Draining:
    def __init__(self, parts: ControlParts) -> None:
        self._parts = parts

    async def ask(self, shards: Sequence[Shard], step: pb.DrainStep) -> dict[Shard, str]:
        """Has the owners take a step. Returns what each shard that has not completed the step is waiting for."""

        async def one(shard: Shard) -> str:
            request = pb.DrainShardRequest(topic=shard.topic, shard_id=shard.shard_id, step=step)
            try:
                owner = await self._parts.owners.find(shard.topic, shard.shard_id)
                if isinstance(owner, ServedShard):
                    return await self._take(owner, step)
                return (await self._parts.brokers.call(owner, METHOD, request, pb.DrainShardResponse)).waits_for
            except Exception as error:
                if (refused := rpc_error_of(error)) is None:
                    raise
                return refused.message

        found = zip(shards, await bounded_map(one, shards), strict=True)
        return {shard: f"{shard.topic} shard {shard.shard_id}: {problem}" for shard, problem in found if problem}

    @rpc("DrainShard", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def respond(self, request: pb.DrainShardRequest, _context: Context) -> pb.DrainShardResponse:
        shard = await self._parts.owners.find_here(topic_name(request.topic), request.shard_id)
        return pb.DrainShardResponse(waits_for=await self._take(shard, request.step))

    async def _take(self, shard: ServedShard, step: pb.DrainStep) -> str:
        try:
            async with asyncio.timeout(STEP_S):
                topic = (await self._parts.topics.read(shard.topic)).record
                if step == pb.DRAIN_STEP_CHECK_LAG:
                    return why_incomplete(topic, shard.shard_id, shard.log.start_offset) or self._lag(shard)
                if step == pb.DRAIN_STEP_CHECK_SENT:
                    return self._unsent(shard)
                steps = {pb.DRAIN_STEP_STOP: self._stop, pb.DRAIN_STEP_REPORT: self._report}
                problem = await steps.get(step, self._catch_up)(shard)
                await shard.check_owned()
                return problem
        except TimeoutError:
            return "its last messages or acknowledgements are not stored yet"

    def _lag(self, shard: ServedShard) -> str:
        status = self._parts.senders.status(shard)
        if status.is_stopped:
            return status.problem
        if (lag_s := status.lag_s(self._parts.now_us())) > LAG_S_MAX:
            return f"the link is {lag_s:.0f} s behind" + (f" ({status.problem})" if status.problem else "")
        return ""

    def _unsent(self, shard: ServedShard) -> str:
        status = self._parts.senders.status(shard)
        if status.is_stopped or not status.unsent_messages:
            return status.problem if status.is_stopped else ""
        return f"{status.unsent_messages} messages are unsent" + (f" ({status.problem})" if status.problem else "")

    async def _stop(self, shard: ServedShard) -> str:
        """Stops the shard's producers, scheduler and replicated consumers, and stores what it has accepted."""
        await shard.geo_stop_producers()
        record = self._parts.topics.geo.namespaces[namespace_of(shard.topic)].record
        if record.phase is not GeoPhase.DRAINING:
            return "no switch is in progress"
        if (scheduler := shard.work.find(SchedulerTask)) is not None:
            await scheduler.finish()
        await self._parts.subscriptions.stop_consumers(shard)
        return ""

    async def _catch_up(self, shard: ServedShard) -> str:
        """Returns "" if the peer has all of the shard's messages and acknowledgements.

        In active-active mode producers go on, so only the acknowledgements have to arrive.
        """
        record = self._parts.topics.geo.namespaces[namespace_of(shard.topic)].record
        is_one_way = record.mode is GeoMode.ONE_WAY
        if any(cursor.holds for cursor in shard.log.cursors.values()) or (is_one_way and shard.unsettled_tags()):
            return "a transaction is open"
        if is_one_way and (problem := self._unsent(shard)):
            return problem
        return await self._report(shard)

    async def _report(self, shard: ServedShard) -> str:
        unreported = await self._parts.subscriptions.flush(shard)
        return f"{unreported} acknowledgements are unsent" if unreported else ""
