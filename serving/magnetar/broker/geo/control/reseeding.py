"""The admin handler that replaces the standby's copy of a topic.

The standby deletes its topic and creates it again. The new topic has a new origin, so the primary sends it all messages
that the primary still retains, and copies the replicated subscriptions again.
"""

from __future__ import annotations

from magnetar.broker.geo.callers import check_chosen
from magnetar.broker.geo.control.calls import refusing_without_peer
from magnetar.broker.geo.control.contents import contents_of
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.namespaces import enabled
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.stale_copies import why_orphaned
from magnetar.broker.geo.terms import state_of
from magnetar.catalog import layout
from magnetar.catalog.errors import operation_refused, too_many_changes, topic_name, topic_not_found
from magnetar.catalog.geo_records import StoredNamespace, namespace_of
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.records import TopicPurpose
from magnetar.metadata.store import Put, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.v1 import geo_admin_pb2 as pb
from magnetar.wire.names import schedule_of


class Reseeding:
    def __init__(self, parts: ControlParts, definitions: Definitions) -> None:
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
            if (response.discarded_messages or response.local_subscriptions) and not (
                request.accept_loss or request.dry_run
            ):
                raise operation_refused(
                    "reseeding deletes this cluster's copy of the topic, and the primary may not have all of it: save "
                    f"it with `magnetar read {topic} --output json`, then pass --accept-loss "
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
