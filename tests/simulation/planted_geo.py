"""Planted bugs in geo-replication. See `planted.py`."""

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from types import SimpleNamespace
from typing import Any

from simulation.loop import PROCESS
from simulation.world import DAY_US

from magnetar.broker.geo import subscription_exchange, subscription_plan
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.draining import Draining
from magnetar.broker.geo.control.switching import Progress, Switching
from magnetar.broker.geo.links import receiver
from magnetar.broker.geo.links.receiver import Receiver
from magnetar.broker.geo.topic_subscriptions import TopicSubscriptions
from magnetar.catalog.geo_topics import topic_origin
from magnetar.catalog.shadow_records import ShadowRecords
from magnetar.kafka.server import KafkaServer
from magnetar.metadata.model.records import Anchor, ShardState
from magnetar.metadata.store import Delete
from magnetar.placement.resharding import reshard
from magnetar.shard.geo import ack_receiver, ack_report, link, link_task
from magnetar.shard.geo.link_task import LinkTask
from magnetar.shard.producers.frontier import Frontier, Frontiers, Novelty
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.hidden import HiddenCursor
from magnetar.shard.subscriptions.retention.expiry_task import UnusedSubscriptions
from magnetar.v1 import geo_pb2
from magnetar.wire.replicated import source_of

# --- messages ---


def echo_to_the_origin() -> None:
    outgoing = link.outgoing
    link.outgoing = lambda entry, stored, ends: outgoing(entry, stored, ends._replace(peer_origin=b"none"))
    LinkTask.received = lambda *_: None


def frontier_expires() -> None:
    store_pieces, used_us = ServedShard.store_pieces, {}

    async def planted(self: ServedShard, *arguments: Any) -> bool:
        now_us, shard = self.log._shard.now_us(), (PROCESS.get().name[-4:], self.shard_id)
        if now_us - used_us.get(shard, now_us) > 7 * DAY_US:
            self.producers.frontiers = Frontiers()
        used_us[shard] = now_us
        return await store_pieces(self, *arguments)

    ServedShard.store_pieces = planted


def diverged_topic_sends() -> None:
    link_task.why_stopped = receiver.why_stopped = subscription_exchange.why_stopped = lambda _: ""


def late_piece_enters_a_new_topic() -> None:
    replicate = Receiver._replicate

    @wraps(replicate)
    async def planted(self: Receiver, request: geo_pb2.ReplicateRequest, context: Any) -> geo_pb2.ReplicateResponse:
        record, slot = await self._topics.get(request.topic), source_of(request.batches[0]).first_slot
        if request.target_origin != (origin := topic_origin(await self._topics.geo.instance(), record)):
            is_open = [one for one in record.shards if one.state is ShardState.OPEN]
            request.shard_id = next(one.shard_id for one in is_open if one.first_slot <= slot <= one.last_slot)
            request.target_origin = origin
        return await replicate(self, request, context)

    Receiver._replicate = planted


def child_does_not_wait() -> None:
    HiddenCursor.is_blocked = False


def children_inherit_no_frontier() -> None:
    reshard.steps_within = lambda *_: ()


def message_before_schema() -> None:
    Definitions.before_send = Definitions.check_original


def duplicate_counts_as_new() -> None:
    Frontier.novelty = lambda *_: Novelty.NEW


# --- subscriptions ---


def copy_starts_at_latest() -> None:
    new_record = subscription_plan.new_record
    subscription_plan.new_record = lambda *arguments: replace(new_record(*arguments), start=Anchor.LATEST)


def report_under_an_old_id() -> None:
    find = TopicSubscriptions.find

    async def planted(self: TopicSubscriptions, shard: ServedShard, name: str, replication_id: int) -> Any:
        found = (await self.read()).listing.replicated.get(name)
        return await find(self, shard, name, replication_id if found is None else found.geo.replication_id)

    TopicSubscriptions.find = planted


def standby_expires_a_subscription() -> None:
    classify, deletion = UnusedSubscriptions._classify, ShadowRecords.deletion

    async def planted(self: UnusedSubscriptions, *arguments: Any) -> None:
        topics, geo = self._topics, SimpleNamespace(of_topic=lambda _: None)
        self._topics = SimpleNamespace(
            get=topics.get, keeping=topics.keeping, subscriptions=topics.subscriptions, geo=geo
        )
        try:
            await classify(self, *arguments)
        finally:
            self._topics = topics

    async def deleting(self: ShadowRecords, record: Any) -> Any:
        role = self._geo.of_topic(record.topic)
        if role is None or role.is_primary:
            return await deletion(self, record)
        return [], [Delete(self._keyspace.subscription(record.topic, record.name))]

    UnusedSubscriptions._classify, ShadowRecords.deletion = planted, deleting


def report_before_the_output() -> None:
    async def planted(*_: Any) -> None:
        pass

    TopicSubscriptions.await_outputs = planted


def report_passes_the_link() -> None:
    unreported = ack_report.unreported
    ack_report.unreported = lambda cursor, shadow, _: unreported(cursor, shadow, 1 << 62)


def report_is_applied_as_a_position() -> None:
    ack_receiver.ranges_of = lambda offsets: [(0, offsets.max() + 1)]


def child_reports_first() -> None:
    async def planted(*_: Any) -> bool:
        return False

    TopicSubscriptions.flush_ancestors = planted


def subscription_of_the_standby_is_ignored() -> None:
    exchanged = subscription_plan.Primary.exchanged

    def planted(primary: subscription_plan.Primary, theirs: Any, conflicts: Any) -> Any:
        known = {name: one for name, one in theirs.items() if name in primary.listing.replicated}
        return exchanged(primary, known, conflicts)

    subscription_plan.Primary.exchanged = planted


# --- the switch ---


def notify_before_storing() -> None:
    drain = Switching._drain

    async def planted(self: Switching, progress: Progress) -> bool:
        if is_ready := await drain(self, progress):
            await self._definitions.states.exchange(replace(progress.record, term=progress.record.term + 1))
        return is_ready

    Switching._drain = planted


def switch_does_not_wait() -> None:
    async def planted(*_: Any) -> str:
        return ""

    Draining._catch_up = planted


def status_trusts_a_new_coordinator() -> None:
    async def planted(_: KafkaServer) -> None:
        return None

    KafkaServer.review = planted


PLANTS: dict[str, Callable[[], None]] = {
    "echo to the origin": echo_to_the_origin,
    "frontier expires": frontier_expires,
    "diverged topic sends": diverged_topic_sends,
    "late piece enters a new topic": late_piece_enters_a_new_topic,
    "child does not wait": child_does_not_wait,
    "children inherit no frontier": children_inherit_no_frontier,
    "duplicate counts as new": duplicate_counts_as_new,
    "message before schema": message_before_schema,
    "copy starts at latest": copy_starts_at_latest,
    "report under an old id": report_under_an_old_id,
    "standby expires a subscription": standby_expires_a_subscription,
    "report before the output": report_before_the_output,
    "report passes the link": report_passes_the_link,
    "report is applied as a position": report_is_applied_as_a_position,
    "child reports first": child_reports_first,
    "subscription of the standby is ignored": subscription_of_the_standby_is_ignored,
    "notify before storing": notify_before_storing,
    "switch does not wait": switch_does_not_wait,
    "status trusts a new coordinator": status_trusts_a_new_coordinator,
}
