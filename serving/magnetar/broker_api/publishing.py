"""Admits producers and their batches to shards.

1. A protocol calls `prepare`, and then opens its producer with `ServedShard.open_producer`.
2. It gets a permit for each batch from `admission`: with `check`, and if that fails with `wait`.
3. It checks the batch's sequence numbers in the shard's producer table, calls `admit` for a new batch, and appends it
   with `ServedShard.push`. Nothing may yield to the event loop between these three calls.
4. It ends the permit, whether or not it has appended the batch.
"""

import itertools

from magnetar.auth.authorizer import AccessView
from magnetar.broker_api.admission import Admission
from magnetar.broker_api.idempotency import IdempotencyKeys
from magnetar.broker_api.lookup import Client, Lookup
from magnetar.broker_api.size_limits import SizeLimits
from magnetar.catalog.errors import checked_name, topic_name
from magnetar.catalog.partitions import key_partitions
from magnetar.catalog.producer_names import named_producer_id
from magnetar.catalog.topics import TopicCatalog
from magnetar.node.authorization import Caller, Resource, Rule
from magnetar.node.rpc import RpcError, invalid_argument, malformed, unavailable
from magnetar.rpc.message_sizes import ORDINARY_BATCH_BYTES, ORDINARY_BODY_BYTES
from magnetar.shard.producers.budget import ByteBudget
from magnetar.shard.producers.dedup import PRODUCER_ID_BYTES
from magnetar.shard.scheduling.scheduler_task import PRODUCER_PREFIX, SchedulerTask
from magnetar.shard.shard import ServedShard, check_tag, fenced
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.batch import (
    KAFKA_HASH,
    KEY_HASH,
    PULSAR,
    BatchBody,
    BatchHeader,
    MalformedBatch,
    extension_of,
    only_subscription,
)

QUOTA_RETRY_MS = 1_000

COLUMN_BYTES_MAX = 64 << 10
"""The bytes that a message's encoding may take in addition to its payload, key and properties."""


