"""The consumer groups of one shard of the internal topic, while this broker owns it.

`group.py` decides. This stores what a group wants stored, runs its timers, and answers clients when an answer is due.
Members that wait when the shard moves are sent to its new owner at once, which knows the last complete rebalance.

A group without members is forgotten when the shard has been served for KEEP_US since the group's last use. All owners
count this time together: each begins with what is stored, and goes on by its monotonic clock. The time of day has no
part in it, because an owner whose clock is a week ahead would delete the offsets of every such group.

Offsets in topics that were deleted are forgotten, too: a group may be used for new topics again and again.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from magnetar.catalog.topics import TopicCatalog
from magnetar.kafka.groups.codec import (
    SERVED_TIME_KEY,
    decode_group,
    decode_offset,
    decode_served_time,
    encode_group,
    encode_offset,
    encode_served_time,
    group_key,
    offset_key,
    parse_key,
)
from magnetar.kafka.groups.consumer_protocol import consumed_topics
from magnetar.kafka.groups.deleted_shards import deleted_shards
from magnetar.kafka.groups.events import GroupOffset, GroupRecord, JoinRequest, JoinResult, StoreGroup, SyncResult
from magnetar.kafka.groups.group import ConsumerGroup
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.ledger.client import LedgerOwnership
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.shard.state_table import StateLog

KEEP_US = 7 * 24 * 3600 * 1_000_000
FORGET_INTERVAL_S = 600.0
"""An owner takes at most so much of the served time with it when it ends."""

LOADED_AT_ONCE = 100
"""Groups or offsets that are read before others run: there may be hundreds of thousands."""

DELETED_AT_ONCE = 5_000
"""Offsets of one group. The others wait for the next time."""

COMMIT_S = 5.0
"""How long a client waits until its offsets are durable."""

AGAIN_S = 0.3
"""How long it waits when it commits again before that."""


@dataclass(slots=True)
class ServedGroup:
    """offsets   by shard; all are durable
    used_us   when it last had a rebalance or a commit, in served time
    callers   clients that wait for an answer
    """

    core: ConsumerGroup
    offsets: dict[int, GroupOffset] = field(default_factory=dict)
    used_us: int = 0
    callers: dict[int, asyncio.Future[Any]] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None


class GroupShard:
    """See the module. `capacity`: for the members of all groups of this broker."""

    def __init__(
        self, shard: ServedShard, next_opening: Callable[[], int], capacity: MemberBudget, topics: TopicCatalog
    ) -> None:
        self._capacity = capacity
        self._topics = topics
        self.shard = shard
        self.groups: dict[str, ServedGroup] = {}
        self._loop = asyncio.get_running_loop()
        self._begun_s = self._loop.time()
        self._served_before_us = 0
        """By this owner until `_begun_s`, and by all former ones."""
        self._state = StateLog(shard, next_opening)
        self._last_caller = 0
        self._late: asyncio.Future[None] | None = None
        """The last commit that was not durable after COMMIT_S."""
        self._is_used = False
        self._forgets: asyncio.TimerHandle | None = None
        self._forgets_deleted: asyncio.Task[None] | None = None
        self._loading = asyncio.create_task(self._load(), name=f"load consumer groups of shard {shard.shard_id}")

    async def loaded(self) -> None:
        """Raises what prevents it; then this object is of no use."""
        await asyncio.wait({self._loading})
        if self._loading.cancelled():  # Not the caller: the shard has another owner.
            raise self.shard.refusal()
        self._loading.result()

    @property
    def has_failed(self) -> bool:
        return self._loading.done() and (self._loading.cancelled() or self._loading.exception() is not None)

    async def _load(self) -> None:
        await self._state.load()
        self._served_before_us = decode_served_time(self._state.table.get(SERVED_TIME_KEY, b""))
        async for key, value in in_slices(self._state.table.items(), LOADED_AT_ONCE):
            if key == SERVED_TIME_KEY:
                continue
            group, shard_id = parse_key(key)
            known = self.groups.get(group)
            if known is None:
                known = self.groups[group] = ServedGroup(self._new_core(self._loop.time()))
            if shard_id is None:
                record, used_us = decode_group(value)
                known.core = self._new_core(self._loop.time(), record)
                known.used_us = max(known.used_us, used_us)
            else:
                self._offset_stored(group, shard_id, decode_offset(value))
        self._served_before_us = max(self._served_before_us, *(group.used_us for group in self.groups.values()), 0)
        async for group in in_slices(list(self.groups), LOADED_AT_ONCE):
            self._follow(group)
        self._forget()

    def _now_us(self) -> int:
        """How long the shard has been served."""
        return self._served_before_us + round((self._loop.time() - self._begun_s) * 1e6)

    def unused_us(self, group: ServedGroup) -> int:
        """How long ago the group had its last rebalance or commit, in served time."""
        return self._now_us() - group.used_us

    def end(self) -> None:
        """The shard has another owner, or the broker stops. Everyone who waits is sent away."""
        self._loading.cancel()
        if self._forgets is not None:
            self._forgets.cancel()
        if self._forgets_deleted is not None:
            self._forgets_deleted.cancel()
        groups, self.groups = self.groups, {}
        for group in groups.values():
            _refuse(group, self.shard.refusal())
            group.core.close()
            if group.timer is not None:
                group.timer.cancel()

    def _new_core(self, now_s: float, record: GroupRecord = GroupRecord()) -> ConsumerGroup:
        return ConsumerGroup(record, now_s, self._capacity)

    def _known(self, group: str) -> ServedGroup:
        found = self.groups.get(group)
        if found is None:
            found = self.groups[group] = ServedGroup(self._new_core(self._loop.time()), used_us=self._now_us())
        return found

    # --- members ---

    def new_caller(self) -> int:
        self._last_caller += 1
        return self._last_caller

    async def join(self, group: str, request: JoinRequest) -> JoinResult:
        """Waits until the rebalance is complete. Raises Refused if the shard moves meanwhile."""
        known = self._known(group)
        known.core.join(request, self._loop.time())
        response: JoinResult = await self._response(group, known, request.caller)
        return response

    async def sync(
        self, group: str, member_id: str, instance_id: str | None, generation: int, assignments: Mapping[str, bytes]
    ) -> SyncResult:
        """Waits until the leader has sent the assignment, and it is durable. Raises as `join`."""
        caller, known = self.new_caller(), self._known(group)
        known.core.sync(caller, member_id, instance_id, generation, assignments, self._loop.time())
        response: SyncResult = await self._response(group, known, caller)
        return response

    async def _response(self, group: str, known: ServedGroup, caller: int) -> Any:
        response = known.callers[caller] = self._loop.create_future()
        self._follow(group)
        try:
            return await response
        finally:
            if known.callers.pop(caller, None) is not None and self.groups.get(group) is known:
                known.core.gone(caller, self._loop.time())
                self._follow(group)

    def heartbeat(self, group: str, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        known = self.groups.get(group)
        if known is None:
            return ErrorCode.UNKNOWN_MEMBER_ID
        return known.core.heartbeat(member_id, instance_id, generation, self._loop.time())

    def leave(self, group: str, leaving: Sequence[tuple[str, str | None]]) -> list[ErrorCode]:
        known = self.groups.get(group)
        if known is None:
            return [ErrorCode.UNKNOWN_MEMBER_ID] * len(leaving)
        errors = known.core.leave(leaving, self._loop.time())
        self._follow(group)
        return errors

    def _follow(self, group: str) -> None:
        """Carries out what a group wants after an event, and sets its timer."""
        known = self.groups[group]
        for effect in known.core.take():
            if isinstance(effect, StoreGroup):
                self._store(group, known, effect)
            elif (caller := known.callers.pop(effect.caller, None)) is not None and not caller.done():
                caller.set_result(effect)
        if known.timer is not None:
            known.timer.cancel()
        due_s = known.core.due_at()
        known.timer = None if due_s is None else self._loop.call_at(due_s, self._tick, group)
        if due_s is None and not (known.core.generation or known.core.members or known.offsets):
            del self.groups[group]  # Its request was refused, or its client did not come back.
        self._note_use()

    def _tick(self, group: str) -> None:
        self.groups[group].core.tick(self._loop.time())
        self._follow(group)

    def _note_use(self) -> None:
        """A shard with groups is in use: closed as idle, it would lose members, and keep unused groups."""
        before, self._is_used = self._is_used, bool(self.groups)
        self.shard.readers += self._is_used - before

    def _store(self, group: str, known: ServedGroup, effect: StoreGroup) -> None:
        known.used_us = self._now_us()
        try:
            stored = self._state.put({group_key(group): encode_group(effect.record, known.used_us)})
        except RpcError as refused:
            self._loop.call_soon(self._not_stored, group, known, refused)
        else:
            core = known.core
            stored.add_done_callback(lambda done: self._stored(group, core, effect.number, done))

    def _stored(self, group: str, core: ConsumerGroup, number: int, done: asyncio.Future[None]) -> None:
        """Unless the group was deleted, or has started over after a later record was refused."""
        known = self.groups.get(group)
        if done.exception() is None and known is not None and known.core is core:
            core.stored(number, self._loop.time())
            self._follow(group)

    def _not_stored(self, group: str, known: ServedGroup, refused: RpcError) -> None:
        """The group goes on from its last complete rebalance, as at a new owner."""
        _refuse(known, refused)
        if self.groups.get(group) is not known:
            return
        value = self._state.table.get(group_key(group))
        known.core.close()
        known.core = self._new_core(self._loop.time(), GroupRecord() if value is None else decode_group(value)[0])
        self._follow(group)

    # --- offsets ---

    async def commit(
        self,
        group: str,
        member_id: str,
        instance_id: str | None,
        generation: int,
        offsets: Mapping[int, GroupOffset],
    ) -> ErrorCode:
        """Durable on return. Raises Refused: it is not known whether they are stored.

        COORDINATOR_LOAD_IN_PROGRESS: neither, and clients commit again. A heartbeat that is behind this request on its
        connection must not wait until the member's session is over.
        """
        if offsets and await self._is_held_up(offset_key(group, shard_id) for shard_id in offsets):
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        core = self.groups[group].core if group in self.groups else ConsumerGroup()
        error = core.commit(member_id, instance_id, generation, self._loop.time())
        if error is not ErrorCode.NONE or not offsets:
            return error
        offsets = {shard_id: offset._replace(time_us=self._now_us()) for shard_id, offset in offsets.items()}
        changes = {offset_key(group, shard_id): encode_offset(offset) for shard_id, offset in offsets.items()}
        stored = self._state.put(changes)
        if group in self.groups:
            self.groups[group].used_us = self._now_us()  # Else `_forget` could delete what is being stored.

        def apply(done: asyncio.Future[None]) -> None:
            if done.exception() is None:
                for shard_id, offset in offsets.items():
                    self._offset_stored(group, shard_id, offset)

        stored.add_done_callback(apply)
        try:
            async with asyncio.timeout(COMMIT_S):
                await asyncio.shield(stored)
        except TimeoutError:
            self._late = stored
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        return ErrorCode.NONE

    async def _is_held_up(self, keys: Iterable[bytes]) -> bool:
        """Whether all of these wait already, behind a change that was not stored in time.

        Some clients commit every few seconds without waiting for an answer. If each commit waited for the log, so would
        all of them together, and a heartbeat behind them.
        """
        late = self._late
        if late is None or late.done() or not all(key in self._state.changing for key in keys):
            return False
        await asyncio.wait({late}, timeout=AGAIN_S)
        self.shard.check_served()
        return not late.done()

    def _offset_stored(self, group: str, shard_id: int, offset: GroupOffset) -> None:
        known = self._known(group)
        known.offsets[shard_id] = offset
        known.used_us = max(known.used_us, offset.time_us)
        self._note_use()

    async def check_newest(self) -> None:
        """Call it before offsets are answered: a broker that has taken over while this one slept knows newer ones.

        Bookies know it if a ledger is open, and else the metadata store. Raises Refused, MetadataUnavailable.
        """
        if await self.shard.log.ask_ownership() is not LedgerOwnership.MINE:
            await self.shard.check_owned()
        self.shard.check_served()

    async def delete_offsets(self, group: str, shard_ids: Iterable[int]) -> None:
        """Durable on return. Raises as `commit`."""
        known = self.groups[group]
        if found := [shard_id for shard_id in shard_ids if shard_id in known.offsets]:
            await asyncio.shield(self._delete_offsets(group, known, found))

    def _delete_offsets(self, group: str, known: ServedGroup, shard_ids: Iterable[int]) -> asyncio.Future[None]:
        stored = self._state.put({offset_key(group, shard_id): None for shard_id in shard_ids})
        for shard_id in shard_ids:
            del known.offsets[shard_id]
        stored.add_done_callback(lambda _: self._offsets_deleted(group))
        return stored

    def _offsets_deleted(self, group: str) -> None:
        """Commits that were being stored when their offsets were deleted have brought them back meanwhile."""
        known = self.groups.get(group)
        if known is not None:
            stored = self._state.table
            known.offsets = {
                shard_id: offset for shard_id, offset in known.offsets.items() if offset_key(group, shard_id) in stored
            }
            self._follow(group)

    async def delete(self, group: str) -> None:
        """For a group without members. Durable on return. Raises as `commit`."""
        being_stored = [key for key in self._state.changing if parse_key(key)[0] == group]
        await asyncio.shield(self._delete(group, being_stored))

    def _delete(self, group: str, being_stored: Iterable[bytes] = ()) -> asyncio.Future[None]:
        known = self.groups[group]
        keys = [group_key(group), *(offset_key(group, shard_id) for shard_id in known.offsets), *being_stored]
        deleted = self._state.put(dict.fromkeys(keys))
        deleted.add_done_callback(lambda _: self._offsets_deleted(group))
        del self.groups[group]
        if known.timer is not None:
            known.timer.cancel()
        self._note_use()
        return deleted

    def _forget(self) -> None:
        """Console tools leave a group behind each time they run, and members stop to consume topics."""
        until_us = self._now_us() - KEEP_US
        with suppress(RpcError):  # The next owner does it.
            for name, group in list(self.groups.items()):
                if not group.core.members:
                    if group.used_us < until_us:
                        self._delete(name)
                    continue
                old = _not_consumed(group, until_us)
                if old := [shard_id for shard_id in old if offset_key(name, shard_id) not in self._state.changing]:
                    self._delete_offsets(name, group, old)
        self._forgets = self._loop.call_later(FORGET_INTERVAL_S, self._count_time)

    def _count_time(self) -> None:
        if self.groups:
            with suppress(RpcError):
                self._state.put({SERVED_TIME_KEY: encode_served_time(self._now_us())})
        self._forget()
        self._forgets_deleted = asyncio.create_task(self._forget_deleted(), name="forget offsets in deleted topics")

    async def _forget_deleted(self) -> None:
        named: dict[str, set[int]] = defaultdict(set)
        async for group in in_slices(list(self.groups.values()), LOADED_AT_ONCE):
            for shard_id, offset in group.offsets.items():
                named[offset.topic].add(shard_id)
        with suppress(RpcError, MetadataError):  # The next time does it.
            deleted = await deleted_shards(self._topics, named)
            async for name in in_slices(list(self.groups) if deleted else (), LOADED_AT_ONCE):
                known = self.groups.get(name)
                if known is not None and (found := deleted & known.offsets.keys()):
                    self._delete_offsets(name, known, list(found)[:DELETED_AT_ONCE])


def _not_consumed(group: ServedGroup, until_us: int) -> list[int]:
    """The shards of topics that no member consumes, if their offsets are so old."""
    old = {shard_id: offset.topic for shard_id, offset in group.offsets.items() if offset.time_us < until_us}
    consumed = consumed_topics(group.core.record()) if old else None
    if consumed is None:
        return []
    return [shard_id for shard_id, topic in old.items() if topic.rpartition("/")[2] not in consumed]


def _refuse(group: ServedGroup, refused: RpcError) -> None:
    callers, group.callers = group.callers, {}
    for caller in callers.values():
        if not caller.done():
            caller.set_exception(refused)
