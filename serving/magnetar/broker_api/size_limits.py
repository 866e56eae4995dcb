"""Finds the size limit of a topic's new messages, and decides whether it can be raised.

1. The limit is the brokers' setting, or the policy `max_message_bytes` if that is higher.
2. A schedule has the limit of its topic.
3. Large dead letters and due messages were accepted once, so a policy that was lowered since does not apply to them.
4. An operator's *ceiling* for the namespace caps the policy. It also caps dead letters, because clients publish those.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from magnetar.catalog.limit_records import effective_limits
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.limits import NAMESPACE, Scope
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.rpc.message_sizes import DEFAULT_MESSAGE_BYTES, LARGEST_COPY_BYTES, LARGEST_MESSAGE_BYTES


class SizeLimits:
    """Follows the rules in the module docstring.

    Args:
        check_peer: Raises RpcError unless the peer of a namespace is known to take large messages.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        default_bytes: int,
        check_peer: Callable[[GeoNamespace], Awaitable[None]],
    ) -> None:
        self.default_bytes = default_bytes
        self._topics, self._check_peer = topics, check_peer

    def of(self, record: TopicRecord | None) -> int:
        """Returns the limit for the topic's producers."""
        if record is not None and record.purpose is TopicPurpose.SCHEDULE:
            record = self._topics.known_layout(record.source)
        if record is None:
            return self.default_bytes
        wanted = policy_of(record, self._topics.policies.known).keeping.max_message_bytes or 0
        return (
            min(wanted, self.ceiling(record.topic.rpartition("/")[0]))
            if wanted > self.default_bytes
            else self.default_bytes
        )

    def ceiling(self, namespace: str) -> int:
        """Returns the highest limit that the policies of the namespace and its topics can set."""
        chosen = effective_limits(self._topics.limits.known, Scope(NAMESPACE, namespace)).get("max_message_bytes")
        return max(self.default_bytes, min(chosen or LARGEST_MESSAGE_BYTES, LARGEST_MESSAGE_BYTES))

    def accepted(self, topic: str, size_bytes: int, *, is_scheduler: bool) -> int:
        """Returns the limit that applies to a native batch of this size."""
        record = self._topics.known_layout(topic)
        source = record.source if record is not None and record.purpose is TopicPurpose.DEAD_LETTERS else ""
        if (is_scheduler or source) and size_bytes > DEFAULT_MESSAGE_BYTES:
            ceiling = LARGEST_MESSAGE_BYTES if is_scheduler else self.ceiling(topic.rpartition("/")[0])
            return ceiling + LARGEST_COPY_BYTES - LARGEST_MESSAGE_BYTES
        if not source:
            return self.of(record)
        return max(
            self.of(record), min(self.of(self._topics.known_layout(source)), self.ceiling(topic.rpartition("/")[0]))
        )

    async def load_source(self, record: TopicRecord | None) -> None:
        """Caches the record of the topic that a schedule or a dead-letter topic serves."""
        if record is not None and record.source and self._topics.known_layout(record.source) is None:
            with suppress(RpcError, MetadataError):
                await self._topics.get(record.source)

    async def refresh(self, topic: str) -> None:
        """Reads the records again, because the limit may just have been raised. Raises RpcError or MetadataError."""
        record = (await self._topics.read(topic)).record
        if record.purpose is TopicPurpose.SCHEDULE:
            await self._topics.read(record.source)

    async def obstacle(self, namespace: str, record: TopicRecord | None = None) -> str:
        """Returns why a peer rules out a higher limit for a topic, a namespace or the cluster (""), or else ""."""
        if record is not None and not policy_of(record, self._topics.policies.known).geo.geo:
            return ""
        for name, stored in list(self._topics.geo.namespaces.items()):
            if namespace in ("", name) and stored.record.is_enabled:
                try:
                    await self._check_peer(stored.record)
                except RpcError as refused:
                    return f"{name} is replicated to {stored.record.peer}: {refused.message}"
        return ""
