"""Connects the compaction of a broker's logs to the catalog, the metrics and the other brokers."""

from collections.abc import Callable, Iterable

from prometheus_client import CollectorRegistry

from magnetar.broker.compaction.key_drops import DropReceiver, DropSender
from magnetar.broker.compaction.older_values import OlderValues
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.policy import rules_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.compactor import Compactor
from magnetar.managed_log.metrics import CompactionMetrics
from magnetar.managed_log.owned_shard import CompactionParts
from magnetar.managed_log.segments.compaction import CompactionRules
from magnetar.shard.shard import ServedShard


class CompactionService:
    """`parts` is what the broker's logs need for compaction. `served` returns the shards that are open."""

    def __init__(
        self,
        topics: TopicCatalog,
        owners: ShardOwners,
        served: Callable[[], Iterable[ServedShard]],
        registry: CollectorRegistry,
    ) -> None:
        self._topics = topics
        self._served = served
        self.receiver = DropReceiver(owners)
        metrics = CompactionMetrics(registry)
        metrics.dirty_bytes.set_function(lambda: sum(one.dirty_bytes for one in self._compactors()))
        metrics.overdue.set_function(lambda: max((one.overdue_s for one in self._compactors()), default=0))
        sender = DropSender(topics, owners, self.receiver)
        older = OlderValues(topics, owners)
        self.handlers = self.receiver, older, older.keys, older.partitions
        self.parts = CompactionParts(self._read_rules, sender.drop_in_ancestors, older, metrics)

    async def _read_rules(self, topic: str) -> CompactionRules | None:
        stored = await self._topics.find(topic)
        if stored is None or stored.record.is_hidden:
            return None
        return rules_of(stored.record, await self._topics.policies.over(topic)).compaction

    def _compactors(self) -> list[Compactor]:
        return [compactor for shard in self._served() if (compactor := shard.log.compactor) is not None]
