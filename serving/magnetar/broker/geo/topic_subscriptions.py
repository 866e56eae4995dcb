"""One broker's view of a topic's replicated subscriptions, which all of its shards of that topic share.

After any change of the topic, its subscriptions or its namespace, a task brings the records up to date and exchanges
them with the peer. The topic's link sends nothing in the meantime. The peer could otherwise receive and delete
messages before it has a subscription that needs them.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from magnetar.broker.geo import subscription_plan as plan
from magnetar.broker.geo.shard_calls import ShardCalls, added_partition
from magnetar.broker.geo.subscription_exchange import STEPS_MAX, SubscriptionExchange
from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of, subscription_not_found, too_many_changes
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.geo_topics import topic_origin
from magnetar.catalog.layout import shard_of
from magnetar.catalog.policy import rules_of
from magnetar.catalog.replicated_subscriptions import Listing, Replicated, holds_dead_letters
from magnetar.catalog.shadow_records import TopicState
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import ReplicationState, TopicPurpose, TopicRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.geo.ack_report import OriginRange, Report
from magnetar.shard.geo.ack_reporter import AckReporter
from magnetar.shard.geo.report_messages import report_to_messages
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.v1 import common_pb2
from magnetar.v1 import geo_pb2 as pb
from magnetar.v1.geo_admin_pb2 import ActOnShardRequest
from magnetar.wire.names import LINK

RETRY_S_MIN = 0.1
RETRY_S_MAX = 30.0
UNREACHABLE_S = 2.0
"""How often the task checks whether the peer responds again. The check needs neither the peer nor the metadata."""

CONFLICT_AGAIN_S = 10.0
"""How often the primary checks whether a local subscription of the standby still has a replicated name, and
whether the standby still ignores a pause or a limit.
"""


class TopicSubscriptions:
    """Keeps a topic's records up to date while this broker serves its shards, and implements ReportRoutes.

    Attributes:
        listing: The newest subscription records that were read, or None.
        reporters: The reporter of each served shard, once the records have been read and the topic is replicated.
        problem: Why the records could not be brought up to date, or "".
    """

    def __init__(
        self, topic: str, topics: TopicCatalog, exchange: SubscriptionExchange, calls: ShardCalls, tasks: Supervisor
    ) -> None:
        self._tasks = tasks
        self.topic = topic
        self.listing: Listing | None = None
        self.shards: dict[int, ServedShard] = {}
        self.reporters: dict[int, AckReporter] = {}
        self.problem = ""
        self._topics = topics
        self._exchange = exchange
        self._calls = calls
        self._layout: TopicRecord | None = None
        self._changes, self._applied_changes = 1, 0
        self._exchanges, self._made_exchanges = 0, 0
        """The number of exchanges that were asked for although the records needed none, and how many are done."""
        self._passed: set[tuple[int, int]] = set()
        self._outputs: dict[int, Sequence[str]] = {}
        self._syncing = asyncio.Lock()
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def namespace(self) -> GeoNamespace | None:
        return self._topics.geo.of_topic(self.topic)

    @property
    def is_peer_reachable(self) -> bool:
        return not self._exchange.outbound(namespace_of(self.topic)).problem

    @property
    def is_schedule(self) -> bool:
        return self._layout is not None and self._layout.purpose is TopicPurpose.SCHEDULE

    # --- the shards ---

    def add(self, shard: ServedShard) -> None:
        self.shards[shard.shard_id] = shard
        self.changed()

    def remove(self, shard: ServedShard) -> None:
        if self.shards.get(shard.shard_id) is shard:
            del self.shards[shard.shard_id]
            self._stop_reporter(shard)
        if not self.shards and self._task is not None:
            self._task.cancel()
            self._task = None

    def _stop_reporter(self, shard: ServedShard) -> None:
        if (reporter := self.reporters.pop(shard.shard_id, None)) is not None:
            reporter.stop()
            shard.work.detach(AckReporter)

    async def read(self) -> TopicState:
        """Reads the records, and passes them on to the shards' reporters."""
        instance, state = await self._topics.geo.instance(), await self._topics.subscriptions.shadows.state(self.topic)
        link, layout = state.listing.link, state.topic.record
        if (0 if link is None else link.subscription_id) != layout.geo.link_id:
            raise unavailable(
                f"the topic's replication is changing: try again (topic=`{self.topic}`)", retry_after_ms=RETRY_AFTER_MS
            )
        if self.listing is None or self.listing.listed_after <= state.listing.listed_after:
            self.listing, self._layout = state.listing, layout
            for shard_id, shard in self.shards.items():
                if link is None or shard.release_reason:
                    self._stop_reporter(shard)
                    continue
                if shard_id not in self.reporters:
                    reporter = AckReporter(
                        shard, self, topic_origin(instance, layout), partial(_received, shard, layout)
                    )
                    self.reporters[shard_id] = reporter
                    shard.work.attach(reporter)
                self.reporters[shard_id].wake()
        return state

    async def find(self, shard: ServedShard, name: str, replication_id: int) -> tuple[AckReporter, Replicated]:
        """Returns a replicated subscription after the shard has applied its records.

        Raises RpcError(SUBSCRIPTION_NOT_FOUND) if the subscription does not exist or has another replication id.
        """
        found = None if self.listing is None else self.listing.replicated.get(name)
        is_known = found is not None and (found.geo.replication_id, found.geo.state) == (replication_id, plan.COPIED)
        if not is_known or shard.shard_id not in self.reporters:
            found = (await self.read()).listing.replicated.get(name)
        if found is None or found.geo.replication_id != replication_id:
            raise subscription_not_found(self.topic, name)
        reporter = self.reporters.get(shard.shard_id)
        if reporter is None:
            raise shard.not_owner_error()
        if reporter.cursors_of(found) is None:
            for one in (LINK, found.shadow.name, name):
                await shard.subscription_changed(one)
        return reporter, found

    # --- bringing the records up to date ---

    def changed(self, *, needs_exchange: bool = False) -> None:
        """Notes that the records may be out of date."""
        self._changes += 1
        self._exchanges += needs_exchange
        self._woken.set()
        if self._task is None and self.shards:
            self._task = self._tasks.keep_running(self._run, "replicate subscriptions", topic=self.topic)

    async def _run(self) -> None:
        pause_s = RETRY_S_MIN
        while self._applied_changes < self._changes or self.has_conflicts:
            self._woken.clear()
            try:
                await self.sync()
            except Exception as error:
                if rpc_error_of(error) is None:
                    self._tasks.report_bug(error, "replicate subscriptions", self._task, topic=self.topic)
                await self._wait(pause_s)
                pause_s = min(2 * pause_s, RETRY_S_MAX)
                while not self.is_peer_reachable and not await self._wait(UNREACHABLE_S):
                    pause_s = RETRY_S_MIN
                continue
            self._tasks.forget(self._task)
            if self.has_conflicts and not await self._wait(CONFLICT_AGAIN_S):
                self.changed(needs_exchange=True)
        self._task = None

    async def _wait(self, timeout_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._woken.wait()
        return self._woken.is_set()

    @property
    def has_conflicts(self) -> bool:
        found = () if self.listing is None else self.listing.replicated.values()
        is_primary = self.namespace is not None and self.namespace.is_primary
        return is_primary and any(one.geo.state is ReplicationState.CONFLICT or one.geo.lacks_controls for one in found)

    async def sync(self) -> None:
        """Returns when the records reflect all changes that were noted before this call.

        Raises RpcError or MetadataError.
        """
        wanted = self._changes
        if self._applied_changes >= wanted:
            return
        async with self._syncing:
            if self._applied_changes >= wanted:
                return
            changes, exchanges = self._changes, self._exchanges
            try:
                await self._take_steps(always=self._made_exchanges < exchanges)
            except Exception as error:
                self.problem = str(error) if (refused := rpc_error_of(error)) is None else refused.message
                raise
            self._applied_changes, self._made_exchanges, self.problem = changes, exchanges, ""

    async def _take_steps(self, *, always: bool) -> None:
        for _ in range(STEPS_MAX):
            state = await self.read()
            if state.selection is None or state.namespace is None:
                if not (changes := plan.releases(state.listing)):
                    return None
                await self._topics.subscriptions.shadows.store(state, changes)
            elif not state.namespace.record.is_primary:
                return await self._await_primary(state)
            elif not await self._exchange.change_own(state, self._passed, self._outputs):
                ids = {one.geo.replication_id for one in state.listing.replicated.values() if one.geo.marks}
                self._passed = {mark for mark in self._passed if mark[0] in ids}
                ids = {one.geo.replication_id for one in state.listing.replicated.values()}
                self._outputs = {number: outputs for number, outputs in self._outputs.items() if number in ids}
                if not await self._exchange.send(state, always=always):
                    return None
        raise too_many_changes("topic", self.topic)

    async def _await_primary(self, state: TopicState) -> None:
        """Raises RpcError while this standby has a subscription from its time as the primary that the peer may lack."""
        if any(one.geo.state is ReplicationState.ADDING for one in state.listing.replicated.values()):
            await self._exchange.ask_for_exchange(state)
            raise unavailable(
                f"the primary has not yet received the newest subscriptions of this cluster (topic=`{self.topic}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )

    # --- the routes of reports ---

    def passed(self, shard_id: int, subscription: Replicated) -> None:
        if (mark := (subscription.geo.replication_id, shard_id)) not in self._passed:
            self._passed.add(mark)
            self.changed()

    @property
    def drops_backlog(self) -> bool:
        return self._layout is not None and rules_of(self._layout, self._topics.policies.known).drops_backlog

    async def flush_ancestors(self, shard_id: int, subscription: Replicated) -> bool:
        layout, number = await self._layout_with(shard_id), subscription.geo.replication_id
        request = ActOnShardRequest(flush=pb.AckReport(subscription=subscription.record.name, replication_id=number))
        _, found = await self._calls.each(layout, request, lambda layout: ancestors(layout, shard_id), number)
        return all(response.is_finished for response in found.values())

    async def _layout_with(self, shard_id: int) -> TopicRecord:
        layout = await self._topics.layout_with(self.topic, shard_id)
        if shard_of(layout, shard_id) is None:
            raise unavailable(
                f"the metadata store returned stale data: try again (shard=`{shard_id}`)", retry_after_ms=RETRY_AFTER_MS
            )
        return layout

    async def await_outputs(self, shard: SubscribedShard, subscription: Replicated) -> None:
        layout, name, geo = await self._topics.get(self.topic), subscription.record.name, subscription.geo
        outputs = plan.with_outputs(geo.outputs, shard.replication.outputs.get(name, ()))
        if outputs != geo.outputs and self._outputs.get(geo.replication_id) != outputs:
            self._outputs[geo.replication_id] = outputs
            self.changed()
        if layout.purpose is TopicPurpose.SCHEDULE:
            # The scheduler also moves messages within the schedule topic. A former primary does not wait for the target
            # topic, which may be stopped, because its cancellations must arrive before the messages are due.
            is_primary = self.namespace is None or self.namespace.is_primary
            outputs = (layout.source, self.topic) if is_primary else (self.topic,)
        elif holds_dead_letters(layout, name):
            outputs = (*outputs, layout.source)
        for topic in outputs:
            try:
                output = await self._topics.get(topic)
            except RpcError as refused:
                if refused.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                    continue
                raise
            if output.geo.is_linked:
                await self._calls.each(output, ActOnShardRequest(await_link=True), cursor_id=output.geo.link_id)

    async def send(self, shard_id: int, namespace: GeoNamespace, subscription: Replicated, report: Report) -> bool:
        layout = await self._layout_with(shard_id)
        message = pb.AckReport(
            subscription=subscription.record.name,
            replication_id=subscription.geo.replication_id,
            added_partition=added_partition(layout, shard_id),
            acknowledged=report_to_messages(report),
        )
        request = pb.ReportAcksRequest(report=message)
        try:
            response = await self._exchange.call_peer(layout, namespace, "ReportAcks", request, pb.ReportAcksResponse)
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND:
                self.changed(needs_exchange=True)
            raise
        return response.is_confirmed


def _received(shard: ServedShard, layout: TopicRecord) -> Mapping[OriginRange, int] | None:
    if shard.is_sealed:
        return None
    steps = shard.producers.frontiers.steps()
    if layout.geo.archived_us and not steps:
        return None  # An archive can have messages of other origins, but it has no frontiers.
    return {OriginRange(origin, step.first_slot, step.last_slot): step.end for origin, step in steps}