class Publishing:
    """Follows the steps in the module docstring.

    Attributes:
        idempotency: Admits a new batch that has idempotency keys, after `admit` and directly before it is appended.
        next_opening: Returns a number that orders the requests to open producers and consumers on this broker.
    """

    def __init__(
        self,
        lookup: Lookup,
        topics: TopicCatalog,
        access: AccessView,
        budget: ByteBudget,
        sizes: SizeLimits,
        idempotency: IdempotencyKeys,
    ) -> None:
        self.idempotency = idempotency
        self._lookup, self._topics, self._access = lookup, topics, access
        self._budget = budget
        self.sizes = sizes
        self.admission = Admission(budget)
        self.turns = self.admission.turns
        self.next_opening = itertools.count(1).__next__

    @property
    def max_message_bytes(self) -> int:
        """The size limit of topics whose policy does not raise it."""
        return self.sizes.default_bytes

    def window_bytes(self, least_bytes: int, most_bytes: int) -> int:
        """Returns the bytes that each producer may have in flight, between a minimum and a maximum."""
        return self._budget.share(least_bytes, most_bytes)

    async def prepare(self, client: Client, request: broker_pb2.OpenProducer) -> ServedShard:
        """Returns the shard once the client may open this producer at it. Raises RpcError or MetadataError."""
        topic = topic_name(request.topic)
        client.check(Rule.PRODUCE, Resource(topic))
        _check_producer(topic, request)
        shard = await self._lookup.shard(topic, request.shard_id)
        if request.name and not shard.producers.knows(request.producer_id, request.epoch):
            await self._check_epoch(topic, request, shard)
        if not request.knows_key_partitions:
            await self._topics.get(topic)  # `check_older_client` needs the record.
        await self.sizes.load_source(self._topics.known_layout(topic))
        await shard.may_open_producers(request.exclusive_epoch)
        client.check(Rule.PRODUCE, Resource(topic))  # Permissions may have changed during the wait.
        return shard

    async def _check_epoch(self, topic: str, request: broker_pb2.OpenProducer, shard: ServedShard) -> None:
        """Checks that the request has the newest epoch of its producer name.

        From then on, this owner and all later owners reject lower epochs. After a takeover, the shard's producer table
        (its deduplication state) has the epochs of stored batches. It lacks the epoch of a producer that connected to
        the previous owner but stored nothing. The steps are therefore:

        1. The broker takes over the shard, which creates the producer table.
        2. The broker reads the record of the producer name and rejects a connection that has already been replaced.
        3. The broker reads the shard's owner. Otherwise, a broker that had been replaced without noticing would open
           the new connection while the old connection continues on the next owner.

        Step 2 must precede step 3. Together they show that the epoch was registered while this broker still owned the
        shard. A later owner has not checked any epoch yet, so it reads the name's record too, finds this epoch or a
        newer one, and rejects the older connection.

        The check is needed only once per epoch. It is skipped if this broker has already opened a producer with this
        epoch, either on this shard or on a parent shard that this broker then split or merged. If the metadata store
        does not respond, the client retries.
        """
        newest = await self._topics.producers.epoch(topic, request.name)
        is_forgotten = not newest and await self._topics.producers.may_be_forgotten(topic, request.epoch)
        if newest < request.epoch and not is_forgotten:
            raise invalid_argument(
                "the producer's name is not registered, possibly because its topic was deleted and recreated: open "
                f"the producer again (producer=`{request.name}`)"
            )
        if newest > request.epoch:
            raise fenced(f"a newer connection uses this producer (producer=`{request.name}` epoch=`{newest}`)")
        await shard.check_owned()

    def is_scheduler(self, caller: Caller, producer: str) -> bool:
        """Returns whether this is a broker's producer of due messages.

        Rate limits do not apply to such messages, because they were counted when they were scheduled.

        While access is not enforced, brokers may be anonymous, so a client could pose as one. This is harmless, because
        any client can then remove its own limits anyway.
        """
        return producer.startswith(PRODUCER_PREFIX) and (caller.principal == "broker" or not self._access.is_enforced)

    def check_batch(
        self, shard: ServedShard, header: BatchHeader, data: bytes, is_scheduler: bool = False
    ) -> RpcError | None:
        """Returns why the shard can never store this batch of the native format, or None."""
        if header.first_sequence <= header.previous:
            return malformed(
                "the batch's sequence numbers overlap those of the producer's previous batch "
                f"(previous=`{header.previous}` first=`{header.first_sequence}`)"
            )
        if header.min_slot < shard.first_slot or header.max_slot > shard.last_slot:
            return RpcError(
                common_pb2.ERROR_REASON_WRONG_SHARD,
                "the batch has slots outside its shard: resolve the topic again and regroup the messages "
                f"(shard=`{shard.shard_id}` slots=`{header.min_slot}-{header.max_slot}`)",
            )
        limit = self.sizes.default_bytes
        if header.length > limit or header.body_size > limit:
            limit = self.sizes.accepted(shard.topic, header.body_size, is_scheduler=is_scheduler)
            if _exceeds(header, limit):
                return RpcError(
                    common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE,
                    "the batch is too large: send smaller messages, or raise the topic's policy max_message_bytes "
                    f"(bytes=`{header.length}` uncompressed=`{header.body_size}` messages=`{header.count}` "
                    f"max=`{limit}`)",
                )
        if (
            not shard.has_native_keys
            and header.keyed
            and not extension_of(data, PULSAR)
            and extension_of(data, KEY_HASH) in (b"", KAFKA_HASH)
        ):
            shard.has_native_keys = True
        return None if shard.log.keeping.compaction is None else _check_keys(shard.topic, header, data)

    def check_older_client(self, shard: ServedShard, header: BatchHeader, data: bytes) -> RpcError | None:
        """Returns why the shard cannot store this batch of a client that places all keys by their slots, or None."""
        if not header.keyed:
            return None
        if (record := self._topics.known_layout(shard.topic)) is None:
            return unavailable(f"the topic's record is being read: try again (topic=`{shard.topic}`)")
        if not key_partitions(record) or extension_of(data, KEY_HASH):
            return None
        try:
            if all(key is None for key in BatchBody(data, header).keys or ()):
                return None
        except MalformedBatch as error:
            return malformed(str(error))
        return invalid_argument(
            "this client would send keys to other partitions than Kafka's clients and newer ones do: upgrade it to "
            "0.7.0 or later, or use a topic that is created with 1, 2, 4, 8, 16, 32 or 64 partitions "
            f"(topic=`{shard.topic}` partitions=`{record.partitions}`)"
        )

    def admit(self, shard: ServedShard, producer_id: bytes, tag: bytes) -> RpcError | None:
        """Returns why the shard cannot take a new batch now, or None. `tag` is that of its transaction, or empty."""
        if (over_quota := shard.quota.admit()) is not None:
            return over_quota
        scheduler = shard.work.get(SchedulerTask)
        if isinstance(scheduler, SchedulerTask) and (problem := scheduler.why_full(producer_id)):
            return RpcError(common_pb2.ERROR_REASON_QUOTA_EXCEEDED, problem, retry_after_ms=QUOTA_RETRY_MS)
        return (check_tag(tag) or shard.check_transaction(tag)) if tag else None


def _exceeds(header: BatchHeader, limit: int) -> bool:
    if header.count > 1:
        return header.length > limit or header.body_size > ORDINARY_BODY_BYTES
    encoded_bytes_max = max(ORDINARY_BATCH_BYTES, limit + limit // 64)  # Compression makes random data larger.
    return header.body_size > limit + COLUMN_BYTES_MAX or header.length > encoded_bytes_max


def _check_producer(topic: str, request: broker_pb2.OpenProducer) -> None:
    if len(request.producer_id) != PRODUCER_ID_BYTES:
        raise invalid_argument(
            f"a producer id must have {PRODUCER_ID_BYTES} bytes (bytes=`{len(request.producer_id)}`)"
        )
    if not request.name:
        if request.epoch != 0:
            raise invalid_argument(f"a producer without a name must have epoch 0 (epoch=`{request.epoch}`)")
        return
    checked_name("producer", request.name)
    if request.epoch == 0 or request.producer_id != named_producer_id(topic, request.name):
        raise invalid_argument(
            f"a named producer must use the id and epoch of its registration (producer=`{request.name}`)"
        )


def _check_keys(topic: str, header: BatchHeader, data: bytes) -> RpcError | None:
    """Returns the error for a batch that a compacted topic cannot store, or None."""
    try:
        keys = BatchBody(data, header).keys
    except MalformedBatch as error:
        return malformed(str(error))
    if (keys is None or None in keys) and not only_subscription(data, header.count):
        return invalid_argument(f"a compacted topic accepts only messages with a key: pass key= (topic=`{topic}`)")
    return None
