"""Knows which subscriptions of the cluster are paused or limited, for the metrics and for `magnetar cluster health`.

A paused subscription often has neither consumers nor open shards, so only its record can tell. Each broker lists the
subscription records once in the background, and then follows the watch that it has anyway. It lists them again only
after a gap in that watch. A subscription without a pause or limits takes no memory and has no time series.

The result is only a hint, and no delivery depends on it.
"""

import asyncio
from collections.abc import Callable, Container
from heapq import nsmallest
from itertools import islice

from magnetar.broker.stats.lag import SubscriptionKey
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_subscription
from magnetar.metadata.model.controls import NO_CONTROLS, DeliveryControls
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import SubscriptionRecord
from magnetar.metadata.store import MetadataStore
from magnetar.shard.metrics import ControlMetrics
from magnetar.v1 import metadata_pb2

REFRESH_S = 5.0
PAGE_PAUSE_S = 0.02
"""The pause after each page of the listing, which leaves most of the broker's time to its clients."""
CHECKS_PER_REFRESH = 5
"""How many known records are read again in each refresh, because some versions of etcd drop events of a watch."""
SHOWN_MAX = 1_000
"""The maximum number of subscriptions that have metrics. Paused ones come first."""


class ControlledSubscriptions:
    """Keeps the records of the subscriptions that are paused or limited.

    Args:
        has_session: Returns whether the broker has a session in the metadata store.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        topics: TopicCatalog,
        metrics: ControlMetrics,
        *,
        has_session: Callable[[], bool],
        now_us: Callable[[], int],
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._topics = topics
        self._metrics = metrics
        self._has_session = has_session
        self._now_us = now_us
        self._records: dict[SubscriptionKey, SubscriptionRecord] = {}
        """The records that were least recently confirmed come first."""
        self._reported: set[SubscriptionKey] | None = None
        """During a refresh, the subscriptions that the watch has reported. A read may be older than such a report."""
        self._must_list = True
        self._refreshing = asyncio.Lock()
        topics.on_subscription.append(self._changed)
        topics.on_gap.append(self._changes_missed)

    def of(self, topic: str, name: str) -> DeliveryControls:
        """Returns a subscription's present controls."""
        record = self._records.get((topic, name))
        return NO_CONTROLS if record is None else record.controls.at(self._now_us())

    def all(self) -> dict[SubscriptionKey, DeliveryControls]:
        """Returns the present controls of the subscriptions that have any."""
        now_us = self._now_us()
        return {key: one.controls.at(now_us) for key, one in self._records.items() if _has_controls(one, now_us)}

    async def refresh(self) -> None:
        """Reads the records that may have changed unnoticed, and updates the metrics. Raises MetadataError."""
        if not self._has_session():
            # This broker would not notice a resume, and its series could keep an autoscaler from starting workers.
            self._metrics.show({})
            return
        async with self._refreshing:
            self._reported = reported = set[SubscriptionKey]()
            try:
                await (self._list(reported) if self._must_list else self._check(reported))
            finally:
                self._reported = None
                first = nsmallest(SHOWN_MAX, self.all().items(), key=lambda item: (not item[1].paused_us, item[0]))
                self._metrics.show(dict(first))

    async def _list(self, reported: Container[SubscriptionKey]) -> None:
        self._must_list, unseen = False, set(self._records)
        try:
            revision = await self._topics.subscriptions.revision()
            async for page in listing.pages(self._store, self._keyspace.root + "subscriptions/", at_least=revision):
                for item in page.items:
                    if metadata_pb2.SubscriptionRecord.FromString(item.value).HasField("controls"):
                        unseen.discard(key := self._keyspace.parse_subscription(item.key))
                        if key not in reported:
                            self._keep(key, decode_subscription(item.value))
                if page.more:
                    await asyncio.sleep(PAGE_PAUSE_S)
        except BaseException:
            self._must_list = True
            raise
        for key in unseen:
            if key not in reported:
                self._keep(key, None)

    async def _check(self, reported: Container[SubscriptionKey]) -> None:
        for key, known in list(islice(self._records.items(), CHECKS_PER_REFRESH)):
            record = await self._topics.subscriptions.current(*key, known)
            if key not in reported:
                self._keep(key, record)

    def _changed(self, topic: str, name: str, record: SubscriptionRecord | None) -> None:
        if self._reported is not None:
            self._reported.add((topic, name))
        self._keep((topic, name), record)

    def _changes_missed(self) -> None:
        self._must_list = True

    def _keep(self, key: SubscriptionKey, record: SubscriptionRecord | None) -> None:
        self._records.pop(key, None)
        if record is not None and record.controls.changes and _has_controls(record, self._now_us()):
            self._records[key] = record


def _has_controls(record: SubscriptionRecord, now_us: int) -> bool:
    return record.controls.is_limited or record.controls.is_paused(now_us)
