"""A broker's handling of replicated subscriptions: the calls that it serves, and what its other components may ask.

`catalog/replicated_subscriptions.py` describes the records, `subscription_plan.py` how they reach the peer, and
`shard/geo/ack_report.py` how acknowledgements reach it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from magnetar.broker.geo import scheduled_ids
from magnetar.broker.geo import subscription_plan as plan
from magnetar.broker.geo.callers import PeerCallers
from magnetar.broker.geo.shard_calls import ShardCalls, added_partition
from magnetar.broker.geo.subscription_exchange import SubscriptionExchange
from magnetar.broker.geo.topic_subscriptions import TopicSubscriptions
from magnetar.broker.stats.shard_owners import OwningBroker, ShardOwners
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import RETRY_AFTER_MS, topic_name
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.shard_history import never_had
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import LogError
from magnetar.metadata.model.records import LayoutShard, ReplicationState, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.placement.shard_table import ServingState
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.shielding import shield
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.geo import cancellations, identity
from magnetar.shard.geo.ack_receiver import apply_report, has_acknowledged
from magnetar.shard.geo.ack_report import Report
from magnetar.shard.geo.outbound import Outbound
from magnetar.shard.geo.peer import PeerConnections
from magnetar.shard.geo.report_messages import report_from_messages
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.v1 import geo_pb2 as pb
from magnetar.v1.geo_admin_pb2 import ActOnShardRequest, ActOnShardResponse, OriginalId
from magnetar.wire.names import LINK, SHADOW_PREFIX

LINK_WAIT_S = 3.0
"""How long one call waits for a shard's link. It is shorter than the timeout of a call between brokers."""

CATCH_UP_S = 3.0
"""How long a seek waits for the peer to delete its copy of a subscription that is no longer replicated."""

CLOSED = (ServingState.CLOSING, ServingState.IDLE)


class SubscriptionState(NamedTuple):
    """A subscription that is replicated, or that will be. `problem` says why it is not protected."""

    name: str
    is_protected: bool
    problem: str


class ShardAcks(NamedTuple):
    """The acknowledgements of a shard that the peer has not confirmed, and the last error in sending them."""

    unreported: int = 0
    problem: str = ""


