"""Which broker coordinates a consumer group, and the groups that this one does.

The coordinator of a group is the owner of the shard of an internal topic that has the slot of the group's id. Only an
owner that has read the whole shard answers: offsets that are not read yet are not absent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.managed_log.errors import LogError
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.runtime.clock import wall_clock_us
from magnetar.v1 import common_pb2
from magnetar.wire.slots import slot_of

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

SHARDS = 16
"""Shards of the internal topic. Their number never changes."""

LOAD_S = 5.0
"""How long a request waits for a shard to be opened, and then for its groups to be read."""


class GroupsLoading(RpcError):
    """They are being read: the client asks again."""

    def __init__(self, shard_id: int) -> None:
        super().__init__(
            common_pb2.ERROR_REASON_UNAVAILABLE,
            f"consumer groups are being read: try again shard=`{shard_id}`",
            retry_after_ms=RETRY_AFTER_MS,
        )


class Coordinator:
    """See the module."""

    def __init__(self, broker: Broker, now_us: Callable[[], int] = wall_clock_us) -> None:
        self._broker = broker
        self.namespace = broker.settings.kafka_namespace
        self.now_us = now_us
        self._capacity = MemberBudget()
        self._shards: dict[int, GroupShard] = {}
        """The shards that this broker owns, as far as clients have used them."""

    async def shard_id(self, group: str) -> int:
        """Whose owner coordinates the group. The topic is created if it is missing. Raises Refused."""
        return _shard_of(await self._broker.topics.get_or_create_internal(KAFKA_GROUPS, SHARDS), group)

    async def groups(self, group: str) -> GroupShard:
        """The shard of this group. Raises Refused if another broker has it, GroupsLoading."""
        record = await self._broker.topics.get(KAFKA_GROUPS)
        return await self._opened(_shard_of(record, group))

    async def all_here(self) -> list[GroupShard]:
        """Every shard that this broker owns, or would open at the first request."""
        try:
            record = await self._broker.topics.get(KAFKA_GROUPS)
        except RpcError:
            return []  # No client ever asked for a coordinator.
        found = []
        for shard in record.shards:
            try:
                found.append(await self._opened(shard.shard_id))
            except GroupsLoading:
                raise
            except RpcError:
                continue
        return found

    def loaded(self) -> list[GroupShard]:
        """The shards that clients have used here."""
        return list(self._shards.values())

    async def _opened(self, shard_id: int) -> GroupShard:
        try:
            async with asyncio.timeout(LOAD_S):
                served = await self._broker.shard(KAFKA_GROUPS, shard_id)
        except TimeoutError:
            raise GroupsLoading(shard_id) from None
        served.check_served()  # After its release, a callback would never be called.
        known = self._shards.get(shard_id)
        if known is None:
            served.on_released.append(partial(self._released, shard_id))
        if known is not None and known.has_failed:
            known.end()
        if known is None or known.has_failed:
            known = self._shards[shard_id] = GroupShard(
                served, self._broker.next_opening, self._capacity, self._broker.topics
            )
        try:
            async with asyncio.timeout(LOAD_S):
                await known.loaded()
        except TimeoutError:
            raise GroupsLoading(shard_id) from None
        except LogError as error:
            raise unavailable(
                f"consumer groups cannot be read: try again shard=`{shard_id}` cause=`{error}`",
                retry_after_ms=RETRY_AFTER_MS,
            ) from error
        served.check_served()
        return known

    def _released(self, shard_id: int) -> None:
        """Its next owner has the groups. A table may have hundreds of megabytes."""
        self._shards.pop(shard_id).end()

    def stop(self) -> None:
        for shard in self._shards.values():
            shard.end()


def _shard_of(record: TopicRecord, group: str) -> int:
    slot = slot_of(group.encode())
    return next(shard.shard_id for shard in record.shards if shard.first_slot <= slot <= shard.last_slot)
