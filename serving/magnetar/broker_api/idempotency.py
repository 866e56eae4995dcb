"""Decides whether the messages of a batch repeat earlier ones, and looks after the idempotency keys of served shards.

1. A batch whose keys are all new is appended at once. For any other batch, the protocol stops reading from the
   producer, awaits `repeats`, and has the client resend the batch without those messages. A repeat with another
   payload is not stored either. It is marked, and the client raises an error for it.
2. Keys are forgotten only when they have left the topic's window. At the limit, new keys are refused instead.
3. A child fetches the keys of its slots from its sealed parents, stores them, and then tells the parents so. A parent
   keeps its keys, and is not retired, until all its children have done that or the keys have left the window. A parent
   that is missing from the layout therefore has nothing to fetch.
4. The key of a scheduled message is durably marked before the message is cancelled, also in the shards that have
   inherited it. The cursor cannot tell a cancelled message from a published one, so a repeat would be confirmed.

A shard that has never seen an idempotency key has neither a table nor a task.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice

from pyroaring import BitMap64

from magnetar.catalog.layout import shard_of
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.records import RetentionPolicy, TopicPurpose, TopicRecord
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.metrics import IdempotencyMetrics
from magnetar.shard.producers.idempotency import CANCELLED, KeyChunk, KeyTable
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.shard.work import ShardWork
from magnetar.v1 import admin_pb2, common_pb2
from magnetar.wire.idempotency import WINDOW_DEFAULT_US, checksums_in

SHARD_KEYS_MAX = 1_000_000
BROKER_KEYS_MAX = 4_000_000
"""The limits on remembered keys. A broker exceeds its limit if it takes over shards that have keys."""

FORGET_INTERVAL_S = 2.0
FULL_RETRY_MS = 1_000
PARENTS_S = 5.0
"""How long a batch waits for its shard to fetch the parents' keys, before the client is told to try again."""

PAGE_CHUNKS = 32

MARKED_KEYS_PER_S = 1 << 18
"""A mark is stored in a snapshot of all keys, so cancellations wait for a shared one that keeps to this rate."""

AskParent = Callable[[int, admin_pb2.InheritKeysRequest], Awaitable[admin_pb2.InheritKeysResponse]]


class KeyWork(ShardWork):
    """The tasks of one shard that has idempotency keys.

    Attributes:
        counted: The number of the shard's keys that `count` has been told about.
        is_complete: Set once the shard has its parents' keys, or is no longer served.
        inherited: For a sealed shard, the slot ranges of the children that have stored its keys.
    """

    def __init__(self, shard: ServedShard, count: Callable[[int], None]) -> None:
        self._shard, self._count = shard, count
        self.counted = 0
        self.is_complete = asyncio.Event()
        self.inherited: set[tuple[int, int]] = set()
        self.tasks: list[asyncio.Task[None]] = []

    @property
    def is_needed(self) -> bool:
        """A sealed shard stays open, because it can be retired as soon as it has no keys."""
        keys = self._shard.producers.keys
        return keys is not None and (keys.awaits_parents or (self._shard.is_sealed and len(keys) > 0))

    def recount(self) -> None:
        held = len(self._shard.producers.keys or ()) if self.tasks else 0
        self._count(held - self.counted)
        self.counted = held

    def stop(self) -> None:
        while self.tasks:
            self.tasks.pop().cancel()
        self.recount()
        self.is_complete.set()


