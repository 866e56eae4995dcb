"""Clients ask any broker where a topic's shards are, watch that, and register the names of producers."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from magnetar.catalog.companion_topics import Role
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, topic_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import Anchor, SubscriptionType, TopicPurpose, TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import AddressFor, Context, RpcError, ServerStream, invalid_argument, parse, unavailable
from magnetar.placement.ownership import Ownership
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.framing import message_field
from magnetar.wire.names import REDRIVE

WATCHES_MAX = 10_000
"""Layout watches that one broker serves."""

PUSHED_SHARDS_PER_S_MAX = 1_000_000
"""In all layouts of a topic together that are sent to those who watch it. Each new owner of a shard changes the layout,
and a takeover has hundreds. What changes until the next one is sent goes with it."""

BROKERS_SENT_MAX = 64
"""Addresses of brokers that are sent with each layout."""

SHARED_SHARDS_MIN = 50
SHARED_S = 0.1
"""Clients that ask at about the same time share the layout of a topic with so many shards, until a change is reported.
After a takeover all of them ask, again and again: a new one for each could take most of a broker's time."""
SHARED_MAX = 100
"""Layouts that are kept for others. Beyond that all are dropped."""


class Resolver:
    """`address` returns the address of a shard's owner, empty if it has none; `brokers` those of all brokers."""

    def __init__(
        self,
        topics: TopicCatalog,
        ownership: Ownership,
        address: Callable[[int], str],
        brokers: Callable[[], Sequence[str]],
    ) -> None:
        self._topics = topics
        self._ownership = ownership
        self._address = address
        self._brokers = brokers
        self._by_topic: defaultdict[str, dict[asyncio.Event, None]] = defaultdict(dict)
        self._watched: dict[str, TopicRecord] = {}
        """The newest records of the watched topics. With an entry for each watch and shard, thousands of clients of a
        topic with hundreds of shards would take gigabytes."""
        self._topic_of: dict[int, str] = {}
        """The topics of the shards in these records."""
        self._watches = 0
        self._shared: dict[tuple[str, AddressFor], tuple[int, float, bytes]] = {}
        """By topic and the port of the caller: epoch, until when it may be sent, and the layout."""

    async def resolve(self, data: bytes, context: Context) -> bytes:
        """Callers who may not publish create no topic: released clients ask for the creation of all that they read."""
        request = parse(broker_pb2.ResolveRequest, data)
        topic = topic_name(request.topic)
        self._ownership.require_session()
        role = _role(request)
        creates = request.create and context.allows(Rule.PRODUCE, Resource(topic))
        if creates:
            may_change = partial(context.allows, Rule.ADMIN, Resource(topic))
            record = await self._topics.get_or_create(topic, role, may_change=may_change)
        else:
            record = await self._topics.get(topic)
        if creates and role is not None and role.purpose is TopicPurpose.DEAD_LETTERS:
            await self._keep_dead_letters(topic, context)
        return self._response(record, context)

    async def _keep_dead_letters(self, topic: str, context: Context) -> None:
        """Those who may also consume there create the subscription themselves. Others may publish, and no more."""
        if context.allows(Rule.CONSUME, Resource(topic, REDRIVE)):
            return
        if await self._topics.subscriptions.get(topic, REDRIVE) is None:
            try:
                await self._topics.subscriptions.create(topic, REDRIVE, SubscriptionType.STREAM, Anchor.EARLIEST)
            except RpcError as refused:
                if refused.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                    raise

    async def register_producer(self, data: bytes, _context: Context) -> bytes:
        request = parse(broker_pb2.RegisterProducerRequest, data)
        topic, name = topic_name(request.topic), checked_name("producer", request.name)
        newest_known = request.newest_known if request.HasField("newest_known") else None
        registered = await self._topics.producers.register(topic, name, newest_known)
        return broker_pb2.RegisterProducerResponse(
            producer_id=registered.producer_id, epoch=registered.epoch, outdated=not registered.taken
        ).SerializeToString()

    async def watch_layout(self, data: bytes, stream: ServerStream) -> None:
        """Sends the layout, and again after each change, until the client leaves or the topic is deleted."""
        topic = topic_name(parse(broker_pb2.WatchLayoutRequest, data).topic)
        if self._watches >= WATCHES_MAX:
            raise unavailable(
                f"this broker has {WATCHES_MAX} layout watches: use another one", retry_after_ms=RETRY_AFTER_MS
            )
        changed = asyncio.Event()
        self._watches += 1
        self._by_topic[topic][changed] = None
        try:
            sent = 0
            while True:
                changed.clear()
                self._ownership.require_session()
                record = await self._topics.get(topic)
                self._watch_shards(record)
                before, sent = sent, await self._send_new(record, stream, sent)
                if sent != before:
                    watches = len(self._by_topic[topic])
                    await asyncio.sleep(watches * len(record.shards) / PUSHED_SHARDS_PER_S_MAX)
                await changed.wait()
        finally:
            self._watches -= 1
            del self._by_topic[topic][changed]
            if not self._by_topic[topic]:
                del self._by_topic[topic]
                self._forget_shards(topic)

    def topic_changed(self, topic: str) -> None:
        self._shared.clear()
        for changed in self._by_topic.get(topic, ()):
            changed.set()

    def owners_changed(self, shards: Iterable[int]) -> None:
        self._shared.clear()
        for topic in {self._topic_of[shard] for shard in shards if shard in self._topic_of}:
            for changed in self._by_topic[topic]:
                changed.set()

    def everything_changed(self) -> None:
        """Every watch checks its layout again: changes may have been missed, or the session is lost."""
        self._shared.clear()
        for watches in self._by_topic.values():
            for changed in watches:
                changed.set()

    def _some_brokers(self, context: Context) -> list[str]:
        """Brokers that this caller can reach."""
        return sorted(filter(None, map(context.address_for, self._brokers())))[:BROKERS_SENT_MAX]

    async def _send_new(self, record: TopicRecord, stream: ServerStream, sent: int) -> int:
        """`sent`: the hash of the last answer. Returns that of this one: a copy for each client would take much."""
        response = self._response(record, stream)
        if hash(response) != sent:
            await stream.write(response)
        return hash(response)

    def _watch_shards(self, record: TopicRecord) -> None:
        """Changes of their owners concern all who watch the topic."""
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

    def _response(self, record: TopicRecord, context: Context) -> bytes:
        """A ResolveResponse, and a WatchLayoutResponse too: they have the same fields."""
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
        layout = broker_pb2.Layout(
            topic=record.topic,
            epoch=record.layout_epoch,
            created_us=record.created_us,
            shards=[
                broker_pb2.ShardLocation(
                    shard_id=shard.shard_id,
                    first_slot=shard.first_slot,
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
    """Raises Refused(INVALID_ARGUMENT)."""
    if not request.purpose:
        return None
    try:
        purpose = TopicPurpose(request.purpose)
    except ValueError:
        raise invalid_argument(
            f"this broker does not know what the topic is for: upgrade it purpose=`{request.purpose}`"
        ) from None
    return Role(purpose, topic_name(request.source))
