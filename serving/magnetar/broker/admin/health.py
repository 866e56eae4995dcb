"""Admin handler for cluster health, which is derived from all records and the brokers' reports (`health/checks.py`)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict
from itertools import islice

from magnetar.auth.authorizer import AccessView
from magnetar.broker.admin.tier import TierAdmin
from magnetar.broker.health.checks import Finding, Findings, commands_in, without_kafka_port, without_pulsar_port
from magnetar.broker.health.client_addresses import shared_addresses, without_certificate_port
from magnetar.broker.health.copies import CopyFindings, promises_in
from magnetar.broker.health.cordons import cordon_notices
from magnetar.broker.health.down_servers import down_servers
from magnetar.broker.health.held_shards import HeldShards, SealedShards
from magnetar.broker.health.incidents import Incident, incidents_of
from magnetar.broker.health.overview import Overview
from magnetar.broker.health.plaintext import plain_links, plain_metadata_ports, plain_ports
from magnetar.broker.health.record_cache import RecordCache
from magnetar.broker.health.storage_reports import StorageReports
from magnetar.broker.health.storage_risks import in_maintenance, only_host_left
from magnetar.broker.health.summaries import SimilarLedgers, Summaries
from magnetar.broker.health.undo_window import NOT_CHOSEN, undo_window, unfinished_restores
from magnetar.broker.stats.controlled import ControlledSubscriptions
from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.compaction import is_only_requested
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.placement import ReplicationsInUse, defaults_of, policy_scopes, replication_of
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import read_versions
from magnetar.metadata.listing import PAGE_KEYS, PAGE_PAUSE_S
from magnetar.metadata.model.balancing import decode_settings
from magnetar.metadata.model.codec import decode_broker, decode_loss, decode_restored
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BrokerRegistration, Owner, Policy, Replicas
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.node.wording import number_of
from magnetar.v1 import admin_pb2 as pb

TOPICS_LISTED_MAX = 1_000
READINGS_MAX = 2
"""Maximum number of passes over all records. A pass is repeated if bookies started or brokers stopped during it."""
SUMMARIES_AT_ONCE = 5_000
RECOVERIES_MAX = 100
RECOVERY_S = 2.0


class HealthAdmin:
    """Handles the ClusterHealth request.

    Args:
        replicas: The quorums that apply if no policy sets any.
        unattended: Returns this broker's own report of subscriptions without a consumer.
        add_geo: Adds the findings about geo-replication.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        records: ClusterRecords,
        cache: RecordCache,
        bookies: Bookies,
        replicas: Replicas,
        reports: BrokerReports,
        unattended: Callable[[], Awaitable[pb.ReportUnattendedResponse]],
        storage: StorageReports,
        held_shards: HeldShards,
        access: AccessView,
        tier: TierAdmin,
        add_geo: Callable[[Findings], Awaitable[None]],
        overview: Overview,
        now_us: Callable[[], int],
        owners: ShardOwners,
        controlled: ControlledSubscriptions,
    ) -> None:
        self._controlled = controlled
        self._owners = owners
        self._overview = overview
        self._now_us = now_us
        self._store = store
        self._tier = tier
        self._add_geo = add_geo
        self._keyspace = keyspace
        self._records = records
        self._cache = cache
        self._bookies = bookies
        self._replicas = replicas
        self._reports = reports
        self._unattended = unattended
        self._storage = storage
        self._held_shards = held_shards
        self._access = access

    @rpc("ClusterHealth", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def cluster_health(self, request: pb.ClusterHealthRequest, _context: Context) -> pb.ClusterHealthResponse:
        findings, cache_age_s = await self._from_records(fresh=request.fresh)
        if findings.recovering and await self._resume_recoveries(findings):
            findings, cache_age_s = await self._from_records(fresh=True)
        overview, (down, down_notices), *_ = await asyncio.gather(
            self._overview.read(findings.bookies.values(), findings.pending_copies),
            down_servers(self._store, self._keyspace, findings, self._now_us()),
            self._add_unattended(findings),
            self._storage.add_to(findings),
            self._tier.add_to(findings, quick=cache_age_s is not None),
            self._add_geo(findings),
        )
        overview.undo.CopyFrom(undo_window(await self._records.undo(), findings.bookies.values(), self._now_us()))
        findings.controls = self._controlled.all()
        replicas = findings.replications.of_cluster.replicas
        problems, notices = findings.problems(replicas.ensemble_size), [*down_notices, *findings.notices()]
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
            cache_age_s=cache_age_s,
            down=down,
            overview=overview,
            below_policy=pb.CopyShortfall(**asdict(findings.copies.shortfall)),
        )

    async def _resume_recoveries(self, findings: Findings) -> bool:
        """Opens the shards whose recovery is unfinished, and returns whether any has opened.

        A recovery that a restart has interrupted waits for the shard's next use, and looks like one that cannot finish.
        """

        async def opens(shard: int) -> bool:
            request = pb.DescribeShardRequest(topic=findings.topics.get(shard, ""), shard_id=shard)
            with suppress(RpcError, TimeoutError):  # The shard is then reported.
                return await asyncio.wait_for(self._owners.describe(request), RECOVERY_S) is not None
            return False

        return any(await asyncio.gather(*map(opens, islice(findings.recovering, RECOVERIES_MAX))))

    async def _from_records(self, *, fresh: bool) -> tuple[Findings, float | None]:
        """Returns the findings that follow from the records, and the age of the cache if it was used."""
        if not fresh and (cached := self._cache.cached()) is not None:
            findings = await self._check(cached)
            if not await self._cache.may_hide_loss(findings, cached.revision):
                return findings, cached.age_s
        for _ in range(READINGS_MAX):
            running = await self._brokers()
            findings = await self._check(await self._cache.read())
            # A broker that has stopped meanwhile may have handed off the shards that were read before.
            stopped = running.keys() & findings.orphans.keys()
            started = findings.lost_bookies.keys() & {bookie.bookie_id for bookie in self._bookies.registered()}
            if not stopped and not started:
                break
        return findings, None

    async def _check(self, summaries: Summaries) -> Findings:
        """Compares the records with the servers, which are read later so that a new one does not count as lost."""
        policies = await PolicyRecords(self._store, self._keyspace).all()
        in_use, uncompacted = await self._check_topics(summaries, policies)
        brokers = await self._brokers()
        bookies = {bookie.bookie_id: bookie for bookie in self._bookies.registered()}
        versions = await read_versions(self._store, self._keyspace)
        repair = await self._records.repair()
        findings = Findings(bookies, brokers.keys(), repair.enabled, versions, replications=in_use)
        findings.maintained = repair.in_maintenance(self._now_us()).keys()
        # A cluster without TLS is not reported, but a partly encrypted cluster is.
        if any(one.internal_address for one in brokers.values()) or any(b.internal_address for b in bookies.values()):
            findings.plain_links = plain_links(brokers.values(), bookies.values())
            if self._access.is_enforced:
                findings.plain_links += plain_ports(brokers.values(), bookies.values())
        if self._access.is_enforced:
            findings.plain_metadata = await plain_metadata_ports(self._store)
        restored = await self._store.get(self._keyspace.restored())
        findings.restored = None if restored is None else decode_restored(restored.value)
        findings.of_bookies = [f"bookie {b.bookie_id}: {notice}" for b in bookies.values() for notice in b.notices]
        findings.of_bookies += in_maintenance(repair, self._now_us())
        findings.of_bookies += cordon_notices(bookies.values(), await self._records.cordoned(), in_use.scopes)
        if len(bookies) > 1 and await self._store.get(self._keyspace.balancing()) is None:
            findings.of_bookies.append(
                "bookies are not balanced automatically: turn that on with `magnetar rebalance auto --on`, or choose "
                "--off to hide this notice"
            )
        if await self._store.get(self._keyspace.undo()) is None:
            findings.of_bookies.append(NOT_CHOSEN)
        findings.of_brokers += without_kafka_port(brokers.values()) + without_pulsar_port(brokers.values())
        findings.of_brokers += unfinished_restores(summaries.topics)
        findings.of_brokers += without_certificate_port(brokers.values())
        findings.link_problems += shared_addresses(brokers.values())
        sealed = SealedShards()
        async for shards in _in_slices(summaries.shards):
            for shard in shards:
                findings.shard(shard)
                if shard.lineage is not None:
                    sealed.shard(shard.lineage)
        similar = SimilarLedgers(bookies.values())
        findings.copies = await self._copy_findings(summaries, policies, brokers.values())
        async for ledgers in _in_slices(summaries.ledgers):
            similar.add(ledgers)
            findings.copies.add(ledgers)
        async for groups in _in_slices(similar, PAGE_KEYS):
            for group in groups:
                findings.ledger(*group)
        for copy in await self._records.copy_tasks():
            findings.copy(copy.task)
        losses = [decode_loss(item.value) async for item in self._records.under(self._keyspace.losses_prefix())]
        findings.of_bookies += only_host_left(bookies.values(), losses)
        if findings.lost_bookies:
            findings.lost_since_us = {loss.bookie_id: loss.since_us for loss in losses}
        await self._held_shards.add_to(findings, sealed)
        findings.uncompacted = uncompacted
        return findings

    async def _copy_findings(
        self,
        summaries: Summaries,
        policies: Mapping[str, Policy],
        brokers: Iterable[BrokerRegistration],
    ) -> CopyFindings:
        defaults = defaults_of(brokers) | {self._replicas}
        balancing = await self._store.get(self._keyspace.balancing())
        is_balancing = balancing is not None and decode_settings(balancing.value).enabled
        promises = promises_in(summaries, policies, defaults)
        return CopyFindings(promises, defaults, is_balancing)

    async def _check_topics(
        self, summaries: Summaries, policies: Mapping[str, Policy]
    ) -> tuple[ReplicationsInUse, list[str]]:
        """Returns the replication settings in use, and the topics whose compaction is only requested."""
        by_template: dict[int, list[str]] = {}
        async for topics in _in_slices(summaries.topics.items()):
            for name, template in topics:
                if not template.deleting:
                    by_template.setdefault(id(template), []).append(name)
        scopes, strict, uncompacted = policy_scopes(policies, self._replicas), set[str](), list[str]()
        async for groups in _in_slices(by_template.values(), PAGE_KEYS):
            for names in groups:
                template = summaries.topics[names[0]]
                replication = replication_of(template, policies, self._replicas)
                scopes.setdefault(replication, f"topic {names[0]}")
                if replication.rack_members_max:
                    strict.update(names)
                if is_only_requested(template) and not template.is_hidden:
                    uncompacted += names
        strict_shards = {one.shard_id: one.topic for one in summaries.shards if one.topic in strict}
        return ReplicationsInUse(scopes, strict_shards), sorted(uncompacted)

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


async def _in_slices[T](items: Iterable[T], size: int = SUMMARIES_AT_ONCE) -> AsyncIterator[list[T]]:
    """Yields the items in slices, between which the broker serves its clients."""
    remaining = iter(items)
    while part := list(islice(remaining, size)):
        yield part
        if len(part) == size:
            await asyncio.sleep(PAGE_PAUSE_S)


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
