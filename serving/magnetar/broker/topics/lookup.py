"""Handles client requests, on any broker, to look up and watch a topic's layout and to register producer names."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from magnetar.broker.server.rejections import rejection_of
from magnetar.broker.server.similar_names import KnownTopicNames
from magnetar.broker.topics.following import FollowedLayouts, Listener
from magnetar.broker_api.publishing import COLUMN_BYTES_MAX
from magnetar.broker_api.size_limits import SizeLimits
from magnetar.catalog.companion_topics import Role
from magnetar.catalog.errors import RETRY_AFTER_MS, NameNotFound, checked_name, topic_name
from magnetar.catalog.geo_topics import check_claim
from magnetar.catalog.partitions import key_partitions, partition_shards
from magnetar.catalog.policy import rules_of
from magnetar.catalog.shard_history import why_foreign
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import Anchor, SubscriptionType, TopicPurpose, TopicRecord
from magnetar.node.authorization import Resource, Rule, requirement
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import AddressFor, Context, RpcError, ServerStream, invalid_argument, unavailable
from magnetar.placement.ownership import Ownership
from magnetar.shard.geo.producer_gate import refusal_of_topic
from magnetar.shard.scheduling.scheduler_task import PRODUCER_PREFIX
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.framing import message_field
from magnetar.wire.names import REDRIVE, schedule_of
from magnetar.wire.slots import SLOTS

FOLLOWERS_MAX = 20_000
"""Maximum number of `FollowLayouts` streams that one broker serves."""
LISTENERS_MAX = 1_000_000
"""Maximum number of followed topics, summed over all streams. Clients look further topics up when a request fails."""

LOOKUPS_MAX = 100
"""Maximum number of lookups in one call."""
LOOKUPS_S = 3.0
"""A call with several lookups responds after this time, so that one slow lookup does not make all of them time out."""
RESULTS_BYTES_MAX = 4 << 20

PUSHED_SHARDS_PER_S_MAX = 1_000_000
"""Rate limit on layout updates for one topic, in shard entries per second summed over all its watchers.

Every change of a shard's owner changes the layout, and a takeover causes hundreds of such changes. Changes that occur
between two updates are combined into the next update.
"""

BROKERS_SENT_MAX = 64
"""Maximum number of broker addresses sent with each layout."""

SHARED_SHARDS_MIN = 50
SHARED_S = 0.1
"""For a topic with at least SHARED_SHARDS_MIN shards, the encoded layout is cached this long or until it changes.

