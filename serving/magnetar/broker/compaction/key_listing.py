"""Lists the keys of a shard that any broker may own, with one read of its log for each call.

Most topics have only Kafka producers or only native ones. A shard therefore records up to where it has no batch of the
other kind, and no later listing reads that part again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.managed_log.compaction_round import BYTES_PER_S
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.key_map import DIGEST_BYTES, keys_in
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.shard.shard import ServedShard
from magnetar.v1 import compaction_pb2 as pb
from magnetar.wire.batch import MalformedBatch, kafka_records_of
from magnetar.wire.entry import EntryBatch
from magnetar.wire.replicated import origin_of

PAGE_KEYS = 50_000
"""A page ends after the batch with which it reaches this number of keys."""


class KeyListing:
    def __init__(self, owners: ShardOwners) -> None:
        self._owners = owners

    async def pages(self, shard_id: int, request: pb.ListKeysRequest) -> AsyncIterator[Sequence[bytes]]:
        """Yields the keys up to the shard's present end, and advances the request past them. Raises RpcError."""
        request.end_offset = 0
        while True:
            page = await self._owners.ask_owner(
                shard_id, "ListKeys", request, lambda shard: _page(shard, request), pb.ListKeysResponse
            )
            yield page.keys
            request.offset, request.end_offset, request.has_found = page.next_offset, page.end_offset, page.has_found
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
    offset, end = (
        max(request.offset, log.start_offset, _known_empty(log, request)),
        request.end_offset or log.end_offset,
    )
    page = pb.ListKeysResponse(next_offset=end, end_offset=end, has_found=request.has_found)
    if offset >= end:
        return page
    # An open transaction may still commit, so its keys count.
    entries = await log.read(offset, tail=True, uncommitted=True)
    if not entries:
        raise shard.not_owner_error()  # Another owner has reported a later end.
    batches = [batch for entry in entries for batch in entry.batches if batch.end_offset > offset]
    wanted = [one for one in batches if _is_wanted(one, request) and not log.transactions.is_aborted(one.first_offset)]
    page.next_offset = entries[-1].end_offset
    if wanted:
        page.has_found = True
        await asyncio.to_thread(_add_keys, page, wanted, request)
    if page.next_offset < end:
        await asyncio.sleep(sum(len(batch.batch) for batch in batches) / BYTES_PER_S)
    elif not page.has_found and request.offset:  # Saving a single read is not worth a metadata write.
        await _record_empty(log, request, end)
    return page


async def _record_empty(log: ManagedLog, request: pb.ListKeysRequest, end: int) -> None:
    if request.kind == pb.KEY_KIND_KAFKA_VALUES:
        await log.change_compaction(lambda state: replace(state, only_native_to=max(end, state.only_native_to)))
    elif request.kind == pb.KEY_KIND_NATIVE_VALUES:
        await log.change_compaction(lambda state: replace(state, only_kafka_to=max(end, state.only_kafka_to)))


def _known_empty(log: ManagedLog, request: pb.ListKeysRequest) -> int:
    """Returns the offset below which the log has no wanted batch."""
    state = log.record.compaction
    if request.kind == pb.KEY_KIND_UNSENT:
        return state.sent_below(request.peer_origin)
    return state.only_native_to if request.kind == pb.KEY_KIND_KAFKA_VALUES else state.only_kafka_to


def _is_wanted(batch: EntryBatch, request: pb.ListKeysRequest) -> bool:
    if request.kind == pb.KEY_KIND_UNSENT:
        return origin_of(batch.batch) != request.peer_origin
    return (kafka_records_of(batch.batch) is not None) == (request.kind == pb.KEY_KIND_KAFKA_VALUES)


def _add_keys(page: pb.ListKeysResponse, batches: Sequence[EntryBatch], request: pb.ListKeysRequest) -> None:
    with_tombstones = request.kind == pb.KEY_KIND_UNSENT
    for batch in batches:
        try:
            page.keys.extend(key for key, deleted in keys_in(batch, request.salt) if with_tombstones or not deleted)
        except MalformedBatch as error:
            raise operation_refused(
                f"a batch cannot be decoded, so its keys are unknown: {error} (offset=`{batch.first_offset}`)"
            ) from None
        if len(page.keys) >= PAGE_KEYS:
            page.next_offset = batch.end_offset
            return
