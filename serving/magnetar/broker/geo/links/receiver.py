"""Handles the calls with which the peer copies messages to this cluster."""

from collections.abc import Iterator, Sequence
from functools import partial

from magnetar.broker.compaction.key_listing import KeyListing
from magnetar.broker.geo.callers import PeerCallers
from magnetar.broker.geo.links.merged_keys import MergedKeys
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import RETRY_AFTER_MS, geo_conflict, topic_name
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.geo_topics import topic_origin, why_stopped
from magnetar.catalog.layout import open_shards, shard_of
from magnetar.catalog.partitions import partition_shards
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.shard.exclusive_access import ProducerExcluded
from magnetar.shard.geo import identity
from magnetar.shard.geo.incoming import Piece, parse_piece
from magnetar.shard.producers.frontier import Frontiers, OriginStep
from magnetar.shard.producers.snapshot import step_to_message
from magnetar.shard.shard import ServedShard
from magnetar.v1 import geo_pb2 as pb
from magnetar.wire.batch import MalformedBatch
from magnetar.wire.replicated import SHARD_ID_BITS

Request = pb.ReplicateRequest | pb.ResolveCopyRequest


class Receiver:
    """Stores the peer's messages in this broker's shards.

    Each request names the origins of both topics. A request for a topic that has since been recreated is refused,
    because its positions would make the new topic skip all earlier messages.
    """

    def __init__(self, topics: TopicCatalog, owners: ShardOwners, callers: PeerCallers) -> None:
        self._topics = topics
        self._owners = owners
        self._callers = callers
        self._merged_keys = MergedKeys(topics, KeyListing(owners))

    @rpc("ResolveCopy", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def _resolve(self, request: pb.ResolveCopyRequest, _context: Context) -> pb.ResolveCopyResponse:
        topic = topic_name(request.topic)
        await self._callers.admit(namespace_of(topic), request.sender)
        record = await self._paired(await self._topics.get(topic), request)
        shards = {shard.shard_id: shard for shard in record.shards}
        response = pb.ResolveCopyResponse(partitions=record.partitions)
        for shard_id in partition_shards(record) if record.partitions else open_shards(record):
            shard = shards[shard_id]
            response.shards.add(shard_id=shard_id, first_slot=shard.first_slot, last_slot=shard.last_slot)
        return response

    @rpc("Replicate", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def _replicate(self, request: pb.ReplicateRequest, _context: Context) -> pb.ReplicateResponse:
        topic = topic_name(request.topic)
        namespace = await self._callers.admit(namespace_of(topic), request.sender)
        # Shard ids are never reused, so a record that has both the shard and the origin describes the right topic.
        record = await self._paired(await self._topics.layout_with(topic, request.shard_id), request)
        shard = await self._owners.find_here(topic, request.shard_id)
        if shard_of(record, shard.shard_id) is None:
            raise unavailable(f"the topic has changed: try again (topic=`{topic}`)", retry_after_ms=RETRY_AFTER_MS)
        pieces = _parsed(request, shard)
        if record.geo.archived_us:
            # The peer returns the archive's copies from other origins, for which this topic has no frontiers.
            pieces = [piece for piece in pieces if piece.source.origin == request.origin]
        if 0 < request.source_shard_id < 1 << SHARD_ID_BITS:
            periodic = set(request.periodic_positions)
            pieces = list(identity.identified(pieces, record, request.origin, request.source_shard_id, periodic))
        known_end = _known_end(pieces, request.origin, shard.producers.frontiers)
        try:
            is_complete = await self._store(namespace, record, shard, pieces)
        except ProducerExcluded:
            raise geo_conflict(
                "the topic has an exclusive producer there, so the unsent messages are held back: to append them after "
                f"that producer's messages, run `magnetar topics share {topic}` there"
            ) from None
        except RpcError as refused:
            if not refused.owner:
                raise
            # The pieces may be stored. A sender that followed the redirect would find them in the next owner's
            # `known_end` before it counts them as sent, and would conclude that its own cluster was rolled back.
            raise RpcError(refused.reason, refused.message) from None
        steps = map(step_to_message, _steps_of(pieces, shard.producers.frontiers))
        response = pb.ReplicateResponse(
            is_complete=is_complete, frontiers=steps, term=namespace.term, known_end=known_end
        )
        return await self._callers.stamped(request.sender, response)

    async def _paired(self, record: TopicRecord, request: Request) -> TopicRecord:
        """Returns the topic's record if it admits the request. A cached record is read again before it refuses."""
        instance = await self._topics.geo.instance()
        if _refusal(record, instance, request) is not None:
            record = (await self._topics.read(record.topic)).record
        if (refused := _refusal(record, instance, request)) is not None:
            raise refused
        return record

    async def _store(
        self, namespace: GeoNamespace, record: TopicRecord, shard: ServedShard, pieces: Sequence[Piece]
    ) -> bool:
        """Stores the pieces, and returns whether the shard has all of them."""
        is_merge = namespace.is_primary and not (namespace.is_failover or namespace.merges)
        if is_merge and record.policy.keeping.compacts:
            new = shard.incoming.plan(pieces, shard.producers.frontiers).new
            if new and await self._merged_keys.check(record, shard, new):
                is_complete = await shard.store_pieces(pieces, lambda: None)
                await self._merged_keys.check(record, shard, new)  # Producers may have published since the first check.
                return is_complete
        return await shard.store_pieces(pieces, partial(self._check_compaction, shard))

    def _check_compaction(self, shard: ServedShard) -> None:
        """Refuses new messages for a compacted topic of the primary, where they would supersede newer values."""
        namespace = self._topics.geo.of_topic(shard.topic)
        if namespace is None:
            raise unavailable(f"the namespace is no longer replicated (topic=`{shard.topic}`)")
        takes_producers = namespace.is_primary or namespace.mode is GeoMode.ACTIVE_ACTIVE
        rules = self._topics.known_retention(shard.topic) or shard.log.keeping
        if rules.compaction is not None and takes_producers and not namespace.merges:
            raise geo_conflict(
                "the standby has messages that the primary lacks, and they would supersede newer values in the "
                f"compacted topic: accept that with `magnetar geo resume {namespace.namespace} --merge` at the "
                f"primary, or discard them with `magnetar geo reseed {shard.topic}` at the standby"
            )


def _refusal(record: TopicRecord, instance: str, request: Request) -> RpcError | None:
    if conflict := why_stopped(record):
        return geo_conflict(f"the topic is stopped there: {conflict}")
    if (request.target_origin, request.origin) != (topic_origin(instance, record), record.geo.peer_origin):
        return unavailable(
            "the topic there is not paired with this topic, because it is new, was recreated or is no longer "
            f"replicated: wait, or see `magnetar geo status` there (topic=`{record.topic}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )
    return None


def _known_end(pieces: Sequence[Piece], origin: bytes, frontiers: Frontiers) -> int:
    """Returns the highest stored position of an origin in the slots that the pieces from that origin have."""
    ranges = {(one.source.first_slot, one.source.last_slot) for one in pieces if one.source.origin == origin}
    return max((step.end for slots in ranges for step in frontiers.of(origin).steps(*slots)), default=0)


def _steps_of(pieces: Sequence[Piece], frontiers: Frontiers) -> Iterator[OriginStep]:
    """Yields the steps of the frontiers in the slots and for the origins that the pieces have."""
    first_slot = min((piece.source.first_slot for piece in pieces), default=0)
    last_slot = max((piece.source.last_slot for piece in pieces), default=0)
    for origin in dict.fromkeys(piece.source.origin for piece in pieces):
        yield from (OriginStep(origin, step) for step in frontiers.of(origin).steps(first_slot, last_slot))


def _parsed(request: pb.ReplicateRequest, shard: ServedShard) -> list[Piece]:
    """Returns the request's pieces. Raises RpcError(GEO_CONFLICT), because leaving one out would lose messages."""
    try:
        pieces = [parse_piece(data, shard.first_slot, shard.last_slot) for data in request.batches[:]]
        if any(piece.source.origin == request.target_origin for piece in pieces):
            raise MalformedBatch("the batch was published to this very topic")
    except MalformedBatch as error:
        raise geo_conflict(
            f"a batch was rejected, because {error}: check that both clusters run the same version "
            f"(topic=`{shard.topic}`)"
        ) from None
    return pieces
