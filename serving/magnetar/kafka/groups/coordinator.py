"""Determines which broker coordinates a consumer group, and holds the groups that this broker coordinates.

Groups are stored in an internal topic, like Kafka's `__consumer_offsets`. A group id is hashed like a message key to
select a shard of that topic, and the broker that owns this shard is the group's coordinator. The owner responds only
after it has loaded the whole shard. An earlier response could report an offset as absent just because it had not been
loaded yet.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.groups import shard_of_group
from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.catalog.internal_topics import KAFKA_GROUP_SHARDS, KAFKA_GROUPS
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.leftovers import delete_leftovers
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.groups.participant import GroupParticipant
from magnetar.managed_log.errors import LogError
from magnetar.node.rpc import RpcError, unavailable
from magnetar.runtime.clock import wall_clock_us
from magnetar.v1 import common_pb2

LOAD_S = 5.0
"""How long a request waits for a shard to be opened, and then again for the shard's groups to be loaded."""


class GroupsLoading(RpcError):
    """The consumer groups are still being loaded. The client should retry."""

    def __init__(self, shard_id: int) -> None:
        super().__init__(
            common_pb2.ERROR_REASON_UNAVAILABLE,
            f"the consumer groups are still loading: try again (shard=`{shard_id}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )


@asynccontextmanager
async def loading(shard_id: int) -> AsyncIterator[None]:
    """Limits the wait for offsets that depend on other servers. Raises GroupsLoading if those are slow or fail."""
    try:
        async with asyncio.timeout(LOAD_S):
            yield
    except Exception as error:
        if not isinstance(error, TimeoutError) and rpc_error_of(error) is None:
            raise
        raise GroupsLoading(shard_id) from None


class GroupElsewhere(RpcError):
    """The group fails over with its namespace, and this cluster is the standby."""

    def __init__(self, group: str, peer: str) -> None:
        super().__init__(
            common_pb2.ERROR_REASON_NOT_PRIMARY,
            f"this cluster is the standby, and the group is served by the primary: connect to {peer}, or use a group "
            f"that the policy --geo-subscriptions does not name (group=`{group[:100]}`)",
        )


class Coordinator:
    """Maps consumer groups to shards of the internal topic, and loads the shards that this broker owns."""

    def __init__(self, broker: BrokerApi, now_us: Callable[[], int] = wall_clock_us) -> None:
        self._broker = broker
        self.namespace = broker.settings.kafka_namespace
        self.session_s = broker.settings.kafka_session_timeout_s
        self.now_us = now_us
        self._capacity = MemberBudget()
        self._shards: dict[int, GroupShard] = {}
        """The shards of the internal topic that this broker owns and that clients have used."""

    async def shard_id(self, group: str) -> int:
        """Returns the id of the shard whose owner coordinates the group.

        Creates the internal topic if it does not exist. Raises RpcError.
        """
        return shard_of_group(await self._broker.topics.get_or_create_internal(KAFKA_GROUPS, KAFKA_GROUP_SHARDS), group)

    async def groups(self, group: str) -> GroupShard:
        """Returns the shard that holds this group.

        Raises GroupsLoading, or RpcError if another broker owns the shard.
        """
        record = await self._broker.topics.get(KAFKA_GROUPS)
        return await self.opened(shard_of_group(record, group))

    async def participant(self, shard_id: int) -> GroupParticipant:
        """Returns the part of a shard that stores the outcomes of transactions. Raises the same errors as `groups`."""
        return (await self.opened(shard_id)).participant

    async def all_here(self) -> list[GroupShard]:
        """Returns every group shard that this broker owns or would open on the first request."""
        try:
            record = await self._broker.topics.get(KAFKA_GROUPS)
        except RpcError:
            return []  # The internal topic does not exist until a client asks for a coordinator.
        found = []
        for shard in record.shards:
            try:
                found.append(await self.opened(shard.shard_id))
            except GroupsLoading:
                raise
            except RpcError:
                continue
        return found

    def loaded(self) -> list[GroupShard]:
        """Returns the group shards that clients have used on this broker."""
        return list(self._shards.values())

    async def opened(self, shard_id: int) -> GroupShard:
        """Returns the groups of a shard. Raises the same errors as `groups`."""
        try:
            async with asyncio.timeout(LOAD_S):
                served = await self._broker.lookup.shard(KAFKA_GROUPS, shard_id)
        except TimeoutError:
            raise GroupsLoading(shard_id) from None
        # If the broker has already released the shard, the callback that is registered below would never be called.
        served.check_served()
        known = self._shards.get(shard_id)
        if known is None:
            served.on_released.append(partial(self._released, shard_id))
        if known is not None and known.has_failed:
            known.end()
        if known is None or known.has_failed:
            known = self._shards[shard_id] = GroupShard(
                served,
                self._broker.publishing.next_opening,
                self._capacity,
                self._broker.topics,
                self.session_s,
                partial(delete_leftovers, self._broker),
            )
        try:
            async with asyncio.timeout(LOAD_S):
                await known.loaded()
        except TimeoutError:
            raise GroupsLoading(shard_id) from None
        except LogError as error:
            raise unavailable(
                f"cannot load the consumer groups: try again (shard=`{shard_id}` cause=`{error}`)",
                retry_after_ms=RETRY_AFTER_MS,
            ) from error
        served.check_served()
        if known.participant.unsettled_tags():
            self._broker.transactions.participants.watch(known.participant)
        return known

    def _released(self, shard_id: int) -> None:
        """Drops a released shard's groups, which now belong to its next owner and can take hundreds of megabytes."""
        self._shards.pop(shard_id).end()

    def stop(self) -> None:
        for shard in self._shards.values():
            shard.end()
