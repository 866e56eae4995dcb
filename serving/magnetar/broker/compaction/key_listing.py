"""Lists the keys of a shard that any broker may own, with one read of its log for each call.

In most topics, all producers use the same partitioner. A shard therefore records up to where its keys follow one
(`partitioners.py`), and a search for keys that it sends elsewhere does not read that part again.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace

from magnetar.broker.compaction import partitioners
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.managed_log.compaction_round import BYTES_PER_S
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.key_map import DIGEST_BYTES, keys_in, short_key
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.shard.shard import ServedShard
from magnetar.v1 import compaction_pb2 as pb
from magnetar.wire.batch import MalformedBatch, parse_header
from magnetar.wire.entry import EntryBatch
from magnetar.wire.replicated import is_replicated, origin_of

PAGE_KEYS = 50_000
"""A page ends after the batch with which it reaches this number of keys."""
RECORDED_BYTES_MIN = 64 << 10
"""Saving a smaller read is not worth a metadata write."""
MESSAGE_BYTES_MIN = 128


class KeyListing:
    def __init__(self, owners: ShardOwners) -> None:
        self._owners = owners

    async def pages(self, shard_id: int, request: pb.ListKeysRequest) -> AsyncGenerator[pb.ListKeysResponse]:
        """Yields the keys up to the shard's present end, and advances the request past them. Raises RpcError."""
        request.end_offset = 0
        while True:
            page = await self._owners.ask_owner(
                shard_id, "ListKeys", request, lambda shard: _page(shard, request), pb.ListKeysResponse
            )
            yield page
            request.offset, request.end_offset, request.followed = page.next_offset, page.end_offset, page.followed
            if page.next_offset >= page.end_offset:
                return

    @rpc("ListKeys", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def list_keys(self, request: pb.ListKeysRequest, _context: Context) -> pb.ListKeysResponse:
        if len(request.salt) != DIGEST_BYTES:
            raise invalid_argument(f"the request has an invalid salt (bytes=`{len(request.salt)}`)")
        return await _page(await self._owners.find_here(topic_name(request.topic), request.shard_id), request)


async def _page(shard: ServedShard, request: pb.ListKeysRequest) -> pb.ListKeysResponse:
    log = shard.log
    if not request.end_offset:
        await shard.check_end()
    offset, followed = _start(log, request)
    end = request.end_offset or log.end_offset
    page = pb.ListKeysResponse(next_offset=end, end_offset=end, followed=followed)
    if offset >= end:
        return page
    # An open transaction may still commit, so its keys count.
    entries = await log.read(offset, tail=True, uncommitted=True)
    if not entries:
        raise shard.not_owner_error()  # Another owner has reported a later end.
    batches = [(batch, entry) for entry in entries for batch in entry.batches if batch.end_offset > offset]
    page.next_offset, page.read_bytes = entries[-1].end_offset, sum(cost_bytes(batch) for batch, _ in batches)
    if wanted := [one for one in batches if not log.transactions.is_aborted(one[0].first_offset)]:
        await asyncio.to_thread(_add_keys, page, wanted, request)
    if 0 < request.until_us < entries[-1].publish_time_us and page.next_offset == entries[-1].end_offset:
        page.end_offset = page.next_offset
    if page.next_offset < page.end_offset:
        await asyncio.sleep(page.read_bytes / BYTES_PER_S)
    elif page.followed and (request.offset or page.read_bytes >= RECORDED_BYTES_MIN):
        to, among = page.next_offset, request.place.partitions
        await log.change_compaction(lambda old: replace(old, routed_to=to, routed_by=page.followed, routed_among=among))
    return page


def _start(log: ManagedLog, request: pb.ListKeysRequest) -> tuple[int, int]:
    """Returns the offset at which to read, and the partitioners that all values below it follow."""
    state, offset = log.record.compaction, max(request.offset, log.start_offset)
    if request.kind == pb.KEY_KIND_UNSENT:
        return max(offset, state.sent_below(request.peer_origin)), 0
    offset = max(offset, log.kept_from)
    if request.offset:
        return offset, request.followed
    if state.routed_by & request.unless_following and state.routed_among == request.place.partitions:
        return max(offset, state.routed_to), state.routed_by
    return offset, partitioners.ALL if request.place.partitions else 0


def _add_keys(
    page: pb.ListKeysResponse, batches: Sequence[tuple[EntryBatch, StoredEntry]], request: pb.ListKeysRequest
) -> None:
    salt = request.salt
    for batch, entry in batches:
        if request.kind == pb.KEY_KIND_VALUES:
            if _is_left_out(page, batch, request):
                continue
            values = [(key, at) for key, at, deleted in changes_in(batch) if not deleted]
            page.followed = partitioners.followed_by([key for key, _ in values], request.place, page.followed)
            if not page.followed & request.unless_following:
                page.keys.extend(short_key(key, salt) for key, _ in values)
                page.offsets.extend(at for _, at in values)
                page.times_us.extend([first_published_us(batch, entry)] * len(values))
        elif origin_of(batch.batch) != request.peer_origin:
            page.keys.extend(short_key(key, salt) for key, _, _ in changes_in(batch))
        if len(page.keys) >= PAGE_KEYS:
            page.next_offset = batch.end_offset
            return


def _is_left_out(page: pb.ListKeysResponse, batch: EntryBatch, request: pb.ListKeysRequest) -> bool:
    """Returns whether a quick look shows that the caller needs no key of the batch. If so, updates `page.followed`."""
    if not page.followed & request.unless_following:
        return False
    followed = partitioners.followed_by_batch(batch.batch, request.place, page.followed)
    if followed is not None and followed & request.unless_following:
        page.followed = followed
    return followed is None or bool(followed & request.unless_following)


def cost_bytes(batch: EntryBatch) -> int:
    """Returns the size with which a batch counts toward limits. Small or compressed messages take as long to decode."""
    return max(len(batch.batch), min(batch.count, len(batch.batch)) * MESSAGE_BYTES_MIN)


def changes_in(batch: EntryBatch) -> list[tuple[bytes, int, int]]:
    """Like `keys_in`, but raises RpcError."""
    try:
        return keys_in(batch)
    except MalformedBatch as error:
        raise operation_refused(
            f"a batch cannot be decoded, so its keys are unknown: {error} (offset=`{batch.first_offset}`)"
        ) from None


def first_published_us(batch: EntryBatch, entry: StoredEntry) -> int:
    """Returns when a broker first accepted the batch, in this cluster or in the one from which it was copied."""
    return parse_header(batch.batch, check=False).previous if is_replicated(batch.batch) else entry.publish_time_us