class IdempotencyKeys(ShardFeature):
    """Follows the rules in the module docstring for all shards of one broker.

    Args:
        ask_parent: Has the owner of a parent shard call `respond_to_child`.
    """

    def __init__(self, topics: TopicCatalog, metrics: IdempotencyMetrics, ask_parent: AskParent) -> None:
        self._topics, self._metrics, self._ask_parent = topics, metrics, ask_parent
        self._held = 0
        metrics.keys.set_function(lambda: self._held)

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        if (keys := shard.producers.keys) is not None:
            self._attach(shard, keys)

    def _attach(self, shard: ServedShard, keys: KeyTable) -> None:
        work, tasks = KeyWork(shard, self._count), shard.log.tasks
        shard.work.attach(work)
        forget, inherit = partial(self._forget, shard, work), partial(self._inherit, shard, work)
        work.tasks.append(tasks.keep_running(forget, "forget idempotency keys", shard=shard.shard_id))
        if keys.awaits_parents:
            work.tasks.append(tasks.keep_running(inherit, "inherit idempotency keys", shard=shard.shard_id))
        else:
            work.is_complete.set()
        work.recount()

    def _count(self, change: int) -> None:
        self._held += change

    # --- batches ---

    def admit(self, shard: ServedShard, fingerprints: Mapping[bytes, int], tag: bytes) -> RpcError | None:
        """Returns why a batch with these fingerprints cannot be appended now, or None if it must be appended next.

        After the reason REPEATED, call `repeats`.
        """
        if tag:
            return invalid_argument("a message in a transaction cannot have an idempotency key: send it without one")
        if (keys := shard.producers.keys) is None:
            keys = shard.producers.keys = KeyTable(shard.shard_id)
            self._attach(shard, keys)
        if not keys.are_new(fingerprints):
            return RpcError(
                common_pb2.ERROR_REASON_REPEATED, "the batch may repeat earlier messages: resend the others"
            )
        if len(keys) + len(fingerprints) > SHARD_KEYS_MAX:
            return self._full(shard, "shard", SHARD_KEYS_MAX, "split the shard")
        if self._held + len(fingerprints) > BROKER_KEYS_MAX:
            return self._full(shard, "broker", BROKER_KEYS_MAX, "add a broker")
        if (work := shard.work.find(KeyWork)) is not None:
            work.counted += len(fingerprints)
            self._held += len(fingerprints)
        return None

    def _full(self, shard: ServedShard, holder: str, limit: int, remedy: str) -> RpcError:
        self._metrics.refusals.inc()
        return RpcError(
            common_pb2.ERROR_REASON_QUOTA_EXCEEDED,
            f"the {holder} remembers too many idempotency keys: try again later, shorten the policy's "
            f"idempotency_window, or {remedy} (topic=`{shard.topic}` shard=`{shard.shard_id}` max=`{limit}`)",
            retry_after_ms=FULL_RETRY_MS,
        )

    async def repeats(
        self, shard: ServedShard, fingerprints: Mapping[bytes, int], batch: bytes
    ) -> list[common_pb2.RepeatedMessage]:
        """Returns the batch's messages that repeat a durable message. Raises RpcError or MetadataUnavailable."""
        await _wait_for_parents(shard)
        if (keys := shard.producers.keys) is None:
            return []  # The shard was sealed meanwhile, and its children have the keys.
        if not keys.in_flight.isdisjoint(fingerprints):
            await shard.wait_for_pending()
        since_us, checksums, found = _window_start_us(shard, await self._policy(shard)), checksums_in(batch), []
        for one, index in fingerprints.items():
            if (first := keys.first_message(one, since_us)) is not None:
                repeat = common_pb2.RepeatedMessage(index=index, shard_id=first.shard_id, offset=first.offset)
                repeat.payload_differs = repeat.is_refused = first.checksum not in (0, checksums[index])
                repeat.is_cancelled = repeat.is_refused and first.checksum == CANCELLED
                found.append(repeat)
        if found:
            await shard.confirm_owner()  # The topic may have been deleted and recreated without this broker.
            self._metrics.repeats.inc(len(found))
            self._metrics.reused.inc(sum(one.payload_differs for one in found))
        return found

    # --- the window ---

    async def _policy(self, shard: ServedShard) -> RetentionPolicy:
        """Returns the policy that applies to the shard's keys. Raises RpcError or MetadataUnavailable."""
        topic = await self._topics.get(shard.topic)
        if topic.purpose is TopicPurpose.SCHEDULE:
            topic = await self._topics.get(topic.source)
        return policy_of(topic, self._topics.policies.known).keeping

    async def _forget(self, shard: ServedShard, work: KeyWork) -> None:
        while True:
            await asyncio.sleep(FORGET_INTERVAL_S)
            if not (keys := shard.producers.keys):
                continue
            with suppress(RpcError):  # The topic is being deleted.
                since_us = _window_start_us(shard, await self._policy(shard))
                while not keys.awaits_parents and keys.forget_oldest(since_us):
                    work.recount()
                    await asyncio.sleep(0)

    # --- splits and merges ---

    async def _inherit(self, shard: ServedShard, work: KeyWork) -> None:
        layout = await self._topics.layout_with(shard.topic, shard.shard_id)
        if shard_of(layout, shard.shard_id) is None:
            raise unavailable(f"the topic's layout does not have the new shard yet (shard=`{shard.shard_id}`)")
        parents = [parent for parent in shard.log.record.parents if shard_of(layout, parent) is not None]
        if (own := shard.producers.keys) is not None and own.awaits_parents:
            chunks = [chunk for parent in parents for chunk in await self._fetch(shard, parent)]
            keys = KeyTable(shard.shard_id)
            # A previous owner may have accepted keys before its snapshot with those of the parents was durable.
            for chunk in [*sorted(chunks, key=lambda chunk: chunk.times_us[-1]), *own.chunks]:
                keys.add_chunk(chunk)
                await asyncio.sleep(0)
            shard.producers.keys = keys
            work.recount()
            work.is_complete.set()
        with suppress(LogReleased):
            await shard.log.store_producers()
            for parent in parents:
                await self._ask_parent(parent, _request(shard, is_stored=True))

    async def _fetch(self, shard: ServedShard, parent: int) -> list[KeyChunk]:
        """Returns the parent's chunks for the shard's slots, oldest first."""
        request, chunks = _request(shard), list[KeyChunk]()
        while True:
            page = await self._ask_parent(parent, request)
            chunks += filter(None, map(KeyChunk.from_message, page.chunks))
            if len(page.chunks) < PAGE_CHUNKS:
                return chunks[::-1]
            request.skipped_chunks += PAGE_CHUNKS


