"""Lets any broker query or change state that only a shard's owner has, by calling the owner.

A broker handles these calls for the shards that it serves, and otherwise responds with NOT_OWNER. It never forwards
such a call, so two brokers that each believe the other is the owner cannot loop.

If no owner responds, a description is marked as incomplete, and a change is rejected.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from google.protobuf.message import Message

from magnetar.broker.stats.backlog_by_key import count_by_key
from magnetar.broker.stats.blocked_recovery import awaited_bookies, waiting_for
from magnetar.broker.stats.blockers import causes_in_shard, failed_read_in_shard, quota_in_shard, transaction_in_shard
from magnetar.broker.stats.describe import (
    describe_aborted,
    describe_position,
    describe_shard,
    describe_subscription,
    oldest_age_s,
)
from magnetar.broker.stats.idle_description import describe_idle
from magnetar.broker.stats.offset_causes import explain_offsets
from magnetar.broker.stats.traffic import batch_at, describe_traffic, last_batch
from magnetar.catalog.drained_records import AncestorState
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, not_owner, rpc_error_of, topic_name, topic_of_shard
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import EnabledFeatures
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.restored_ends import surviving_offset, unrecorded_skips
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.served_shards import ServedShards
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.shard import ServedShard
from magnetar.transactions.records import Participant, State
from magnetar.transactions.service import Transactions
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, compaction_pb2, geo_admin_pb2, geo_groups_pb2, group_offsets_pb2, tier_pb2, undo_pb2
from magnetar.wire.names import is_hidden

DESCRIBE_ATTEMPTS = 3
"""Number of attempts per request, because a shard's owner may change during a call."""

CONFIRM_S = 10.0
"""Timeout for all shard owners to confirm a new subscription. It allows for replacing a crashed owner first."""

CHANGES_OWNER = (common_pb2.ERROR_REASON_NOT_OWNER, common_pb2.ERROR_REASON_UNAVAILABLE)
"""Errors that occur while a shard is moving to another broker."""

ResponseT = TypeVar("ResponseT", bound=Message)
OwnerRequest = (
    pb.PeekSubscriptionRequest
    | pb.SkipMessagesRequest
    | pb.LocateMessageRequest
    | pb.SeekSubscriptionRequest
    | pb.InheritKeysRequest
    | tier_pb2.OffloadShardRequest
    | compaction_pb2.CompactShardRequest
    | compaction_pb2.DropKeysRequest
    | compaction_pb2.TrimAncestorRequest
    | compaction_pb2.SupersedeValuesRequest
    | compaction_pb2.ListKeysRequest
    | geo_admin_pb2.InspectShardRequest
    | geo_groups_pb2.MoveGroupCursorRequest
    | geo_groups_pb2.DrainGroupsRequest
    | group_offsets_pb2.CommitGroupOffsetsRequest
    | group_offsets_pb2.FindPartitionOffsetsRequest
    | group_offsets_pb2.RestoreGroupOffsetsRequest
    | undo_pb2.RestoreCursorRequest
)


class OwningBroker(Protocol):
    """The part of a broker that this module uses."""

    peers: Peers
    ownership: Ownership
    served: ServedShards
    tasks: Supervisor
    transactions: Transactions
    view: ClusterView
    features: EnabledFeatures

    async def shard(self, topic: str, shard_id: int) -> ServedShard: ...


