"""Admin handler for the policy of a topic, a namespace or the cluster."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace

from magnetar.broker.health.copies import CopyFindings, promises_in
from magnetar.broker.health.record_cache import RecordCache
from magnetar.broker.tier.service import TierService
from magnetar.broker_api.size_limits import SizeLimits
from magnetar.catalog.compaction import check_compactable, check_lags, is_only_requested, with_operator_values
from magnetar.catalog.errors import namespace_name, operation_refused, topic_name
from magnetar.catalog.placement import bookies_needed, check_placement, placement_for
from magnetar.catalog.policy import (
    DEFAULT,
    InvalidPolicy,
    changed,
    check,
    default_of,
    keeps_no_history,
    resolved,
    retention_rules,
    why_never_offloaded,
)
from magnetar.catalog.topics import TopicCatalog
from magnetar.catalog.updates import update_topic
from magnetar.ledger.placement.ensemble import members_possible
from magnetar.ledger.placement.replication import Replication
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import (
    DamagedRecord,
    geo_policy_from_message,
    geo_policy_to_message,
    placement_policy_from_message,
    placement_policy_to_message,
    retention_policy_from_message,
    retention_policy_to_message,
    scaling_policy_from_message,
    scaling_policy_to_message,
    tiering_policy_from_message,
    tiering_policy_to_message,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    NEVER_OFFLOAD,
    AutoScaling,
    BookieState,
    Cleanup,
    PlacementPolicy,
    Policy,
    Replicas,
    RetentionPolicy,
    TieringPolicy,
    TopicRecord,
)
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc, sets_more_than
from magnetar.node.rpc import Context, invalid_argument
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2 as pb

COUNT_S = 10.0
"""How long a change of the replicas may take to count the ledgers that it affects."""


class PolicyAdmin:
    def __init__(
        self,
        topics: TopicCatalog,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        replicas: Replicas,
        tier: TierService,
        sizes: SizeLimits,
        cache: RecordCache,
        default_retention_us: Callable[[], int],
    ) -> None:
        self._default_retention_us = default_retention_us
        self._cache = cache
        self._topics = topics
        self._policies = topics.policies
        self._store = store
        self._keyspace = keyspace
        self._bookies = bookies
        self._replicas = replicas
        self._tier = tier
        self._sizes = sizes

    @rpc("DescribePolicy", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def describe(self, request: pb.DescribePolicyRequest, context: Context) -> pb.DescribePolicyResponse:
        unchanged = pb.ConfigurePolicyRequest(topic=request.topic, namespace=request.namespace, dry_run=True)
        return pb.DescribePolicyResponse(policy=await self.configure(unchanged, context))

    @rpc("ConfigurePolicy", needs=Rule.ADMIN, changes=sets_more_than("topic", "namespace"))
    async def configure(self, request: pb.ConfigurePolicyRequest, _context: Context) -> pb.ConfigurePolicyResponse:
        if request.topic and request.namespace:
            raise invalid_argument("a policy belongs to either a topic or a namespace: specify exactly one of them")
        topic = topic_name(request.topic) if request.topic else ""
        namespace = topic.rpartition("/")[0] or namespace_name(request.namespace)
        try:
            values = Policy(
                scaling_policy_from_message(request.scaling),
                retention_policy_from_message(request.keeping),
                placement_policy_from_message(request.placement),
                tiering_policy_from_message(request.tiering),
                geo_policy_from_message(request.geo),
            )
            record, scopes = await self._change(topic, namespace, values, request.unset, request.dry_run)
            applied, sources = resolved(scopes, DEFAULT if record is None else default_of(record))
        except (DamagedRecord, InvalidPolicy) as error:
            raise invalid_argument(str(error)) from None
        placement = applied.placement if record is None else placement_for(record, applied.placement, self._replicas)
        if placement != applied.placement:
            sources["replicas"] = "topic"
        is_compacted = applied.keeping.compacts or (
            record is not None and is_only_requested(replace(record, policy=scopes["topic"]))
        )
        if is_compacted and _offloads(applied.tiering):
            applied = replace(applied, tiering=replace(applied.tiering, offload_after_us=NEVER_OFFLOAD))
            sources["offload_after"] = "compaction"
        replicas = Replication.of_policy(placement, self._replicas).replicas
        names_placement = values.placement != PlacementPolicy() or not {"replicas", "racks"}.isdisjoint(request.unset)
        return pb.ConfigurePolicyResponse(
            scaling=scaling_policy_to_message(applied.scaling),
            keeping=retention_policy_to_message(self._shown(applied, sources, record)),
            placement=placement_policy_to_message(replace(applied.placement, replicas=replicas)),
            tiering=tiering_policy_to_message(applied.tiering),
            geo=geo_policy_to_message(applied.geo),
            sources=sources,
            below_policy=await self._below_policy(record, namespace, scopes) if names_placement else None,
        )

    def _shown(self, applied: Policy, sources: Mapping[str, str], record: TopicRecord | None) -> RetentionPolicy:
        """Fills in the default retention, where it applies."""
        is_set = sources["retention"] != "default" or (record is not None and keeps_no_history(record))
        if not retention_rules(applied, is_set=is_set).has_default:
            return applied.keeping
        return replace(applied.keeping, retention_us=self._default_retention_us())

    async def _below_policy(
        self, record: TopicRecord | None, namespace: str, scopes: dict[str, Policy]
    ) -> pb.CopyShortfall | None:
        """Counts the scope's ledgers that have too few copies under its new policy. Returns None if that fails."""
        try:
            async with asyncio.timeout(COUNT_S):
                summaries, policies = self._cache.cached() or await self._cache.read(), await self._policies.all()
        except TimeoutError, MetadataUnavailable:
            return None  # The change may be stored already, so the request must not fail.
        if record is not None:
            topics = {record.topic: replace(record, policy=scopes["topic"])}
        else:
            prefix = f"{namespace}/" if namespace else ""
            topics = {name: template for name, template in summaries.topics.items() if name.startswith(prefix)}
            policies = {**policies, namespace: next(iter(scopes.values()))}
        found = CopyFindings(promises_in(replace(summaries, topics=topics), policies, [self._replicas]))
        found.add(summaries.ledgers)
        return pb.CopyShortfall(**asdict(found.shortfall))

    async def _change(
        self, topic: str, namespace: str, values: Policy, unset: Sequence[str], dry_run: bool
    ) -> tuple[TopicRecord | None, dict[str, Policy]]:
        """Checks and stores a change. Returns the topic's record, if any, and the resulting policy of each scope."""
        record = (await self._topics.read(topic)).record if topic else None
        scopes = await self._scopes(record, namespace)
        scope = next(iter(scopes))

        async def change(before: Policy, record: TopicRecord | None = None) -> Policy:
            scopes[scope] = changed(before, values, unset)
            if scopes[scope] != before:
                await self._check(record, namespace, scopes, before, values, dry_run)
            return scopes[scope]

        async def change_topic(current: TopicRecord) -> TopicRecord:
            after = replace(current, policy=await change(current.policy, current))
            geo = self._topics.geo.of_topic(topic)
            if current.geo.is_linked and geo is not None and not geo.is_primary:
                return after  # The Kafka settings follow those of the primary.
            return with_operator_values(after, values.keeping, unset)

        if dry_run or (values == Policy() and not unset):
            await change(scopes[scope], record)
        elif topic:
            record = (await update_topic(self._store, self._keyspace, topic, change_topic)).record
        else:
            await self._policies.change(namespace, change)
        return record, scopes

    async def _check(
        self,
        record: TopicRecord | None,
        namespace: str,
        scopes: dict[str, Policy],
        before: Policy,
        values: Policy,
        dry_run: bool,
    ) -> None:
        """Checks the new policy of the first scope, which replaces `before`. Raises InvalidPolicy or RpcError."""
        scope, after = next(iter(scopes.items()))
        default = DEFAULT if record is None else default_of(record)
        applied, _ = resolved(scopes, default)
        applied_before, _ = resolved({**scopes, scope: before}, default)
        check(applied, applied_before)
        if before.placement != after.placement:
            await self._check_placement(applied.placement, applied_before.placement)
        if record is not None and record.partitions and values.scaling.auto is AutoScaling.ON:
            raise operation_refused(f"the topic has partitions, which never split or merge (topic=`{record.topic}`)")
        if before.keeping != after.keeping:
            await self._check_compaction(record, after, values.keeping, applied.keeping)
        if (size_bytes := applied.keeping.max_message_bytes) and before.keeping != after.keeping:
            planned = None if record is None else replace(record, policy=after)
            await self._check_size(planned, namespace, size_bytes, applied_before.keeping.max_message_bytes or 0)
        if before.tiering != after.tiering:
            await self._check_tiering(
                values.tiering, None if record is None else replace(record, policy=after), dry_run
            )
        if scope == "namespace" and before.geo.geo_subscriptions != after.geo.geo_subscriptions:
            self._check_primary(namespace)
        if record is not None:
            self._topics.check_change(record, replace(record, policy=after))

    async def _check_size(self, record: TopicRecord | None, namespace: str, size_bytes: int, before_bytes: int) -> None:
        default_bytes = self._sizes.default_bytes
        if size_bytes != before_bytes and size_bytes < default_bytes:
            raise InvalidPolicy(
                f"max_message_bytes can only raise the brokers' limit: choose at least {default_bytes} bytes, or 0"
            )
        if namespace and size_bytes > max(before_bytes, ceiling := self._sizes.ceiling(namespace)):
            raise operation_refused(
                "max_message_bytes is above the namespace's limit: ask an operator to raise it with `magnetar limits "
                f"namespace {namespace} --max-message-bytes SIZE` (limit=`{ceiling}`)"
            )
        if size_bytes > max(before_bytes, default_bytes) and (why := await self._sizes.obstacle(namespace, record)):
            raise operation_refused(f"max_message_bytes cannot be raised, because {why}")

    def _check_primary(self, namespace: str) -> None:
        record = self._topics.geo.of_topic(f"{namespace}/")
        if record is not None and not record.is_primary:
            raise operation_refused(
                f"the primary decides which subscriptions are replicated: change the policy at {record.peer} "
                f"(namespace=`{namespace}`)"
            )

    async def _check_compaction(
        self, record: TopicRecord | None, own: Policy, values: RetentionPolicy, applied: RetentionPolicy
    ) -> None:
        """Checks the new policy `own`, which results from setting `values`. Raises InvalidPolicy or RpcError."""
        durations = values.compaction_lag_us, values.compaction_max_lag_us, values.tombstone_retention_us
        is_set = any(value is not None for value in (values.cleanup, values.compaction_ratio, *durations))
        if is_set:
            check_lags(applied)
        if record is None and values.cleanup is not None:
            raise InvalidPolicy("the cleanup policy is never inherited: set it on each topic")
        if record is not None:
            check_compactable(replace(record, policy=own))
            if own.keeping.compacts and not record.policy.keeping.compacts:
                await self._check_unarchived(record)
        if applied.cleanup is Cleanup.COMPACT_DELETE and not (applied.retention_us or applied.retention_bytes):
            raise InvalidPolicy("compact,delete needs a retention limit: set retention or retention_bytes")

    async def _check_unarchived(self, record: TopicRecord) -> None:
        records = ClusterRecords(self._store, self._keyspace)
        shards = await bounded_map(records.shard, [shard.shard_id for shard in record.shards])
        if any(shard is not None and shard.record.archive for shard in shards):
            raise operation_refused(
                "archived messages cannot be compacted: copy the topic to a compacted topic, or set --offload-after "
                f"never and wait until retention has deleted its archive (topic=`{record.topic}`)"
            )

    async def _check_tiering(self, values: TieringPolicy, record: TopicRecord | None, dry_run: bool) -> None:
        if _offloads(values):
            if record is not None and (reason := why_never_offloaded(record)):
                raise operation_refused(f"{reason} (topic=`{record.topic}`)")
            await self._tier.ensure_store(dry_run=dry_run)

    async def _check_placement(self, applied: PlacementPolicy, before: PlacementPolicy) -> None:
        """Rejects a placement policy for which the cluster has too few bookies.

        A change is allowed if the cluster lacks no more bookies for the new policy than for the old one, so that an
        operator can relax the policy during an outage.
        """
        check_placement(applied, self._replicas)
        writable = [bookie for bookie in self._bookies.registered() if bookie.state is BookieState.WRITABLE]
        old, new = (Replication.of_policy(policy, self._replicas) for policy in (before, applied))
        vacant_before = max(0, old.replicas.ensemble_size - members_possible(writable, old.rack_members_max))
        possible = members_possible(writable, new.rack_members_max)
        if possible < max(new.replicas.ensemble_size - vacant_before, new.quorum.members_min):
            raise operation_refused(
                f"this policy needs {bookies_needed(new)}, but there are only {possible}: start more bookies, or "
                f"choose other replicas (replicas=`{new.replicas}`)"
            )

    async def _scopes(self, record: TopicRecord | None, namespace: str) -> dict[str, Policy]:
        """Returns the policy of each applicable scope, starting with the requested scope, which is the narrowest."""
        scopes = {} if record is None else {"topic": record.policy}
        if namespace:
            scopes["namespace"] = await self._policies.read(namespace)
        return {**scopes, "cluster": await self._policies.read("")}


def _offloads(tiering: TieringPolicy) -> bool:
    return tiering.offload_after_us not in (None, NEVER_OFFLOAD)