async def _wait_for_parents(shard: ServedShard) -> None:
    """Returns once the shard has the keys of its parents. Raises RpcError."""
    try:
        async with asyncio.timeout(PARENTS_S):
            if (work := shard.work.find(KeyWork)) is not None:
                await work.is_complete.wait()
    except TimeoutError:
        raise unavailable(
            "the shard is fetching idempotency keys from the shards that it replaced: try again "
            f"(shard=`{shard.shard_id}`)"
        ) from None
    shard.check_served()


async def mark_cancelled(shard: ServedShard, stored_in: int, offsets: BitMap64) -> None:
    """Follows rule 4 in one shard, for messages of itself or of an ancestor. Raises RpcError or LogReleased."""
    await _wait_for_parents(shard)
    if offsets and (keys := shard.producers.keys) is not None and keys.mark_cancelled(stored_in, offsets):
        period_s = (1 << len(keys).bit_length()) / MARKED_KEYS_PER_S
        await asyncio.sleep(period_s - asyncio.get_running_loop().time() % period_s)
        await shard.log.store_producers()


def _window_start_us(shard: ServedShard, policy: RetentionPolicy) -> int:
    """Returns the time before which keys no longer count."""
    return shard.log.age_time_us() - (policy.idempotency_window_us or WINDOW_DEFAULT_US)


def _request(child: ServedShard, *, is_stored: bool = False) -> admin_pb2.InheritKeysRequest:
    return admin_pb2.InheritKeysRequest(
        topic=child.topic, first_slot=child.first_slot, last_slot=child.last_slot, is_stored=is_stored
    )


async def respond_to_child(request: admin_pb2.InheritKeysRequest, parent: ServedShard) -> admin_pb2.InheritKeysResponse:
    """Returns a page of a sealed shard's keys, or records that a child has stored them. Raises RpcError or LogReleased.

    Pages count chunks from the newest one. Every owner has the same chunks, except that old ones may be forgotten.
    """
    await parent.wait_for_reshard()
    parent.check_served()
    if not parent.is_sealed:
        raise unavailable(f"this broker does not know yet that the shard is sealed (shard=`{parent.shard_id}`)")
    keys, work, page = parent.producers.keys, parent.work.find(KeyWork), admin_pb2.InheritKeysResponse()
    if keys is None or work is None:
        return page
    if not request.is_stored:
        for chunk in list(islice(reversed(keys.chunks), request.skipped_chunks, request.skipped_chunks + PAGE_CHUNKS)):
            page.chunks.append(chunk.within(request.first_slot, request.last_slot).to_message())
            await asyncio.sleep(0)
        return page
    work.inherited.add((max(request.first_slot, parent.first_slot), min(request.last_slot, parent.last_slot)))
    if sum(last + 1 - first for first, last in work.inherited) > parent.last_slot - parent.first_slot:
        parent.producers.keys = None
        parent.work.detach(KeyWork)
        await parent.log.store_producers()
    return page