class ShardOwners:
    def __init__(
        self,
        broker: OwningBroker,
        records: ClusterRecords,
        bookies: Bookies,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> None:
        self._broker = broker
        self._bookies = bookies
        self._records = records
        self._now_us = now_us
        self._rng = rng

    # --- responding as the owner ---

    @rpc("DescribeShard", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def describe_shard(self, request: pb.DescribeShardRequest, _context: Context) -> pb.DescribeShardResponse:
        if request.open_only:
            # Avoid `shard()`, which counts as use and would keep the shard open for as long as a program polls it.
            served = self._broker.served.get(request.shard_id)
            if served is None:
                return pb.DescribeShardResponse(idle=True)
            return await self._describe_here(served, request)
        shard = await self._broker.shard(topic_of_shard(request.topic), request.shard_id)
        return await self._describe_here(shard, request)

    @rpc("SettleSubscription", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def settle_subscription(
        self, request: pb.SettleSubscriptionRequest, _context: Context
    ) -> pb.SettleSubscriptionResponse:
        name = request.subscription
        if "/" in name or not is_hidden(name):
            checked_name("subscription", name)
        shard = await self._broker.shard(topic_name(request.topic), request.shard_id)
        state = await _update_cursor_here(shard, name, request.consumer)
        return pb.SettleSubscriptionResponse(
            consumer=state.consumer,
            backlog_messages=state.backlog_messages,
            has_open_transaction=state.has_open_transaction,
        )

    async def _describe_here(self, shard: ServedShard, request: pb.DescribeShardRequest) -> pb.DescribeShardResponse:
        response = pb.DescribeShardResponse()
        if request.segments:
            # Read the records only now, because opening the shard may have closed ledgers.
            metadata = await self._records.shard(shard.shard_id)
            if metadata is not None:
                response.shard.CopyFrom(await describe_shard(metadata, shard))
        if request.causes:
            response.causes.extend([*quota_in_shard(shard), *transaction_in_shard(shard), *failed_read_in_shard(shard)])
        for name in request.subscriptions:
            described = response.subscriptions.add(subscription=name)
            blockers = describe_subscription(described, shard)
            if request.causes:
                described.causes.extend(await causes_in_shard(name, shard, blockers))
            if request.ages:
                described.oldest_age_s = await oldest_age_s(name, shard, self._now_us())
            if request.by_key_bytes:
                described.by_key.CopyFrom(await count_by_key(shard, name, request.by_key_bytes))
        for offset in request.positions:
            await describe_position(response, shard, offset, self._now_us(), exact=request.ages)
        if request.traffic:
            response.traffic.CopyFrom(describe_traffic(shard, request.subscriptions))
        if request.last_batch and (found := await last_batch(shard)) is not None:
            response.last_batch.CopyFrom(found)
        if request.HasField("batch_at"):
            response.batch_at.CopyFrom(await batch_at(shard, request.batch_at))
        if request.HasField("aborted_in"):
            response.aborted.CopyFrom(describe_aborted(shard.log, request.aborted_in))
            if request.gaps:
                response.offset_causes.CopyFrom(await explain_offsets(shard.log, request.gaps, response.aborted))
        return response

    def why_blocked(self, metadata: ShardMetadata) -> str:
        """Returns which bookies the shard's recovery is waiting for, or "" if missing bookies do not block it.

        Asking the owner of such a shard is useless, because the owner cannot open it.
        """
        registered = self._bookies.registered()
        awaited = {bookie for ledger in metadata.ledgers.values() for bookie in awaited_bookies(ledger, registered)}
        return waiting_for(awaited) if awaited else ""

    async def blocked(self, shard_id: int) -> str:
        """Like `why_blocked`, but reads the shard's records unless this broker serves it."""
        metadata = None if self._broker.served.get(shard_id) is not None else await self._records.shard(shard_id)
        return "" if metadata is None else self.why_blocked(metadata)

    # --- asking the owner ---

    async def describe(self, request: pb.DescribeShardRequest) -> pb.DescribeShardResponse | None:
        """Returns the description from the shard's owner, which may be this broker, or None if no owner responds.

        With `open_only`, an idle shard stays closed and is described from its records.
        """
        if request.open_only:
            return await self._describe_open(request)
        for _ in range(DESCRIBE_ATTEMPTS):
            try:
                owner = await self.find(request.topic, request.shard_id)
                if isinstance(owner, ServedShard):
                    return await self._describe_here(owner, request)
                return await self.call(owner, "DescribeShard", request, pb.DescribeShardResponse)
            except RpcError as refused:
                if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE:
                    return None
                if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                    raise
        return None

    async def _describe_open(self, request: pb.DescribeShardRequest) -> pb.DescribeShardResponse | None:
        served = self._broker.served.get(request.shard_id)
        if served is not None:
            return await self._describe_here(served, request)
        metadata = await self._records.shard(request.shard_id)
        if metadata is None:
            return None
        owner = metadata.record.owner
        living = None if owner is None else self._broker.view.living(owner)
        if living is not None and living.owner != self._broker.ownership.session:
            try:
                response = await self.call(living.address, "DescribeShard", request, pb.DescribeShardResponse)
            except RpcError as refused:
                if refused.reason not in CHANGES_OWNER:
                    raise
                return None
            if not response.idle:
                return response
        return await describe_idle(metadata, request, self._now_us())

    async def surviving_offset(self, topic: str, shard_id: int, offset: int, skips_since: int) -> int:
        """Returns where a consumer resumes whose offset may predate a restore. Raises RpcError or MetadataError.

        Args:
            skips_since: How much the topic's `restore_skips` has grown since the offset was stored.
        """
        if skips_since <= 0:
            return offset
        was_opened = False
        for _ in range(DESCRIBE_ATTEMPTS):
            metadata = await self._records.shard(shard_id)
            if metadata is not None and (was_opened or not unrecorded_skips(metadata.record)):
                found = surviving_offset(metadata.record.restored_ends, offset, skips_since)
                if found is not None:
                    return found
            # The owner stores the end when it opens the shard.
            was_opened = await self.describe(pb.DescribeShardRequest(topic=topic, shard_id=shard_id)) is not None
        raise unavailable(
            f"the shard has not been recovered since the restore: try again (shard=`{shard_id}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )

    async def find(self, topic: str, shard_id: int) -> ServedShard | str:
        """Returns the shard if this broker serves or can open it, and otherwise the address of its owner.

        Raises RpcError if no owner is known.
        """
        try:
            return await self._broker.shard(topic, shard_id)
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER or not refused.owner:
                raise
            return refused.owner

    async def find_here(self, topic: str, shard_id: int) -> ServedShard:
        """Returns the shard, opening it if necessary. Raises RpcError(NOT_OWNER) if another broker serves it."""
        return await self._broker.shard(topic, shard_id)

    async def call(
        self, address: str, method: str, request: Message, response: type[ResponseT], service: str = ADMIN_SERVICE
    ) -> ResponseT:
        return await self._broker.peers.call(address, service + method, request, response)

    async def ask_owner(
        self,
        shard_id: int,
        method: str,
        request: OwnerRequest,
        here: Callable[[ServedShard], Awaitable[ResponseT]],
        response: type[ResponseT],
        service: str = ADMIN_SERVICE,
    ) -> ResponseT:
        """Executes a request on one shard: calls `here` if this broker serves it, or forwards to the owner.

        The owner may change meanwhile, so the request must be safe to repeat. Raises RpcError.
        """
        request.shard_id, request.passed_on = shard_id, True
        for attempt in range(DESCRIBE_ATTEMPTS):
            try:
                owner = await self.find(request.topic, shard_id)
                if isinstance(owner, ServedShard):
                    return await here(owner)
                return await self.call(owner, method, request, response, service)
            except Exception as error:
                refused = rpc_error_of(error)
                if refused is None:
                    raise
                if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER or attempt == DESCRIBE_ATTEMPTS - 1:
                    raise refused from None
        raise AssertionError

    async def decide_transaction(self, tag: bytes, topic: str, shard_id: int) -> State:
        """Asks the coordinator on behalf of a deleted shard, and aborts an open transaction. Raises RpcError."""
        return await self._broker.transactions.decide(tag, Participant(topic, shard_id))

    async def update_cursor(self, topic: str, shard_id: int, subscription: str) -> None:
        """Has the shard durably create or delete the subscription's cursor to match the record. Raises RpcError."""
        owner = await self.find(topic, shard_id)
        if isinstance(owner, ServedShard):
            try:
                await owner.subscription_changed(subscription)
            except LogReleased as error:  # Another owner would report this as NOT_OWNER, too.
                raise not_owner(shard_id, why=str(error)) from None
        else:
            request = pb.SettleSubscriptionRequest(topic=topic, shard_id=shard_id, subscription=subscription)
            await self.call(owner, "SettleSubscription", request, pb.SettleSubscriptionResponse)

    async def ask_ancestor(self, topic: str, shard_id: int, subscription: str, consumer: str) -> AncestorState:
        """Returns a subscription's progress in a sealed shard that a descendant is waiting for. Raises RpcError."""
        owner = await self.find(topic, shard_id)
        if isinstance(owner, ServedShard):
            return await _update_cursor_here(owner, subscription, consumer)
        request = pb.SettleSubscriptionRequest(
            topic=topic, shard_id=shard_id, subscription=subscription, consumer=consumer
        )
        response = await self.call(owner, "SettleSubscription", request, pb.SettleSubscriptionResponse)
        return AncestorState(response.consumer, response.backlog_messages, response.has_open_transaction)

    async def update_cursor_in_time(self, topic: str, shard_id: int, subscription: str) -> None:
        """Like `update_cursor`, but retries while the owner changes. Raises RpcError(UNAVAILABLE) after CONFIRM_S."""
        backoff = ExponentialBackoff(self._rng.random)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CONFIRM_S
        while True:
            try:
                return await self.update_cursor(topic, shard_id, subscription)
            except RpcError as refused:
                if refused.reason not in CHANGES_OWNER:
                    raise
                if loop.time() >= deadline:
                    raise unavailable(
                        "the change was saved, but a shard's owner did not confirm it in time; it will be applied "
                        f"automatically, do not retry (topic=`{topic}` shard=`{shard_id}` cause=`{refused.message}`)",
                        retry_after_ms=RETRY_AFTER_MS,
                    ) from None
            await asyncio.sleep(backoff.next_s())


async def _update_cursor_here(shard: ServedShard, subscription: str, consumer: str) -> AncestorState:
    if not shard.is_sealed:
        await shard.subscription_changed(subscription)
    return await shard.respond_to_descendant(subscription, consumer) if shard.is_sealed else AncestorState("", 0)
