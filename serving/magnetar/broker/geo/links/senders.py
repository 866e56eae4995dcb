"""Starts and stops the links of this broker's shards, and tells them about changes. `shard/geo/link_task.py` sends."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from prometheus_client import CollectorRegistry

from magnetar.broker.geo.links.closed_shards import ClosedShards, IdleShard
from magnetar.broker.geo.links.metrics import LinkMetrics
from magnetar.broker.stats.shard_owners import OwningBroker
from magnetar.catalog.geo_records import namespace_of
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import TopicRecord
from magnetar.shard.geo.ack_reporter import AckReporter
from magnetar.shard.geo.link_task import LinkParts, LinkStatus, LinkTask, unsent_in
from magnetar.shard.geo.outbound import Outbound
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.wire.names import LINK

MEASURE_S = 5.0
"""How often the metrics are updated while a namespace is replicated."""

PASS_S = 0.1
RETRY_S = 2.0
"""The shortest time between two passes over the closed shards, and that time after a pass that has failed."""


class Senders(ShardFeature):
    """The links of one broker. A shard has a link exactly while it has the cursor of the hidden subscription LINK.

    Attributes:
        closed: Opens the closed shards that have something to send.
        ack_lags: Returns topics with the number of their acknowledgements that the peer lacks, for the metrics.
    """

    def __init__(
        self, broker: OwningBroker, parts: LinkParts, records: ClusterRecords, registry: CollectorRegistry
    ) -> None:
        self._served = broker.served
        self._tasks = broker.tasks.group()
        self._parts = parts
        self._topics = parts.topics
        self._metrics = LinkMetrics(registry)
        self._outbound: dict[str, Outbound] = {}
        self._linked: dict[ServedShard, None] = {}
        self._woken = asyncio.Event()
        self._is_stopped = False
        self.closed = ClosedShards(broker, parts.topics, records, self.may_send, self._woken.set)
        self.ack_lags: Callable[[], Iterable[tuple[str, int]]] = tuple
        self._topics.on_topic.append(self._topic_changed)
        self._topics.on_gap.append(self._wake_all)
        self._topics.geo.on_namespace.append(self._namespace_changed)

    def stop(self) -> None:
        self._is_stopped = True
        for shard in list(self._linked):
            for work in _peer_work(shard):
                work.stop()
        self._tasks.cancel()

    def outbound(self, namespace: str) -> Outbound:
        found = self._outbound.get(namespace)
        if found is None:
            parts, on_reachable = self._parts, partial(self._namespace_changed, namespace)
            found = Outbound(namespace, parts.topics.geo, parts.connections, parts.rng, on_reachable, self._tasks)
            self._outbound[namespace] = found
        return found

    def may_send(self, namespace: str) -> bool:
        return self.outbound(namespace).may_send

    def status(self, shard: ServedShard) -> LinkStatus:
        """Returns the status of an open shard of a replicated topic, even if its link has not started yet."""
        return unsent_in(shard.log, None) if (link := shard.work.find(LinkTask)) is None else link.status()

    # --- shards ---

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        self.closed.opened(shard.shard_id)
        shard.on_cursor.append(partial(self._cursor_changed, shard))
        self._cursor_changed(shard, LINK)

    def closing_idle(self, shard: ServedShard) -> None:
        cursor = shard.log.cursors.get(LINK)
        if cursor is not None:
            is_waiting = any(work.is_waiting for work in _peer_work(shard))
            self.closed.closing_idle(shard.shard_id, IdleShard(cursor.subscription_id, is_waiting, self.status(shard)))
            self.closed.check([shard.shard_id])  # Sending may become possible while the shard is being closed.

    def _cursor_changed(self, shard: ServedShard, name: str) -> None:
        if name != LINK or self._is_stopped or shard.release_reason or shard.released.is_set():
            return
        if LINK not in shard.log.cursors:
            shard.work.detach(LinkTask)
            self._linked.pop(shard, None)
        elif (link := shard.work.find(LinkTask)) is not None:
            link.wake()
        else:
            namespace = namespace_of(shard.topic)
            link = LinkTask(shard, self._parts, self.outbound(namespace))
            shard.work.attach(link)
            shard.incoming.on_stored = link.received
            shard.expiry.on_link_loss = self._metrics.dropped_messages.labels(namespace).inc
            shard.on_released.append(partial(self._released, shard))
            self._linked[shard] = None

    def _released(self, shard: ServedShard) -> None:
        self._linked.pop(shard, None)
        self.closed.check([shard.shard_id])

    # --- changes ---

    def _topic_changed(self, topic: str, record: TopicRecord | None) -> None:
        self.closed.topic_changed(topic, record)
        for shard in self._served.of_topic(topic) if self._linked else ():
            if (link := shard.work.find(LinkTask)) is not None:
                link.wake()

    def _namespace_changed(self, namespace: str) -> None:
        self.closed.check_waiting()
        self._woken.set()
        for shard in self._linked:
            if (link := shard.work.find(LinkTask)) is not None and namespace_of(shard.topic) == namespace:
                link.wake()

    def _wake_all(self) -> None:
        for namespace in self._outbound:
            self._namespace_changed(namespace)

    # --- in the background ---

    async def run(self) -> None:
        """Opens closed shards and updates the metrics until cancelled. It only waits while nothing is replicated."""
        time = asyncio.get_running_loop().time
        measure_at = 0.0
        while True:
            self._woken.clear()
            if not self._namespaces():
                self.measure()
                await self._woken.wait()
                continue
            has_succeeded = await self.closed.open_due()
            if time() >= measure_at:
                measure_at = time() + MEASURE_S
                self.measure()
            await asyncio.sleep(PASS_S if has_succeeded else RETRY_S)
            if not self.closed.has_work:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(measure_at):
                        await self._woken.wait()

    def _namespaces(self) -> list[str]:
        return [name for name, stored in self._topics.geo.namespaces.items() if stored.record.is_enabled]

    def measure(self) -> None:
        """Updates the metrics."""
        statuses: dict[str, list[LinkStatus]] = {namespace: [] for namespace in self._namespaces()}
        for topic, status in [*((shard.topic, self.status(shard)) for shard in self._linked), *self.closed.waiting()]:
            statuses.get(namespace_of(topic), []).append(status)
        ack_lags = Counter[str]()
        for topic, messages in self.ack_lags():
            ack_lags[namespace_of(topic)] += messages
        self._metrics.show(statuses, ack_lags, self._parts.now_us())


def _peer_work(shard: ServedShard) -> list[LinkTask | AckReporter]:
    return [work for work in shard.work.values() if isinstance(work, LinkTask | AckReporter)]
