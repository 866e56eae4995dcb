"""Describes a replicated namespace for `magnetar geo status` and `magnetar cluster health`.

Every broker reports its open shards. The other shards are described from their records, so that idle shards
stay closed. The peer describes the other direction in the same way, and its response also shows that the link works.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from magnetar.broker.geo import backlog
from magnetar.broker.geo.callers import PeerCallers
from magnetar.broker.geo.control.states import required_namespace
from magnetar.broker.geo.groups import GroupCursors
from magnetar.broker.geo.links.senders import Senders
from magnetar.broker.geo.subscription_plan import LACKS_CONTROLS, NAME_TAKEN, NOT_RECEIVED
from magnetar.broker.geo.subscriptions import ReplicatedSubscriptions
from magnetar.broker.health.checks import Finding, Findings
from magnetar.broker.stats.idle_description import inline_cursors
from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.geo_topics import wants_link, why_stopped
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.offloading import evicted_part
from magnetar.metadata.cluster.cluster_records import ClusterRecords, segments
from magnetar.metadata.model.geo_codec import namespace_to_message
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import LinkState, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.placement.peers import GEO_ADMIN_SERVICE
from magnetar.placement.served_shards import ServedShards
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.geo import cancellations
from magnetar.shard.geo.peer import PeerConnections
from magnetar.v1 import admin_pb2, common_pb2, geo_admin_pb2, geo_pb2
from magnetar.v1 import geo_status_pb2 as pb

PEER_S = 3.5
"""How long a status waits for the peer. It exceeds the peer's wait for a broker, but not the console's timeout."""

UNREACHABLE_S = 0.5
"""How long a status waits for a peer that is known to be unreachable."""

OPENED_MAX = 32
OPEN_S = 1.0
TOPICS_MAX = 1_000
HEALTH_TOPICS_MAX = 20
REPORTED_AT_ONCE = 200


@dataclass(frozen=True, slots=True)
class StatusParts:
    topics: TopicCatalog
    served: ServedShards
    owners: ShardOwners
    records: ClusterRecords
    reports: BrokerReports
    connections: PeerConnections
    callers: PeerCallers
    senders: Senders
    subscriptions: ReplicatedSubscriptions
    groups: GroupCursors
    check_original: Callable[[str], Awaitable[None]]
    now_us: Callable[[], int]


class GeoStatus:
    def __init__(self, parts: StatusParts) -> None:
        self._parts = parts
        self._topics = parts.topics

    @rpc("ListGeo", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def _list(self, _request: geo_admin_pb2.ListGeoRequest, _context: Context) -> geo_admin_pb2.ListGeoResponse:
        return geo_admin_pb2.ListGeoResponse(records=map(namespace_to_message, self._enabled()))

    def _enabled(self) -> list[GeoNamespace]:
        return [stored.record for _, stored in sorted(self._topics.geo.namespaces.items()) if stored.record.is_enabled]

    @rpc("DescribeGeo", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def _describe(
        self, request: geo_admin_pb2.DescribeGeoRequest, _context: Context
    ) -> geo_admin_pb2.DescribeGeoResponse:
        record, count = await self._record(required_namespace(request.namespace)), max(1, request.count)
        outgoing, incoming = await asyncio.gather(self._outgoing(record, count), self._incoming(record, count))
        if (latest := await self._record(record.namespace)).term != record.term:
            record, incoming = latest, await self._incoming(latest, count)  # The peer learns the new term.
        response = geo_admin_pb2.DescribeGeoResponse(record=namespace_to_message(record), outgoing=outgoing)
        if isinstance(incoming, str):
            response.peer_problem = incoming
        else:
            response.incoming.CopyFrom(incoming)
            backlog.count_unpaired(response.outgoing, incoming)
        return response

    async def _record(self, namespace: str) -> GeoNamespace:
        stored = await self._topics.geo.read_current(namespace)
        if stored is None or not stored.record.is_enabled:
            raise operation_refused(
                f"the namespace is not replicated: see `magnetar geo list` and `magnetar geo enable --help` "
                f"(namespace=`{namespace}`)"
            )
        return stored.record

    # --- the peer ---

    async def _incoming(self, record: GeoNamespace, count: int) -> pb.GeoDirection | str:
        """Returns what the peer has not sent, or the reason why that is unknown."""
        outbound = self._parts.senders.outbound(record.namespace)
        limit_s = UNREACHABLE_S if outbound.problem else PEER_S
        try:
            connection, sender = await self._parts.connections.to(record)
            request = geo_pb2.DescribeLinkRequest(namespace=record.namespace, sender=sender, count=count)
            async with asyncio.timeout(limit_s):
                # The peer would respond to a restored cluster, although nothing is replicated.
                await self._parts.check_original(record.namespace)
                response = await connection.call("DescribeLink", request, geo_pb2.DescribeLinkResponse)
        except TimeoutError:
            outbound.check_peer()
            return outbound.problem or f"no response within {limit_s:g} s"
        except RpcError as refused:
            return refused.message[: backlog.TEXT_LENGTH_MAX]
        return response.outgoing

    @rpc("DescribeLink", needs=Rule.REPLICATE, changes=Changes.NOTHING)
    async def _describe_to_peer(
        self, request: geo_pb2.DescribeLinkRequest, _context: Context
    ) -> geo_pb2.DescribeLinkResponse:
        record = await self._parts.callers.admit(required_namespace(request.namespace), request.sender)
        response = geo_pb2.DescribeLinkResponse()
        if request.count:
            response.outgoing.CopyFrom(await self._outgoing(record, request.count))
        return response

    # --- this cluster ---

    async def _outgoing(self, record: GeoNamespace, count: int) -> pb.GeoDirection:
        namespace, policies = record.namespace, await self._topics.policies.over(f"{record.namespace}/")
        group_shards = await self._parts.groups.shard_ids(namespace) if record.is_primary else []
        received, is_complete = await self._collect(namespace, reviews_groups=bool(group_shards))
        unreviewed = backlog.unreviewed_count(group_shards, received)
        if group_shards and is_complete and not unreviewed and not any(report.commits for report in received):
            # A commit may have left its coordinator after the owner of its partition had reported.
            received, is_complete = await self._collect(namespace)
        open_shards = {shard_id: status for report in received for shard_id, status in report.shards.items()}
        topics = [
            topic
            async for topic, _ in self._topics.beginning_with(f"{namespace}/")
            if not topic.deleting and (topic.geo.is_linked or (record.is_primary and wants_link(topic, policies)))
        ]
        unknown: list[admin_pb2.DescribeShardRequest] = []
        found = await bounded_map(partial(self._topic, open_shards, unknown, record), topics)
        if unknown and is_complete:
            await self._open(unknown[:OPENED_MAX])
        for topic, one in zip(topics, found, strict=True):
            commits = sum(report.commits.get(one.topic, 0) for report in received)
            # The primary does not apply what the standby acknowledged before a failover: it delivers it again.
            one.backlog.acks = one.backlog.acks + commits if record.is_primary or cancellations.are_final(topic) else 0
        direction = backlog.direction_of(record, found, min(count, TOPICS_MAX))
        direction.backlog.unknown_shards += unreviewed
        direction.pairs = backlog.pairs_digest(await self._topics.geo.instance(), topics)
        return direction

    async def _collect(
        self, namespace: str, *, reviews_groups: bool = False
    ) -> tuple[list[pb.ReportGeoResponse], bool]:
        """Returns the reports of the brokers, and whether all of them have reported."""
        request = pb.ReportGeoRequest(namespace=namespace, reviews_groups=reviews_groups)
        reports = await self._parts.reports.collect(
            "ReportGeo", request, partial(self._report, request), service=GEO_ADMIN_SERVICE
        )
        received = [report for report in reports.values() if not isinstance(report, RpcError)]
        return received, len(received) == len(reports)

    async def _open(self, shards: Sequence[admin_pb2.DescribeShardRequest]) -> None:
        """Has the owners open shards that their records do not describe, so that the next status knows them."""
        with suppress(RpcError, TimeoutError):
            async with asyncio.timeout(OPEN_S):
                await bounded_map(self._parts.owners.describe, shards)

    async def _topic(
        self,
        open_shards: Mapping[int, pb.GeoShardStatus],
        unknown: list[admin_pb2.DescribeShardRequest],
        record: GeoNamespace,
        topic: TopicRecord,
    ) -> pb.GeoTopicStatus:
        shards = [
            open_shards[one.shard_id] if one.shard_id in open_shards else await self._closed(topic, one.shard_id)
            for one in topic.shards
        ]
        unknown += [
            admin_pb2.DescribeShardRequest(topic=topic.topic, shard_id=one.shard_id)
            for one, status in zip(topic.shards, shards, strict=True)
            if status.backlog.unknown_shards
        ]
        try:
            states = [one for one in await self._parts.subscriptions.states(topic.topic) if not one.is_protected]
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                raise
            states = []
        is_idle = not any(one.shard_id in open_shards for one in topic.shards)
        if record.is_primary and is_idle and any(one.problem in (NAME_TAKEN, LACKS_CONTROLS) for one in states):
            # The operator may have corrected the standby, which only the owner of an open shard finds out.
            unknown.append(admin_pb2.DescribeShardRequest(topic=topic.topic, shard_id=topic.shards[0].shard_id))
        unprotected = [f"{one.name}: {one.problem}" for one in states if one.problem != NOT_RECEIVED]
        status = backlog.topic_status(topic.topic, shards, why_stopped(topic) or record.conflict, unprotected)
        status.backlog.definitions = (topic.geo.state is not LinkState.PAIRED) + len(states) - len(unprotected)
        return status

    async def _closed(self, topic: TopicRecord, shard_id: int) -> pb.GeoShardStatus:
        """Describes a shard that no broker has reported. Its records are complete only if it was closed cleanly."""
        metadata = await self._parts.records.shard(shard_id)
        if metadata is None:
            return pb.GeoShardStatus()  # The shard was sealed, fully consumed and deleted.
        cursors = None if metadata.ledgers else inline_cursors(metadata.record)
        if cursors is None:
            return backlog.unknown_shard()
        chain = await segments(metadata)
        chain[:0] = evicted_part(metadata.record, chain)
        return backlog.closed_shard(cursors, topic.geo.link_id, chain, self._parts.now_us())

    @rpc("ReportGeo", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def _report_to_broker(self, request: pb.ReportGeoRequest, _context: Context) -> pb.ReportGeoResponse:
        return await self._report(request)

    async def _report(self, request: pb.ReportGeoRequest) -> pb.ReportGeoResponse:
        hooks = self._parts.groups.hooks
        group_shards = await hooks.review() if request.reviews_groups else None
        reviewed = None if group_shards is None else pb.ReviewedGroups(shard_ids=group_shards)
        shards, now_us, commits = {}, self._parts.now_us(), Counter(hooks.unmirrored())
        for shard in [shard for shard in self._parts.served if namespace_of(shard.topic) == request.namespace]:
            if shard.released.is_set():
                continue
            link, acks = self._parts.senders.status(shard), self._parts.subscriptions.status(shard)
            left = pb.GeoBacklog(
                messages=link.unsent_messages, bytes=link.backlog_bytes, lag_s=link.lag_s(now_us), acks=acks.unreported
            )
            problem = (link.problem or acks.problem)[: backlog.TEXT_LENGTH_MAX]
            shards[shard.shard_id] = pb.GeoShardStatus(backlog=left, problem=problem, is_stopped=link.is_stopped)
            if len(shards) % REPORTED_AT_ONCE == 0:
                await asyncio.sleep(0)
        return pb.ReportGeoResponse(shards=shards, commits=commits, reviewed=reviewed)

    # --- health ---

    async def add_to(self, findings: Findings) -> None:
        """Adds the problems and notices of all replicated namespaces to the findings of `magnetar cluster health`."""
        unreachable: dict[str, str] = {}

        async def examine(record: GeoNamespace) -> None:
            sent, received = await asyncio.gather(
                self._outgoing(record, HEALTH_TOPICS_MAX), self._incoming(record, HEALTH_TOPICS_MAX)
            )
            problems, notices = backlog.findings_of(record, sent)
            if isinstance(received, str):
                unreachable.setdefault(record.peer, received)
            else:
                problems += backlog.stopped_at_peer(record, received, sent)
            findings.geo_problems += problems
            findings.geo_notices += notices

        await bounded_map(examine, self._enabled())
        findings.geo_notices[:0] = [Finding(f"the link to {peer} is down: {why}") for peer, why in unreachable.items()]
