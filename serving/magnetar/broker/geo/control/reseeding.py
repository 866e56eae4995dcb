"""The admin handler that replaces the standby's copy of a topic.

The standby deletes its topic and creates it again. The new topic has a new origin, so the primary sends it all messages
that the primary still retains, and copies the replicated subscriptions again. A former primary first sends its
cancellations, because the primary would otherwise publish the cancelled messages.
"""

import asyncio

from magnetar.broker.geo.callers import check_chosen
from magnetar.broker.geo.control.calls import refusing_without_peer
from magnetar.broker.geo.control.contents import contents_of
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.draining import Draining, shards_of
from magnetar.broker.geo.control.namespaces import enabled
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.stale_copies import why_orphaned
from magnetar.broker.geo.terms import state_of
from magnetar.catalog import layout
from magnetar.catalog.errors import operation_refused, too_many_changes, topic_name, topic_not_found
from magnetar.catalog.geo_records import StoredNamespace, namespace_of
from magnetar.catalog.geo_topics import why_stopped
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import Put, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.v1 import geo_admin_pb2 as pb
from magnetar.wire.names import schedule_of

CANCELLATIONS_S = 8.0
"""How long a reseed waits for the primary to confirm cancellations. A link that was down retries within this time."""

PAUSE_S = 0.2


class Reseeding:
    def __init__(self, parts: ControlParts, definitions: Definitions, draining: Draining) -> None:
        self._draining = draining
        self._parts = parts
        self._topics = parts.topics
        self._definitions = definitions

    @rpc("ReseedTopic", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def reseed(self, request: pb.ReseedTopicRequest, _context: Context) -> pb.ReseedTopicResponse:
        topic = topic_name(request.topic)
        stored, found = await self._checked(topic)
        response = pb.ReseedTopicResponse()
        if not found.record.deleting:
            response = await self._discarded(found)
            response.warnings.extend(await self._send_cancellations(found.record))
            has_loss = response.discarded_messages or response.local_subscriptions or response.warnings
            if has_loss and not (request.accept_loss or request.dry_run):
                effects = "".join(f"; {warning}" for warning in response.warnings)
                raise operation_refused(
                    "reseeding deletes this cluster's copy of the topic, and the primary may not have all of it"
                    f"{effects}: save the copy with `magnetar read {topic} --output json`, then pass --accept-loss "
                    f"(messages=`{response.discarded_messages}` bytes=`{response.discarded_bytes}` "
                    f"local_subscriptions=`{len(response.local_subscriptions)}`)"
                )
        if not request.dry_run:
            names = await self._definitions.topics.with_schedules([topic])
            await self._mark_deleting(stored, found)
            await self._parts.finish_deletion(topic)
            response.warnings.extend(await self._definitions.try_sync(stored.record.namespace, names))
        return response

    async def _checked(self, topic: str) -> tuple[StoredNamespace, StoredTopic]:
        """Checks that this cluster is the standby, and that the primary has a topic to copy or has lost it."""
        namespace = namespace_of(topic)
        before = await self._topics.geo.read(namespace)
        record = enabled(namespace, None if before is None else before.record)
        peer = await self._parts.connections.peer_of(record)
        with refusing_without_peer():
            await self._definitions.markers.verify(peer)
            check_chosen(await self._definitions.agree(record))
            stored = await self._definitions.stored(namespace)
            if enabled(namespace, stored.record).is_primary:
                raise operation_refused(
                    f"this cluster is the primary, whose copy is kept: run the command at {peer.name}, or fail over to "
                    f"that cluster first to keep its copy instead (topic=`{topic}`)"
                )
            state, theirs = await self._definitions.topics.one_of_peer(topic, peer)
        if state != state_of(stored.record):
            raise too_many_changes("namespace", namespace)
        if (found := await self._topics.find(topic)) is None:
            raise topic_not_found(topic)
        has_source = bool(why_orphaned(found.record, b"")) if theirs is None else theirs.is_included
        if not has_source or not found.record.geo.is_linked:
            raise operation_refused(
                "the topic is not replicated in both clusters, so nothing would replace it: see `magnetar geo status "
                f"{namespace}` (topic=`{topic}`)"
            )
        return stored, found

    async def _send_cancellations(self, topic: TopicRecord) -> list[str]:
        """Waits until the primary has the cancellations that would be discarded with the topic. Returns warnings.

        Raises RpcError if they are still unsent, unless the operator has chosen between two copies of the schedule.
        """
        found = await self._topics.find(
            topic.topic if topic.purpose is TopicPurpose.SCHEDULE else schedule_of(topic.topic)
        )
        if found is None or found.record.purpose is not TopicPurpose.SCHEDULE or found.record.is_hidden:
            return []
        schedule, time = found.record, asyncio.get_running_loop().time
        warning = f"the primary publishes any message that was cancelled only in this copy of {schedule.topic}"
        if why_stopped(schedule) or not schedule.geo.is_linked:
            return [warning]
        deadline = time() + CANCELLATIONS_S
        while (unsent := await self._draining.ask(shards_of([schedule]), pb.DRAIN_STEP_REPORT)) and time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_S)
        if unsent and schedule.topic != topic.topic:
            raise operation_refused(
                "the primary has not confirmed all cancellations of scheduled messages: try again when the link has "
                f"sent them, or discard them with `magnetar geo reseed {schedule.topic}` "
                f"(cause=`{min(unsent.values())}`)"
            )
        return [warning] if unsent else []

    async def _discarded(self, found: StoredTopic) -> pb.ReseedTopicResponse:
        """Counts the contents of the topic and of its schedule topic, which is deleted with it."""
        records = [found.record]
        schedule = await self._topics.find(schedule_of(found.record.topic))
        if schedule is not None and schedule.record.purpose is TopicPurpose.SCHEDULE and not schedule.record.is_hidden:
            records.append(schedule.record)
        counted = [await contents_of(self._parts, record) for record in records]
        subscriptions = await self._topics.subscriptions.all(found.record.topic)
        return pb.ReseedTopicResponse(
            discarded_messages=sum(one.messages for one in counted),
            discarded_bytes=sum(one.size_bytes for one in counted),
            local_subscriptions=[one.name for one in subscriptions if one.geo is None],
        )

    async def _mark_deleting(self, stored: StoredNamespace, found: StoredTopic) -> None:
        """Marks the topic for deletion, unless this cluster has become the primary or the topic has changed."""
        if not found.record.deleting:
            key = self._parts.keyspace.topic(found.record.topic)
            is_standby = self._topics.geo.is_unchanged(stored.record.namespace, stored)
            put = Put(key, encode_topic(layout.deleting(found.record)))
            if not (await self._parts.store.txn([is_standby, unchanged(key, found.mod_revision)], [put])).succeeded:
                raise too_many_changes("topic", found.record.topic)