After a takeover all clients request the layout repeatedly, and encoding it for each request could take most of a
broker's time.
"""
SHARED_MAX = 100
"""Maximum number of cached layouts. When it is exceeded, the cache is cleared."""

_STALE = broker_pb2.ResolveResponse(stale=True).SerializeToString()


class Resolver:
    """Serves layout lookups, layout watches and producer registrations.

    Args:
        address: Returns the address of a shard's owner, or "" if it has none.
        brokers: Returns the addresses of all brokers.
        is_schedule: Returns whether a schedule topic with this name exists.
    """

    def __init__(
        self,
        *,
        topics: TopicCatalog,
        ownership: Ownership,
        address: Callable[[int], str],
        brokers: Callable[[], Sequence[str]],
        sizes: SizeLimits,
        is_schedule: Callable[[str], bool],
        names: KnownTopicNames,
        kafka_namespace: str,
        knows_finished: Callable[[], bool],
    ) -> None:
        self._knows_finished = knows_finished
        self._kafka_namespace = kafka_namespace
        self._names = names
        self._is_schedule = is_schedule
        self._sizes = sizes
        self._topics = topics
        self._ownership = ownership
        self._address = address
        self._brokers = brokers
        self._by_topic: defaultdict[str, dict[Listener, None]] = defaultdict(dict)
        self._listeners = 0
        self._followers: dict[FollowedLayouts, None] = {}
        self._watched: dict[str, TopicRecord] = {}
        """The newest record of each watched topic, shared by all watches of the topic.

        A copy for each watch would take gigabytes if thousands of clients watched a topic with hundreds of shards.
        """
        self._topic_of: dict[int, str] = {}
        """The topic of each shard that is listed in `_watched`."""
        self._shared: dict[tuple[str, AddressFor], tuple[int, float, bytes]] = {}
        """Maps a topic and the caller's port to the layout epoch, the expiry time and the encoded layout."""

    @rpc("Resolve", needs=Rule.TOPIC, changes=Changes.ROUTINE)
    async def resolve(self, request: broker_pb2.ResolveRequest, context: Context) -> bytes:
        """Returns a topic's layout, creating the topic if requested."""
        record = await self._look_up(request, context)
        is_stale = self._ownership.session is None and request.accepts_stale
        return self._encode_response(record, context) + (_STALE if is_stale else b"")

    @rpc("ResolveTopics", needs=Rule.TOPIC, changes=Changes.ROUTINE)
    async def resolve_topics(
        self, request: broker_pb2.ResolveTopicsRequest, context: Context
    ) -> broker_pb2.ResolveTopicsResponse:
        """Carries out several lookups concurrently, so that they can share their calls to the metadata store."""
        if len(request.lookups) > LOOKUPS_MAX:
            raise invalid_argument(f"a call has at most {LOOKUPS_MAX} lookups (lookups=`{len(request.lookups)}`)")
        if self._ownership.session is not None:
            self._ownership.require_session()  # This fails if the broker is stopping.
        tasks = [asyncio.create_task(self._result(lookup, context)) for lookup in request.lookups]
        try:
            finished = (await asyncio.wait(tasks, timeout=LOOKUPS_S))[0] if tasks else set()
        finally:
            for task in tasks:
                task.cancel()
        is_stale, size_bytes = self._ownership.session is None, 0
        response = broker_pb2.ResolveTopicsResponse(brokers=self._some_brokers(context), stale=is_stale)
        for task in tasks:
            result = response.results.add()
            outcome = task.result() if task in finished else None
            if isinstance(outcome, common_pb2.Error):
                result.error.CopyFrom(outcome)
            elif outcome is not None and size_bytes < RESULTS_BYTES_MAX:
                size_bytes += result.layout.MergeFromString(self._layout(outcome, context))
        return response

    async def _result(self, request: broker_pb2.ResolveRequest, context: Context) -> TopicRecord | common_pb2.Error:
        try:
            context.check(*requirement(Rule.TOPIC, request))
            return await self._look_up(request, context)
        except Exception as error:
            if (refused := rejection_of(error)) is None:
                raise
            return context.for_caller(refused).to_error()

    async def _look_up(self, request: broker_pb2.ResolveRequest, context: Context) -> TopicRecord:
        """Returns the record of the requested topic.

        The topic is created only if the caller may publish to it, because a client may request the creation of every
        topic that it reads, and a read permission must not create topics.
        """
        topic = topic_name(request.topic)
        if not request.accepts_stale or self._ownership.session is not None:
            self._ownership.require_session()
        role = _role(request)
        creates = request.create and context.allows(Rule.PRODUCE, Resource(topic))
        if creates:
            if request.for_reading:
                await self._topics.check_read(topic, self._kafka_namespace)
            may_change = partial(context.allows, Rule.ADMIN, Resource(topic))
            record = await self._topics.get_or_create(topic, role, may_change=may_change, caller=context.caller)
        elif request.previews_missing and context.allows(Rule.PRODUCE, Resource(topic)):
            with suppress(NameNotFound):
                return await self._topics.get(topic)
            return TopicRecord(topic, layout_epoch=0, shards=())
        else:
            record = await self._existing(topic, context)
        if request.position_shards and why_foreign(record, request.position_shards):
            record = (await self._topics.read(topic)).record  # The cached record may lack the newest shards.
            if problem := why_foreign(record, request.position_shards):
                raise invalid_argument(problem)
        is_stale = self._ownership.session is None and request.accepts_stale
        if creates and not is_stale and role is not None and role.purpose is TopicPurpose.DEAD_LETTERS:
            await self._keep_dead_letters(topic, context)
        if not is_stale:
            await self._sizes.load_source(record)
        return record

    async def _existing(self, topic: str, context: Context) -> TopicRecord:
        """Returns the topic's record. Never raises NameNotFound, for which `CallGuard` would search the store."""
        with suppress(NameNotFound):
            return await self._topics.get(topic)
        meant = self._names.similar(topic, lambda name: context.allows(Rule.DESCRIBE, Resource(name)))
        raise RpcError(common_pb2.ERROR_REASON_TOPIC_NOT_FOUND, NameNotFound(topic, meant=meant).message)

    async def _keep_dead_letters(self, topic: str, context: Context) -> None:
        """Creates the subscription that retains dead letters, on behalf of a caller that may only publish.

        A caller that may also consume creates this subscription itself.
        """
        if context.allows(Rule.CONSUME, Resource(topic, REDRIVE)):
            return
        if await self._topics.subscriptions.get(topic, REDRIVE) is None:
            try:
                await self._topics.subscriptions.create(topic, REDRIVE, SubscriptionType.STREAM, Anchor.UNFINISHED)
            except RpcError as refused:
                if refused.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                    raise

    @rpc("RegisterProducer", needs=Rule.PRODUCE, changes=Changes.ROUTINE)
    async def register_producer(
        self, request: broker_pb2.RegisterProducerRequest, _context: Context
    ) -> broker_pb2.RegisterProducerResponse:
        topic, name = topic_name(request.topic), checked_name("producer", request.name)
        newest_known = request.newest_known if request.HasField("newest_known") else None
        registered = await self._topics.producers.register(topic, name, newest_known)
        role, known = self._topics.geo.of_topic(topic), self._topics.known_layout(topic)
        is_standby = role is not None and not role.is_primary and (known is None or known.geo.is_linked)
        return broker_pb2.RegisterProducerResponse(
            producer_id=registered.producer_id,
            epoch=registered.epoch,
            outdated=not registered.taken,
            is_standby=is_standby,
            has_scheduled=registered.taken and await self._has_scheduled(topic, name),
        )

    async def _has_scheduled(self, topic: str, name: str) -> bool:
        """A scheduler has two separate producers with one name, which must not fence each other."""
        if name.startswith(PRODUCER_PREFIX) or not self._is_schedule(schedule_of(topic)):
            return False
        return await self._topics.producers.may_have_had(schedule_of(topic), name)

    @rpc("ClaimTopic", needs=Rule.PRODUCE, changes=Changes.REPORTED)
    async def claim_topic(
        self, request: broker_pb2.ClaimTopicRequest, context: Context
    ) -> broker_pb2.ClaimTopicResponse:
        topic = topic_name(request.topic)
        if (namespace := self._topics.geo.of_topic(topic)) is not None:
            # A claim at the standby would hold back the messages from the primary.
            check_claim(await self._topics.get(topic), namespace)
            await self._topics.geo.confirm_standby(topic)
            if (refused := refusal_of_topic(self._topics, topic)) is not None:
                raise refused
        was_shared = False

        def check_admin() -> None:
            nonlocal was_shared
            context.check(Rule.ADMIN, Resource(topic))
            was_shared = True

        with context.auditing(request, only_if=lambda: was_shared):
            change = await self._topics.exclusivity.claim(topic, request.newest_known, check_admin)
            was_shared = was_shared and not change.is_outdated
        return broker_pb2.ClaimTopicResponse(epoch=change.epoch, outdated=change.is_outdated)

    @rpc("FollowLayouts", needs=Rule.TOPIC, changes=Changes.NOTHING)
    async def follow_layouts(self, stream: ServerStream) -> None:
        """Sends the layouts of the client's topics until the client leaves or this broker loses its session."""
        if len(self._followers) >= FOLLOWERS_MAX:
            raise unavailable(
                f"this broker has reached its limit of {FOLLOWERS_MAX} streams of layouts: use another broker",
                retry_after_ms=RETRY_AFTER_MS,
            )
        follower = FollowedLayouts(self, self._topics, stream)
        self._followers[follower] = None
        try:
            await follower.run()
        finally:
            del self._followers[follower]

    @property
    def has_room(self) -> bool:
        """Whether a stream may follow another topic."""
        return self._listeners < LISTENERS_MAX

    def add_listener(self, topic: str, listener: Listener) -> None:
        self._listeners += listener not in self._by_topic[topic]
        self._by_topic[topic][listener] = None

    def remove_listener(self, topic: str, listener: Listener) -> None:
        self._listeners -= 1
        del self._by_topic[topic][listener]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
            self._forget_shards(topic)

    def layout_to_push(self, record: TopicRecord, context: Context) -> bytes:
        """Returns the encoded layout of a topic that has listeners. They are notified when its owners change."""
        self._watch_shards(record)
        return self._layout(record, context)

    def push_pause_s(self, record: TopicRecord) -> float:
        """Returns how long a stream must wait after it has sent this layout. See PUSHED_SHARDS_PER_S_MAX."""
        return len(self._by_topic[record.topic]) * len(record.shards) / PUSHED_SHARDS_PER_S_MAX

    def describe_brokers(self, context: Context) -> bytes:
        """Returns a FollowLayoutsResponse with the brokers. Raises RpcError if this broker has no usable session."""
        self._ownership.require_session()
        me = self._ownership.me
        address = context.address_for(me.address) if me is not None else ""
        return broker_pb2.FollowLayoutsResponse(
            brokers=self._some_brokers(context), address=address
        ).SerializeToString()

    def topic_changed(self, topic: str) -> None:
        self._shared.clear()
        self._notify(topic)

    def owners_changed(self, shards: Iterable[int]) -> None:
        self._shared.clear()
        for topic in dict.fromkeys(self._topic_of[shard] for shard in shards if shard in self._topic_of):
            self._notify(topic)

    def brokers_changed(self) -> None:
        self._shared.clear()
        for follower in self._followers:
            follower.wake()

    def everything_changed(self) -> None:
        """Makes every watch recheck its layout, because changes may have been missed or the session was lost."""
        self.brokers_changed()
        for topic in self._by_topic:
            self._notify(topic)

    def _notify(self, topic: str) -> None:
        for listener in self._by_topic.get(topic, ()):
            listener(topic)

    def _some_brokers(self, context: Context) -> list[str]:
        """Returns the addresses of some brokers that this caller can reach."""
        return sorted(filter(None, map(context.address_for, self._brokers())))[:BROKERS_SENT_MAX]

    def _watch_shards(self, record: TopicRecord) -> None:
        """Tracks the topic's shards, so that a change of their owners notifies all watchers of the topic."""
        known = self._watched.get(record.topic)
        if known is not None and known.created_us == record.created_us and known.layout_epoch >= record.layout_epoch:
            return
        self._forget_shards(record.topic)
        self._watched[record.topic] = record
        self._topic_of.update((shard.shard_id, record.topic) for shard in record.shards)

    def _forget_shards(self, topic: str) -> None:
        record = self._watched.pop(topic, None)
        for shard in () if record is None else record.shards:
            del self._topic_of[shard.shard_id]

    def _encode_response(self, record: TopicRecord, context: Context) -> bytes:
        """Returns an encoded ResolveResponse."""
        brokers = broker_pb2.ResolveResponse(brokers=self._some_brokers(context)).SerializeToString()
        layout = message_field(broker_pb2.ResolveResponse.LAYOUT_FIELD_NUMBER, [self._layout(record, context)])
        return b"".join([*layout, brokers])

    def _layout(self, record: TopicRecord, context: Context) -> bytes:
        if len(record.shards) < SHARED_SHARDS_MIN:
            return self._made(record, context)
        key, now = (record.topic, context.address_for), asyncio.get_running_loop().time()
        epoch, sent_until, layout = self._shared.get(key, (0, 0.0, b""))
        if epoch != record.layout_epoch or now >= sent_until:
            layout = self._made(record, context)
            if len(self._shared) >= SHARED_MAX:
                self._shared.clear()
            self._shared[key] = record.layout_epoch, now + SHARED_S, layout
        return layout

    def _made(self, record: TopicRecord, context: Context) -> bytes:
        size_bytes_max = self._sizes.of(record)
        layout = broker_pb2.Layout(
            topic=record.topic,
            epoch=record.layout_epoch,
            created_us=record.created_us,
            requires_keys=rules_of(record, self._topics.policies.known).compaction is not None,
            knows_finished=self._knows_finished(),
            has_partitions=bool(record.partitions),
            has_pulsar_keys=record.has_pulsar_keys,
            key_partitions=key_partitions(record),
            partition_shards=partition_shards(record) if record.partitions else (),
            batch_bytes_max=size_bytes_max,
            message_bytes_max=size_bytes_max + COLUMN_BYTES_MAX,
            shards=[
                broker_pb2.ShardLocation(
                    shard_id=shard.shard_id,
                    first_slot=SLOTS if shard.added else shard.first_slot,  # No slot leads to an added shard.
                    last_slot=shard.last_slot,
                    state=shard.state.value,  # type: ignore[arg-type]  # same numbers
                    parents=shard.parents,
                    owner=context.address_for(self._address(shard.shard_id)),
                )
                for shard in record.shards
            ],
        )
        return layout.SerializeToString()


def _role(request: broker_pb2.ResolveRequest) -> Role | None:
    """Returns the requested purpose of a companion topic, or None. Raises RpcError(INVALID_ARGUMENT)."""
    if not request.purpose:
        return None
    try:
        purpose = TopicPurpose(request.purpose)
    except ValueError:
        raise invalid_argument(
            f"this broker does not support the requested topic purpose: upgrade it (purpose=`{request.purpose}`)"
        ) from None
    return Role(purpose, topic_name(request.source))