class ReplicatedSubscriptions(ShardFeature):
    """The methods raise RpcError or MetadataError.

    Args:
        outbound: Returns what is known about the availability of a namespace's peer.
        before_send: Is awaited with the namespace before each call to the peer.
    """

    def __init__(
        self,
        broker: OwningBroker,
        topics: TopicCatalog,
        owners: ShardOwners,
        connections: PeerConnections,
        callers: PeerCallers,
        outbound: Callable[[str], Outbound],
        before_send: Callable[[str], Awaitable[None]],
        tasks: Supervisor,
    ) -> None:
        self._tasks = tasks
        self._broker = broker
        self._topics = topics
        self._owners = owners
        self._callers = callers
        self._calls = ShardCalls(topics, owners, broker.peers, self._act_here)
        self._exchange = SubscriptionExchange(topics, self._calls, connections, outbound, before_send, broker.features)
        self._served: dict[str, TopicSubscriptions] = {}
        """The replicated topics of which this broker serves shards."""
        self._idle_lags: dict[int, tuple[str, int]] = {}
        topics.subscriptions.shadows.catch_up = self._catch_up
        topics.on_topic.append(lambda topic, _record: self._changed(topic))
        topics.on_subscription.append(lambda topic, _name, _record: self._changed(topic))
        topics.on_gap.append(self._all_changed)
        topics.on_shared_policy.append(self._all_changed)
        topics.geo.on_namespace.append(self._namespace_changed)

    # --- events ---

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        shard.on_cursor.append(partial(self._cursor_changed, shard))
        if any(name == LINK or name.startswith(SHADOW_PREFIX) for name in shard.log.cursors):
            self._topic_of(shard)

    def closing_idle(self, shard: ServedShard) -> None:
        self._idle_lags.pop(shard.shard_id, None)
        if unreported := self.status(shard).unreported:
            self._idle_lags[shard.shard_id] = shard.topic, unreported

    def _cursor_changed(self, shard: ServedShard, name: str) -> None:
        if name == LINK and not (shard.release_reason or shard.released.is_set()):
            self._topic_of(shard)
        self._changed(shard.topic)

    def _topic_of(self, shard: ServedShard) -> TopicSubscriptions:
        topic = self._topic(shard.topic)
        if topic.shards.get(shard.shard_id) is not shard:
            if shard.release_reason or shard.released.is_set():
                raise shard.not_owner_error()
            self._served[shard.topic] = topic
            shard.on_released.append(partial(self._released, topic, shard))
            topic.add(shard)
        return topic

    def _topic(self, name: str) -> TopicSubscriptions:
        return self._served.get(name) or TopicSubscriptions(
            name, self._topics, self._exchange, self._calls, self._tasks
        )

    def _released(self, topic: TopicSubscriptions, shard: ServedShard) -> None:
        topic.remove(shard)
        if not topic.shards and self._served.get(topic.topic) is topic:
            del self._served[topic.topic]

    def _changed(self, topic: str) -> None:
        if topic in self._served:
            self._served[topic].changed()

    def _all_changed(self) -> None:
        for topic in self._served.values():
            topic.changed()

    def _namespace_changed(self, namespace: str) -> None:
        for name, topic in self._served.items():
            if namespace_of(name) == namespace:
                topic.changed()
                for shard in topic.shards.values():
                    shard.replication.stop_refused_consumers()

    def stop(self) -> None:
        for topic in list(self._served.values()):
            for shard in list(topic.shards.values()):
                self._released(topic, shard)

    # --- a topic ---

    async def sync(self, topic: str, *, verify: bool = False) -> None:
        """Makes the topic's subscriptions match the policy, and copies their creation and deletion to the standby.

        Args:
            verify: Whether the primary compares its subscriptions with those of the standby even if none has changed.
        """
        found = self._topic(topic)
        found.changed(needs_exchange=verify)
        await found.sync()
        if found.has_conflicts and not verify:
            await self.sync(topic, verify=True)

    async def _catch_up(self, topic: str) -> None:
        with suppress(RpcError, MetadataError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await self.sync(topic)

    async def unprotected(self, topic: str) -> list[str]:
        """Returns the subscriptions that could skip messages if the standby became the primary. Needs no peer."""
        return [state.name for state in await self.states(topic) if not state.is_protected]

    async def states(self, topic: str) -> list[SubscriptionState]:
        state = await self._topics.subscriptions.shadows.state(topic)
        if state.selection is None or state.namespace is None:
            return []
        found = plan.protection(state.listing, state.selection, is_primary=state.namespace.record.is_primary)
        return [SubscriptionState(name, not problem, problem) for name, problem in found.items()]

    async def is_served_by_peer(self, topic: str, name: str) -> bool:
        """Returns whether this cluster is the standby and the subscription is replicated."""
        role = self._topics.geo.of_topic(topic)
        if role is None or role.is_primary:
            return False
        record = await self._topics.subscriptions.get(topic, name)
        return record is not None and record.geo is not None

    async def is_exchanged(self, topic: str) -> bool:
        """Returns whether this primary has received, in its term, the subscriptions that only the peer had."""
        state = await self._topics.subscriptions.shadows.state(topic)
        link = state.listing.link
        return link is not None and state.namespace is not None and link.exchange.term >= state.namespace.record.term

    # --- a served shard ---

    async def before_round(self, shard: SubscribedShard) -> None:
        """Returns when the peer has the shard's replicated subscriptions. The link calls this before it sends."""
        await self._topic(shard.topic).sync()

    def status(self, shard: ServedShard) -> ShardAcks:
        topic = self._served.get(shard.topic)
        reporter = None if topic is None else topic.reporters.get(shard.shard_id)
        if topic is None or reporter is None:
            return ShardAcks()
        return ShardAcks(reporter.unreported, topic.problem or reporter.problem)

    def lags(self) -> Iterator[tuple[str, int]]:
        """Yields each replicated topic, and the acknowledgements in this broker's shards that the peer lacks."""
        served = self._broker.served
        self._idle_lags = {one: lag for one, lag in self._idle_lags.items() if served.state(one) in CLOSED}
        yield from self._idle_lags.values()
        for name, topic in self._served.items():
            yield name, sum(reporter.unreported for reporter in topic.reporters.values())

    async def stop_consumers(self, shard: ServedShard) -> None:
        """Closes the consumers that the namespace's known record refuses, and makes their acknowledgements durable."""
        await shard.adopt(await self._topics.subscriptions.revision())
        shard.replication.stop_refused_consumers()
        if LINK in shard.log.cursors:
            await shield(shard.log.ack(LINK))

    async def flush(self, shard: ServedShard) -> int:
        """Reports the shard's acknowledgements now. Returns the number of those that still wait for the link."""
        topic = self._topic_of(shard)
        state = await topic.read()

        async def one(name: str) -> None:
            reporter, found = await topic.find(shard, name, state.listing.replicated[name].geo.replication_id)
            await reporter.flush(found, with_bounds=True)

        replicated = state.listing.replicated
        await bounded_map(one, [name for name in replicated if replicated[name].geo.state is ReplicationState.COPIED])
        return self.status(shard).unreported

    async def locate_scheduled(self, layout: TopicRecord, id: tuple[int, int], *, is_original: bool) -> tuple[int, int]:
        """Returns the local id of a scheduled message, given its id in either cluster.

        Args:
            is_original: Whether a producer has received the id. Otherwise an id that can be local is taken as local.
        """
        is_local = id[0] in identity.shard_ids(layout)
        if not layout.geo.peer_origins or (is_local and (not is_original or id[0] >= identity.PLAIN_IDS_END)):
            return id
        local = id[0] if is_local else 0
        origin = b"" if layout.geo.is_diverged or layout.geo.conflict else layout.geo.peer_origin
        original = OriginalId(shard_id=id[0], offset=id[1], local_shard_id=local, peer_origin=origin)
        found = await self._find_copies(layout, original)
        if is_local:
            # An older copy does not name the shard of its original, so any one with this position may be meant.
            found += await self._find_copies(layout, OriginalId(offset=id[1], local_shard_id=local))
        elif is_original and id[0] < identity.PLAIN_IDS_END and any(one.HasField("copy_offset") for _, one in found):
            is_local = not never_had(layout, [id[0]])  # A shard that the record no longer names may have issued it.
        is_local = is_local or id[0] in identity.shard_ids(await self._topics.get(layout.source))
        return scheduled_ids.chosen(layout.topic, id, found, is_local=is_local)

    async def _find_copies(self, layout: TopicRecord, id: OriginalId) -> list[tuple[int, ActOnShardResponse]]:
        _, found = await self._calls.each(layout, ActOnShardRequest(find_copy=id))
        return list(found.items())

    async def share_cancellation(self, shard: ServedShard) -> None:
        """Waits briefly until the peer knows of a cancellation, unless the link is known to be down."""
        topic = self._served.get(shard.topic)
        known = topic.listing.replicated.get(SCHEDULE_SUBSCRIPTION) if topic and topic.listing else None
        if topic is None or known is None or not self._exchange.outbound(namespace_of(shard.topic)).may_send:
            return
        with suppress(RpcError, MetadataError, LogError, TimeoutError):
            async with asyncio.timeout(cancellations.SHARE_S):
                await _await_link(shard)
                reporter, found = await topic.find(shard, SCHEDULE_SUBSCRIPTION, known.geo.replication_id)
                await reporter.flush(found)

    # --- calls from the peer ---

    @rpc("SyncSubscriptions", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def sync_subscriptions(
        self, request: pb.SyncSubscriptionsRequest, _context: Context
    ) -> pb.SyncSubscriptionsResponse:
        topic = topic_name(request.topic)
        namespace = await self._callers.admit(namespace_of(topic), request.sender)
        if not namespace.is_primary and request.listed_before:
            return await self._callers.stamped(request.sender, await self._exchange.receive(topic, request))
        if namespace.is_primary and not request.listed_before:
            await self.sync(topic, verify=True)
        return pb.SyncSubscriptionsResponse()

    @rpc("ReportAcks", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def report_acks(self, request: pb.ReportAcksRequest, _context: Context) -> pb.ReportAcksResponse:
        topic, message = topic_name(request.topic), request.report
        namespace = await self._callers.admit(namespace_of(topic), request.sender)
        layout = await self._topics.get(topic)
        await self._exchange.check_ends(layout, request)
        is_from_primary = not namespace.is_primary and request.sender.term == namespace.term
        applies = is_from_primary or cancellations.are_final(layout)
        action = ActOnShardRequest(apply=message) if applies else ActOnShardRequest(check=message)
        choose = partial(_targets, report_from_messages(message.acknowledged), message.added_partition)
        _, found = await self._calls.each(layout, action, choose, message.replication_id)
        response = pb.ReportAcksResponse(is_confirmed=all(one.is_confirmed for one in found.values()))
        return await self._callers.stamped(request.sender, response)

    # --- calls from the brokers of this cluster ---

    @rpc("ActOnShard", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def act_on_shard(self, request: ActOnShardRequest, _context: Context) -> ActOnShardResponse:
        shard = await self._owners.find_here(topic_name(request.topic), request.shard_id)
        return await self._act_here(shard, request)

    async def _act_here(self, shard: ServedShard, request: ActOnShardRequest) -> ActOnShardResponse:
        if shard.is_resharding and not shard.is_sealed:
            # The split may be committed already, and its new shards may have messages.
            raise _try_again("the shard is being split or merged", shard)
        response = ActOnShardResponse()
        match action := request.WhichOneof("action"):
            case "apply" | "check" | "flush":
                response = await self._act_on_subscription(shard, action, getattr(request, action))
            case "find_copy":
                await shard.check_end()
                response = await scheduled_ids.find_copy(shard, request.find_copy)
            case "await_link":
                response.is_finished = await _await_link(shard)
            case "examine" | "adopt":
                if action == "adopt":
                    await shard.adopt(await self._topics.subscriptions.revision())
                await shard.check_end()
            case _:
                raise invalid_argument("the action is unknown: finish the upgrade of all brokers")
        response.is_sealed = shard.is_sealed
        response.start_offset, response.end_offset = shard.log.trimmed_to, shard.log.end_offset
        return response

    async def _act_on_subscription(self, shard: ServedShard, action: str, message: pb.AckReport) -> ActOnShardResponse:
        reporter, found = await self._topic_of(shard).find(shard, message.subscription, message.replication_id)
        if action == "flush":
            return ActOnShardResponse(is_finished=await reporter.flush(found))
        if (cursors := reporter.cursors_of(found)) is None:
            raise _try_again("the subscription is changing", shard)
        report = report_from_messages(message.acknowledged).in_slots(shard.first_slot, shard.last_slot)
        if action == "apply":
            is_confirmed = await apply_report(shard, reporter.reads, cursors.own, cursors.shadow, report)
        else:
            is_confirmed = await has_acknowledged(shard, reporter.reads, cursors.own, report)
        is_finished = is_confirmed and await reporter.is_finished(cursors)
        return ActOnShardResponse(is_confirmed=is_confirmed, is_finished=is_finished)


def _targets(report: Report, added: int, layout: TopicRecord) -> Sequence[LayoutShard]:
    """Returns the shards that may have messages of the report. Raises RpcError if the layout lacks a partition."""
    shards = [shard for shard in layout.shards if added_partition(layout, shard.shard_id) == added]
    if not shards:
        raise unavailable(
            f"the partition has not been added here yet: try again (topic=`{layout.topic}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )
    return [shard for shard in shards if not report.in_slots(shard.first_slot, shard.last_slot).is_empty]


async def _await_link(shard: ServedShard) -> bool:
    """Waits until the peer has the shard's present messages. Returns whether the shard was sealed by then."""
    await shard.check_end()
    is_sealed, end, moved = shard.is_sealed, shard.log.end_offset, asyncio.Event()
    shard.log.on_cursors_stored.append(moved.set)
    try:
        async with asyncio.timeout(LINK_WAIT_S):
            while (link := shard.log.cursors.get(LINK)) is None or link.floor < end:
                await moved.wait()
                moved.clear()
    except TimeoutError:
        raise _try_again("the peer does not have the newest messages of an output topic yet", shard) from None
    finally:
        shard.log.on_cursors_stored.remove(moved.set)
    return is_sealed


def _try_again(problem: str, shard: ServedShard) -> RpcError:
    return unavailable(
        f"{problem}: try again (topic=`{shard.topic}` shard=`{shard.shard_id}`)", retry_after_ms=RETRY_AFTER_MS
    )
