"""The rules for a shard's subscriptions that are replicated to another cluster.

Such a subscription has no consumers at the standby or during a switch. Its cursor cannot be moved, because
acknowledgements are never withdrawn at the standby.
"""

from collections.abc import Sequence

from magnetar.catalog.geo_roles import consumer_refusal
from magnetar.catalog.replicated_subscriptions import OUTPUTS_MAX, shadow_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import (
    SubscriptionRecord,
)
from magnetar.node.rpc import RpcError
from magnetar.shard.subscriptions.subscription import Subscription


class ReplicationRules:
    """Knows which subscriptions of one shard are replicated, and refuses what the cluster's role does not allow.

    Args:
        subscriptions: The shard's open subscriptions, from which refused ones are removed.

    Attributes:
        outputs: The dead letter topics that the consumers of each subscription have named.
        local: The subscriptions that are marked as never replicated.
        stopped: The consumers that were closed because of the cluster's role, by subscription.
    """

    def __init__(self, shard_log: ManagedLog, topics: TopicCatalog, subscriptions: dict[str, Subscription]) -> None:
        self._log = shard_log
        self._topic = shard_log.record.topic
        self._topics = topics
        self._subscriptions = subscriptions
        self._replicated: set[str] = set()
        self.outputs: dict[str, tuple[str, ...]] = {}
        self.local: set[str] = set()
        self.stopped: dict[str, Sequence[str]] = {}

    def record_changed(self, record: SubscriptionRecord) -> None:
        (self.local.add if record.is_local else self.local.discard)(record.name)
        if record.geo is None:
            self._replicated.discard(record.name)
        elif record.name not in self._replicated:
            self._replicated.add(record.name)
            self.stop_refused_consumers()

    def _is_replicated(self, name: str) -> bool:
        return name in self._replicated or shadow_of(name) in self._log.cursors

    def is_served(self, name: str) -> bool:
        return self.consumer_refusal(name) is None

    def consumer_refusal(self, name: str) -> RpcError | None:
        """Returns the error for the consumers of a replicated subscription at the standby or during a switch."""
        role = self._topics.geo.of_topic(self._topic)
        if role is None or not self._is_replicated(name):
            return None
        return consumer_refusal(role, self._topics.geo.peers.get(role.peer), self._topic, name)

    def stop_refused_consumers(self) -> None:
        """Closes the consumers for which `consumer_refusal` has an error."""
        for name in list(self._subscriptions):
            if (refused := self.consumer_refusal(name)) is not None:
                subscription = self._subscriptions.pop(name)
                self.stopped[name] = subscription.consumers or self.stopped.get(name, ())
                subscription.close(refused)

    async def check_seekable(self, name: str) -> None:
        """Refuses to move the cursor of a replicated subscription. The caller must hold `Seeking.cursor_moves`."""
        if self._is_replicated(name):
            await self._topics.subscriptions.check_seekable(self._topic, name)

    def note_output(self, name: str, topic: str) -> None:
        """Records that a consumer of the subscription may publish dead letters to this topic."""
        known = self.outputs.get(name, ())
        if topic not in known:
            self.outputs[name] = (*known, topic)[-OUTPUTS_MAX:]

    def forget(self, name: str) -> None:
        self.outputs.pop(name, None)
        self._replicated.discard(name)
        self.local.discard(name)
        self.stopped.pop(name, None)
