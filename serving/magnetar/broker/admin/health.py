"""Admin handler for cluster health, which is derived from all records and the brokers' reports (`health/checks.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from magnetar.broker.admin.tier import TierAdmin
from magnetar.broker.health.checks import Finding, Findings, commands_in, without_kafka_port
from magnetar.broker.health.held_shards import HeldShards, SealedShards
from magnetar.broker.health.incidents import Incident, incidents_of
from magnetar.broker.health.plaintext import plain_links, plain_metadata_ports, plain_ports
from magnetar.broker.health.storage_reports import StorageReports
from magnetar.broker.stats.reports import BrokerReports
from magnetar.catalog.compaction import is_only_requested
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.placement import replications_in_use
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import read_versions
from magnetar.metadata.model.codec import decode_broker, decode_loss, decode_restored, decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import BALANCING, COMPACTION
from magnetar.metadata.model.records import BrokerRegistration, Owner, Replicas, ShardRecord
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.node.wording import number_of
from magnetar.v1 import admin_pb2 as pb

TOPICS_LISTED_MAX = 1_000
READINGS_MAX = 2
"""Maximum number of passes over all records. A pass is repeated if bookies started during it."""


class HealthAdmin:
    """Handles the ClusterHealth request.

    Args:
        replicas: The quorums that apply if no policy sets any.
        unattended: Returns this broker's own report of subscriptions without a consumer.
        is_enforced: Returns whether access control is enforced.
        add_geo: Adds the findings about geo-replication.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        records: ClusterRecords,
        bookies: Bookies,
        replicas: Replicas,
        reports: BrokerReports,
        unattended: Callable[[], Awaitable[pb.ReportUnattendedResponse]],
        storage: StorageReports,
        held_shards: HeldShards,
        is_enforced: Callable[[], bool],
        tier: TierAdmin,
        add_geo: Callable[[Findings], Awaitable[None]],
    ) -> None:
        self._store = store
        self._tier = tier
        self._add_geo = add_geo
        self._keyspace = keyspace
        self._records = records
        self._bookies = bookies
        self._replicas = replicas
        self._reports = reports
        self._unattended = unattended
        self._storage = storage
        self._held_shards = held_shards
        self._is_enforced = is_enforced

    @rpc("ClusterHealth", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def cluster_health(self, _request: pb.ClusterHealthRequest, _context: Context) -> pb.ClusterHealthResponse:
        for _ in range(READINGS_MAX):
            findings = await self._read()
            if findings.lost_bookies.keys().isdisjoint(bookie.bookie_id for bookie in self._bookies.registered()):
                break  # Repeat only if a bookie that was counted as lost has started meanwhile.
        await asyncio.gather(
            self._add_unattended(findings),
            self._storage.add_to(findings),
            self._tier.add_to(findings),
            self._add_geo(findings),
        )
        replicas = findings.replications.of_cluster.replicas
        problems, notices = findings.problems(replicas.ensemble_size), findings.notices()
        return pb.ClusterHealthResponse(
            healthy=not problems,
            brokers=len(findings.sessions),
            bookies=len(findings.bookies),
            under_replicated_ledgers=len(findings.under_replicated),
            unavailable_shards=findings.unavailable_shards,
            problems=[one.text for one in problems],
            notices=[one.text for one in notices],
            findings=[*(_encoded(one) for one in problems), *(_encoded(one, is_notice=True) for one in notices)],
            incidents=map(_encoded_incident, incidents_of(findings, problems, replicas)),
        )

    async def _read(self) -> Findings:
        """Returns the findings that follow from the records."""
        in_use = await replications_in_use(self._store, self._keyspace, self._replicas)
        brokers = await self._brokers()
        bookies = {bookie.bookie_id: bookie for bookie in self._bookies.registered()}
        versions = await read_versions(self._store, self._keyspace)
        findings = Findings(
            bookies, brokers.keys(), (await self._records.repair()).enabled, versions, replications=in_use
        )
        # A cluster without TLS is not reported, but a partly encrypted cluster is.
        if any(one.internal_address for one in brokers.values()) or any(b.internal_address for b in bookies.values()):
            findings.plain_links = plain_links(brokers.values(), bookies.values())
            if self._is_enforced():
                findings.plain_links += plain_ports(brokers.values(), bookies.values())
        if self._is_enforced():
            findings.plain_metadata = await plain_metadata_ports(self._store)
        restored = await self._store.get(self._keyspace.restored())
        findings.restored = None if restored is None else decode_restored(restored.value)
        findings.of_bookies = [f"bookie {b.bookie_id}: {notice}" for b in bookies.values() for notice in b.notices]
        can_balance = len(bookies) > 1 and not versions.obstacle(BALANCING)
        if can_balance and await self._store.get(self._keyspace.balancing()) is None:
            findings.of_bookies.append(
                "bookies are not balanced automatically: turn that on with `magnetar rebalance auto --on`, or choose "
                "--off to hide this notice"
            )
        findings.of_brokers += without_kafka_port(brokers.values())
        sealed = SealedShards()
        async for record in self._records.shards():
            if isinstance(record, ShardRecord):
                findings.shard(record)
                sealed.shard(record)
            else:
                findings.ledger(record)
        if findings.orphans:
            for joined in await self._brokers():  # Brokers may have joined while the shards were read.
                findings.orphans.pop(joined, None)
        async for ledger in self._records.closed_ledgers():
            findings.ledger(ledger.record)
        for copy in await self._records.copy_tasks():
            findings.copy(copy.task)
        if findings.lost_bookies:
            losses = [decode_loss(item.value) async for item in self._records.under(self._keyspace.losses_prefix())]
            findings.lost_since_us = {loss.bookie_id: loss.since_us for loss in losses}
        await self._held_shards.add_to(findings, sealed)
        if not versions.obstacle(COMPACTION):
            topics = (decode_topic(item.value) async for item in self._records.under(self._keyspace.topics_prefix()))
            findings.uncompacted = [one.topic async for one in topics if is_only_requested(one) and not one.is_hidden]
        return findings

    async def _brokers(self) -> dict[Owner, BrokerRegistration]:
        """Returns the brokers that have a session."""
        found = {}
        async for item in self._records.under(self._keyspace.brokers_prefix()):
            broker = decode_broker(item.value)
            found[Owner(broker.broker_id, item.create_revision)] = broker
        return found

    async def _add_unattended(self, findings: Findings) -> None:
        reports = await self._reports.collect("ReportUnattended", pb.ReportUnattendedRequest(), self._unattended)
        for broker, report in reports.items():
            if isinstance(report, RpcError):
                findings.silent_brokers[broker] = report.message
            else:
                for held in report.subscriptions:
                    findings.held_bytes[held.topic, held.subscription] += held.bytes
                findings.of_brokers += [f"broker {broker}: {notice}" for notice in report.notices]
                findings.failing_tasks += [(broker, *failing) for failing in report.failing_tasks.items()]
                findings.link_problems += [Finding(text, "broker", broker) for text in report.link_problems]
                findings.refused_messages += [_refused(refused) for refused in report.refused]


def _encoded(finding: Finding, *, is_notice: bool = False) -> pb.HealthFinding:
    return pb.HealthFinding(
        is_notice=is_notice,
        text=finding.text,
        about=finding.about,
        name=finding.name,
        topic=finding.topic,
        commands=[pb.RecommendedCommand(arguments=command) for command in commands_in(finding.text)],
    )


def _encoded_incident(incident: Incident) -> pb.HealthIncident:
    return pb.HealthIncident(
        kind=incident.kind,
        cause=incident.cause,
        effect=incident.effect,
        action=incident.action,
        details=incident.details,
        servers=incident.servers,
        topics=incident.topics[:TOPICS_LISTED_MAX],
        topic_count=len(incident.topics),
        since_us=incident.since_us,
        problems=incident.problems,
    )


def _refused(refused: pb.RefusedMessages) -> str:
    return (
        f"{number_of(refused.messages, 'message')} in {refused.topic} cannot be published to the target topic; the "
        "broker retries every hour: correct the cause, or drop a message with `magnetar subscriptions skip "
        f"{refused.topic} {SCHEDULE_SUBSCRIPTION} --id ID` (cause=`{refused.problem}`)"
    )
