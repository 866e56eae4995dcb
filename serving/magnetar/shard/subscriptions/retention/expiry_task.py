"""Records when subscriptions are used, and deletes subscriptions that stay unused. The rules are in `expiry.py`."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace

import structlog

from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import SubscriptionRecord
from magnetar.metadata.store import MetadataUnavailable
from magnetar.node.rpc import RpcError
from magnetar.shard.subscriptions.retention.expiry import evaluated, first_open

CHECK_INTERVAL_S = 3600.0
"""Interval between two checks of a topic's subscription records."""

log = structlog.get_logger("magnetar.unused")


class UnusedSubscriptions:
    """Tracks subscription use on one shard. `used` has the subscriptions that got a consumer since the last check."""

    def __init__(self, topic: str, shard_id: int, topics: TopicCatalog) -> None:
        self._topic = topic
        self._shard_id = shard_id
        self._topics = topics
        self._check_at = 0.0
        self._seen: set[str] = set()
        """Subscriptions whose use has been recorded by recent checks."""
        self._noted: set[str] = set()
        """Subscriptions whose records have a last-used timestamp."""
        self.used: set[str] = set()

    @property
    def has_notes(self) -> bool:
        """Whether any subscription has a last-used timestamp that may need to be cleared."""
        return bool(self._noted)

    def record_changed(self, record: SubscriptionRecord) -> None:
        (self._noted.add if record.used_us else self._noted.discard)(record.name)

    def forget(self, name: str) -> None:
        """Forgets a deleted subscription."""
        for names in (self.used, self._seen, self._noted):
            names.discard(name)

    async def check(self, with_consumers: Iterable[str], expire_us: int, now_us: int) -> None:
        """Updates last-used timestamps and deletes expired subscriptions. Should be called every few seconds.

        The records are read only if there may be something to update or delete.
        """
        used, self.used = {*self.used, *with_consumers}, set()
        loop_time = asyncio.get_running_loop().time()
        is_due = loop_time >= self._check_at
        if not (used & self._noted if expire_us == 0 else is_due or not used <= self._seen):
            return
        try:
            await self._classify(used, expire_us, now_us)
        except RpcError, MetadataUnavailable:
            self.used |= used  # Keep these subscriptions marked as used, so that the next call tries again.
            return
        if is_due:
            self._check_at, self._seen = loop_time + CHECK_INTERVAL_S, set()
        self._seen |= used

    async def _classify(self, used: set[str], expire_us: int, now_us: int) -> None:
        decides = first_open(await self._topics.get(self._topic)) == self._shard_id
        for record in await self._topics.subscriptions.all(self._topic):
            # A consumer may have attached since the check began.
            is_used = record.name in used or record.name in self.used
            after = evaluated(record, expire_us, now_us, is_used=is_used)
            if record.geo is not None and (role := self._topics.geo.of_topic(self._topic)) is not None:
                if not role.is_primary:
                    continue  # Its consumers are at the primary.
                if expire_us and record.geo.term != role.term:
                    # The subscription may have been in use at the peer until this term began.
                    after = replace(record, used_us=now_us, geo=replace(record.geo, term=role.term))
            if after == record or not (decides or is_used):
                continue
            if after is None and (await self._topics.keeping(self._topic)).expire_subscriptions_us != expire_us:
                return  # The policy has changed meanwhile.
            if await self._topics.subscriptions.replace(record, after) and after is None:
                log.info("unused subscription deleted", topic=self._topic, subscription=record.name)
