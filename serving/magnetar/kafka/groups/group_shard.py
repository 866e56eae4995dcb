"""The consumer groups in one shard of the internal topic, while this broker owns the shard.

`group.py` makes the decisions. This module stores the groups' records, runs their timers, and responds to clients when
a response is due. When the shard moves, waiting members are immediately redirected to the new owner, which knows the
last completed rebalance.

`incremental/group.py` makes the decisions for groups with `group.protocol=consumer`. All members of a group use the
same protocol. A group without members takes the protocol of the next client that joins, and keeps its offsets.

A group without members expires once the shard has been served for KEEP_US since the group was last used. This served
time accumulates across owners: each owner starts from the stored value and advances it with its monotonic clock. The
wall clock is not used, because an owner whose clock is a week ahead would delete the offsets of every group without
members.

Offsets in deleted topics are removed too, after the undo period or when the table is half full. Otherwise they would
accumulate in a group that keeps being reused for new topics, because a group in use never expires.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from magnetar.catalog.internal_topics import OFFSETS_VIEW
from magnetar.catalog.topics import TopicCatalog
from magnetar.kafka.groups.codec import (
    SERVED_TIME_KEY,
    decode_epochs,
    decode_group,
    decode_offset,
    decode_served_time,
    encode_group,
    encode_offset,
    encode_served_time,
    group_key,
    is_member_key,
    is_offset_key,
    is_pending_key,
    member_key,
    offset_key,
    parse_key,
    parse_pending_key,
    pending_key,
    with_epochs,
)
from magnetar.kafka.groups.consumer_protocol import consumed_topics
from magnetar.kafka.groups.deleted_shards import DeletionTimes, deleted_shards
from magnetar.kafka.groups.events import GroupOffset, GroupRecord, JoinRequest, JoinResult, StoreGroup, SyncResult
from magnetar.kafka.groups.group import ConsumerGroup
from magnetar.kafka.groups.incremental.codec import decode_header, decode_member, encode_header, encode_member
from magnetar.kafka.groups.incremental.group import IncrementalGroup, unknown_member
from magnetar.kafka.groups.incremental.records import (
    JOIN_EPOCH,
    GroupHeader,
    Heartbeat,
    HeartbeatRejected,
    HeartbeatResult,
    Member,
)
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.groups.participant import GroupParticipant
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.ledger.client import LedgerOwnership
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.runtime.shielding import shield
from magnetar.shard.shard import ServedShard
from magnetar.shard.state_table import KEYS_MAX, StateLog

KEEP_US = 7 * 24 * 3600 * 1_000_000
FORGET_INTERVAL_S = 600.0
"""The interval between expiry checks.

Each check also stores the served time, so at most this much of it is lost when an owner stops.
"""

LOADED_AT_ONCE = 100
"""The number of groups or offsets loaded between yields to the event loop. There may be hundreds of thousands."""

DELETED_AT_ONCE = 5_000
"""The maximum number of one group's offsets that are deleted in one pass. The rest wait for the next pass."""

COMMIT_S = 5.0
"""How long a commit waits for its offsets to become durable."""

AGAIN_S = 0.3
"""How long a repeated commit waits while the earlier commit is still not durable."""

STORE_AGAIN_S = 1.0
"""The delay before the changes of an incremental group are written again after the log has rejected them."""


@dataclass(slots=True)
class ServedGroup:
    """A consumer group with its offsets, pending requests and timer.

    Attributes:
        offsets: The committed offsets by shard id. All of them are durable.
        used_us: The served time of the last rebalance or commit.
        callers: The requests that are waiting for a response.
        writing: The latest write of an incremental group.
        leader_epochs: By shard id, the epoch in which the members began to read (see `reused_offsets.py`).
    """

    core: ConsumerGroup | IncrementalGroup
    offsets: dict[int, GroupOffset] = field(default_factory=dict)
    used_us: int = 0
    callers: dict[int, asyncio.Future[Any]] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None
    writing: asyncio.Future[None] | None = None
    leader_epochs: dict[int, int] = field(default_factory=dict)


class GroupShard:
    """Serves the consumer groups of one shard.

    Args:
        capacity: The member budget of all groups on this broker.
        session_s: The session timeout of the members of incremental groups.
        delete_leftovers: Called at each expiry check with the topics in which groups have offsets (`leftovers.py`).
    """

    def __init__(
        self,
        shard: ServedShard,
        next_opening: Callable[[], int],
        capacity: MemberBudget,
        topics: TopicCatalog,
        session_s: float,
        delete_leftovers: Callable[[GroupShard, Iterable[str]], Awaitable[None]],
    ) -> None:
        self._delete_leftovers = delete_leftovers
        self._session_s = session_s
        self._capacity = capacity
        self._topics = topics
        self.shard = shard
        self.groups: dict[str, ServedGroup] = {}
        self._loop = asyncio.get_running_loop()
        self._begun_s = self._loop.time()
        self._served_before_us = 0
        """The served time that all owners had accumulated by `_begun_s`."""
        self._state = StateLog(shard, next_opening)
        self.participant = GroupParticipant(self._state, self._now_us, self._offset_stored, self._note_use)
        self._pending = self.participant.pending
        self.on_offset: Callable[[str, int, str], None] | None = None
        """Called with the group, the shard id and the topic when an offset has been stored or is being deleted."""
        self._deletions = DeletionTimes()
        self._last_caller = 0
        self._late: asyncio.Future[None] | None = None
        """The last commit that was not durable after COMMIT_S."""
        self._is_used = False
        self._forgets: asyncio.TimerHandle | None = None
        self._forgets_deleted: asyncio.Task[None] | None = None
        self._loading = asyncio.create_task(self._load(), name=f"load consumer groups of shard {shard.shard_id}")

    async def loaded(self) -> None:
        """Waits until the groups are loaded. If loading fails, raises the error, and this object is unusable."""
        await asyncio.wait({self._loading})
        # The load was cancelled because the shard has another owner. The calling task was not cancelled.
        if self._loading.cancelled():
            raise self.shard.not_owner_error()
        self._loading.result()

    @property
    def has_failed(self) -> bool:
        return self._loading.done() and (self._loading.cancelled() or self._loading.exception() is not None)

    async def _load(self) -> None:
        await self._state.load()
        self._served_before_us = decode_served_time(self._state.table.get(SERVED_TIME_KEY, b""))
        headers: dict[str, GroupHeader] = {}
        members: dict[str, list[Member]] = defaultdict(list)
        async for key, value in in_slices(self._state.table.items(), LOADED_AT_ONCE):
            if key == SERVED_TIME_KEY:
                continue
            if is_pending_key(key):
                self._pending.add(parse_pending_key(key), decode_offset(value))
                continue
            group, shard_id = parse_key(key)
            known = self.groups.get(group)
            if known is None:
                known = self.groups[group] = ServedGroup(self._new_core(self._loop.time()))
            if is_member_key(key):
                members[group].append(decode_member(value))
            elif shard_id is None:
                if (header := decode_header(value)) is not None:
                    headers[group] = header
                known.leader_epochs = decode_epochs(value)
                record, used_us = decode_group(value)
                known.core = self._new_core(self._loop.time(), record)
                known.used_us = max(known.used_us, used_us)
            else:
                self._offset_stored(group, shard_id, decode_offset(value))
        async for group, header in in_slices(headers.items()):
            self.groups[group].core = self._new_incremental(header, members[group])
        self._served_before_us = max(self._served_before_us, *(group.used_us for group in self.groups.values()), 0)
        self._note_use()
        async for group in in_slices(list(self.groups), LOADED_AT_ONCE):
            self._follow(group)
        self._forget()

    def _now_us(self) -> int:
        """Returns the served time: the total time for which the shard has been served."""
        return self._served_before_us + round((self._loop.time() - self._begun_s) * 1e6)

    def unused_us(self, group: ServedGroup) -> int:
        """Returns the served time that has passed since the group's last rebalance or commit."""
        return self._now_us() - group.used_us

    def age_us(self, offset: GroupOffset) -> int:
        """Returns the served time that has passed since the offset was committed."""
        return self._now_us() - offset.time_us

    def end(self) -> None:
        """Fails all pending requests and stops serving, because the shard has moved or the broker is stopping."""
        self._loading.cancel()
        if self._forgets is not None:
            self._forgets.cancel()
        if self._forgets_deleted is not None:
            self._forgets_deleted.cancel()
        groups, self.groups = self.groups, {}
        for group in groups.values():
            _refuse(group, self.shard.not_owner_error())
            group.core.close()
            if group.timer is not None:
                group.timer.cancel()

    def _new_core(self, now_s: float, record: GroupRecord = GroupRecord()) -> ConsumerGroup:
        return ConsumerGroup(record, now_s, self._capacity)

    def _new_incremental(self, header: GroupHeader, members: Iterable[Member] = ()) -> IncrementalGroup:
        return IncrementalGroup(header, members, self._loop.time(), self._session_s, self._capacity)

    def _known(self, group: str) -> ServedGroup:
        found = self.groups.get(group)
        if found is None:
            found = self.groups[group] = ServedGroup(self._new_core(self._loop.time()), used_us=self._now_us())
        return found

    # --- members ---

    def new_caller(self) -> int:
        self._last_caller += 1
        return self._last_caller

    async def join(self, group: str, request: JoinRequest, leader_epochs: Mapping[int, int]) -> JoinResult:
        """Waits until the rebalance is complete. Raises RpcError if the shard moves in the meantime."""
        known = self._known(group)
        core = known.core
        if isinstance(core, IncrementalGroup):
            if core.members:
                return JoinResult(request.caller, ErrorCode.INCONSISTENT_GROUP_PROTOCOL, request.member_id)
            self._store_changes(group, known, core)
            core = known.core = self._new_core(self._loop.time(), GroupRecord(core.generation, core.protocol_type))
        known.leader_epochs = {**leader_epochs, **known.leader_epochs}
        core.join(request, self._loop.time())
        response: JoinResult = await self._wait_for_response(group, known, request.caller)
        return response

    async def sync(
        self, group: str, member_id: str, instance_id: str | None, generation: int, assignments: Mapping[str, bytes]
    ) -> SyncResult:
        """Waits until the leader has sent the assignment and it is durable. Raises the same errors as `join`."""
        caller, known = self.new_caller(), self._known(group)
        if isinstance(known.core, IncrementalGroup):
            return SyncResult(caller, ErrorCode.UNKNOWN_MEMBER_ID)
        known.core.sync(caller, member_id, instance_id, generation, assignments, self._loop.time())
        response: SyncResult = await self._wait_for_response(group, known, caller)
        return response

    async def _wait_for_response(self, group: str, known: ServedGroup, caller: int) -> Any:
        response = known.callers[caller] = self._loop.create_future()
        self._follow(group)
        try:
            return await response
        finally:
            is_pending = known.callers.pop(caller, None) is not None
            if is_pending and self.groups.get(group) is known and isinstance(known.core, ConsumerGroup):
                known.core.gone(caller, self._loop.time())
                self._follow(group)

    def heartbeat(self, group: str, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        known = self.groups.get(group)
        if known is None or isinstance(known.core, IncrementalGroup):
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
        """Carries out the group's pending effects after an event, and resets its timer."""
        known = self.groups[group]
        core, due_s = known.core, known.core.due_at()
        if isinstance(core, IncrementalGroup):
            try:
                self._store_changes(group, known, core)
            except RpcError:
                due_s = self._loop.time() + STORE_AGAIN_S
        else:
            for effect in core.take():
                if isinstance(effect, StoreGroup):
                    self._store(group, known, core, effect)
                elif (caller := known.callers.pop(effect.caller, None)) is not None and not caller.done():
                    caller.set_result(effect)
        if known.timer is not None:
            known.timer.cancel()
        known.timer = None if due_s is None else self._loop.call_at(due_s, self._tick, group)
        if due_s is None and not (known.core.generation or known.core.members or known.offsets):
            del self.groups[group]  # The join was rejected, or the client did not rejoin.
        self._note_use()

    def _tick(self, group: str) -> None:
        self.groups[group].core.tick(self._loop.time())
        self._follow(group)

    def _note_use(self) -> None:
        """Marks the shard as in use while it has groups or pending offsets.

        A broker closes shards that are not in use. Closing this shard would drop the groups' members, and unused groups
        would no longer expire.
        """
        before, self._is_used = self._is_used, bool(self.groups or self._pending)
        self.shard.readers += self._is_used - before

    def _store(self, group: str, known: ServedGroup, core: ConsumerGroup, effect: StoreGroup) -> None:
        known.used_us = self._now_us()
        value = with_epochs(encode_group(effect.record, known.used_us), known.leader_epochs)
        try:
            stored = self._state.put({group_key(group): value})
        except RpcError as refused:
            self._loop.call_soon(self._not_stored, group, known, refused)
        else:
            stored.add_done_callback(lambda done: self._stored(group, core, effect.number, done))

    def _stored(self, group: str, core: ConsumerGroup, number: int, done: asyncio.Future[None]) -> None:
        """Tells the group that a record is durable, unless the group was deleted or reset after a rejected write."""
        known = self.groups.get(group)
        if done.exception() is None and known is not None and known.core is core:
            core.stored(number, self._loop.time())
            self._follow(group)

    def _not_stored(self, group: str, known: ServedGroup, refused: RpcError) -> None:
        """Resets the group to its last completed rebalance, as a new owner would, after a write was rejected."""
        _refuse(known, refused)
        if self.groups.get(group) is not known or isinstance(known.core, IncrementalGroup):
            return
        value = self._state.table.get(group_key(group))
        known.leader_epochs = decode_epochs(value or b"")
        known.core.close()
        known.core = self._new_core(self._loop.time(), GroupRecord() if value is None else decode_group(value)[0])
        self._follow(group)

    # --- members of incremental groups ---

    async def incremental_heartbeat(
        self, group: str, request: Heartbeat, leader_epochs: Mapping[int, int]
    ) -> HeartbeatResult:
        """Handles the heartbeat, and waits until the member's state is durable. Raises HeartbeatRejected or RpcError.

        A member whose state has not changed gets its response even while the log is unavailable.
        """
        self.shard.check_served()
        known = self.groups.get(group)
        if known is not None and isinstance(known.core, IncrementalGroup):
            result = self._continue_incremental(group, known, known.core, request)
        else:
            known, result = self._begin_incremental(group, request, leader_epochs)
        if known.writing is not None and member_key(group, request.member_id) in self._state.changing:
            try:
                async with asyncio.timeout(COMMIT_S):
                    await shield(known.writing)
            except TimeoutError:
                problem = "the member's assignment is not stored yet: try again"
                raise HeartbeatRejected(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, problem) from None
        return result

    def _begin_incremental(
        self, group: str, request: Heartbeat, leader_epochs: Mapping[int, int]
    ) -> tuple[ServedGroup, HeartbeatResult]:
        """Makes a new or empty group incremental. The group stays as it is if the join or its write is rejected."""
        before = self.groups.get(group)
        if request.epoch != JOIN_EPOCH:
            raise unknown_member()
        if before is not None and before.core.members:
            # Kafka sends GROUP_ID_NOT_FOUND, but librdkafka then reports only that the group does not exist.
            raise HeartbeatRejected(
                ErrorCode.INCONSISTENT_GROUP_PROTOCOL,
                "the group's members use group.protocol=classic: stop all of them before starting consumers with "
                "group.protocol=consumer",
            )
        core = self._new_incremental(GroupHeader(0 if before is None else before.core.generation))
        result = core.heartbeat(request, self._loop.time())
        known = before or ServedGroup(core, leader_epochs=dict(leader_epochs))
        try:
            self._store_changes(group, known, core)
        except RpcError:
            core.close()
            raise
        known.core = core
        self.groups[group] = known
        self._follow(group)
        return known, result

    def _continue_incremental(
        self, group: str, known: ServedGroup, core: IncrementalGroup, request: Heartbeat
    ) -> HeartbeatResult:
        is_new = request.member_id not in core.members
        result = core.heartbeat(request, self._loop.time())
        if request.member_id in core.unstored:
            try:
                self._store_changes(group, known, core)
            except RpcError:
                if is_new:  # A full table rejects the new key, and would reject the other members' changes with it.
                    core.leave([(request.member_id, None)], self._loop.time())
                raise
            finally:
                self._follow(group)
        return result

    def _store_changes(self, group: str, known: ServedGroup, core: IncrementalGroup) -> None:
        """Writes all changes of the group atomically. If RpcError is raised, the next write includes them."""
        if not core.unstored:
            return
        header = with_epochs(encode_header(core.header(), self._now_us()), known.leader_epochs)
        changes: dict[bytes, bytes | None] = {group_key(group): header}
        for member_id in core.unstored:
            member = core.members.get(member_id)
            changes[member_key(group, member_id)] = None if member is None else encode_member(member)
        known.writing = self._state.put(changes)
        known.used_us = self._now_us()
        core.mark_stored()

    # --- offsets ---

    async def commit(
        self,
        group: str,
        member_id: str,
        instance_id: str | None,
        generation: int,
        offsets: Mapping[int, GroupOffset],
    ) -> ErrorCode:
        """Commits the offsets. They are durable if the result is NONE.

        If RpcError is raised or the result is COORDINATOR_LOAD_IN_PROGRESS, it is not known whether the offsets are
        stored. That result makes clients commit again.

        The wait for durability is limited to COMMIT_S. A heartbeat may be queued behind this request on the same
        connection, and a longer wait could let the member's session expire.
        """
        if offsets and await self._is_held_up(offset_key(group, shard_id) for shard_id in offsets):
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        core = self.groups[group].core if group in self.groups else ConsumerGroup()
        error = core.commit(member_id, instance_id, generation, self._loop.time())
        if error is not ErrorCode.NONE or not offsets:
            return error
        return await self._wait_durable(self._store_offsets(group, offsets))

    def _store_offsets(self, group: str, offsets: Mapping[int, GroupOffset]) -> asyncio.Future[None]:
        offsets = {shard_id: offset._replace(time_us=self._now_us()) for shard_id, offset in offsets.items()}
        superseded = self._pending.of_partitions(group, offsets)
        changes: dict[bytes, bytes | None] = dict.fromkeys(map(pending_key, superseded))
        changes |= {offset_key(group, shard_id): encode_offset(offset) for shard_id, offset in offsets.items()}
        stored = self._state.put(changes)
        self._pending.end(superseded)
        if group in self.groups:
            self.groups[group].used_us = self._now_us()  # Otherwise `_forget` could expire the group during the commit.

        def apply(done: asyncio.Future[None]) -> None:
            if done.exception() is None:
                for shard_id, offset in offsets.items():
                    self._offset_stored(group, shard_id, offset)
                self._pending.ended(superseded)

        stored.add_done_callback(apply)
        return stored

    async def commit_in_transaction(
        self,
        tag: bytes,
        group: str,
        member_id: str,
        instance_id: str | None,
        generation: int,
        offsets: Mapping[int, GroupOffset],
    ) -> ErrorCode:
        """Like `commit`, but the offsets take effect only if the transaction commits.

        The member is checked and the offsets become pending without yielding. A consumer that takes over the partitions
        therefore either waits for the outcome, or has made this commit fail (KIP-447). As in Kafka, a producer that
        names no member is not checked, and a member of the current generation may commit while the group is syncing.
        """
        if generation >= 0 or member_id or instance_id is not None:
            core = self.groups[group].core if group in self.groups else ConsumerGroup()
            error = core.commit(member_id, instance_id, generation, self._loop.time())
            if error not in (ErrorCode.NONE, ErrorCode.REBALANCE_IN_PROGRESS):
                return ErrorCode.ILLEGAL_GENERATION if error is ErrorCode.STALE_MEMBER_EPOCH else error
        return await self._wait_durable(self.participant.write(tag, group, offsets))

    async def _wait_durable(self, stored: asyncio.Future[None]) -> ErrorCode:
        try:
            async with asyncio.timeout(COMMIT_S):
                await shield(stored)
        except TimeoutError:
            self._late = stored
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        return ErrorCode.NONE

    async def _is_held_up(self, keys: Iterable[bytes]) -> bool:
        """Returns whether an earlier commit that timed out is still pending, and all of these keys have pending writes.

        Some clients commit every few seconds without waiting for the response. If each commit waited for the log, the
        waits would add up and delay the heartbeats behind them.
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
        self._offset_changed(group, shard_id, offset)

    def _offset_changed(self, group: str, shard_id: int, offset: GroupOffset) -> None:
        if self.on_offset is not None:
            self.on_offset(group, shard_id, offset.topic)

    def unsettled(self) -> set[tuple[str, int | None]]:
        """Returns the group and shard id of each offset that is being written or waits for a transaction's outcome."""
        written = {parse_key(key) for key in self._state.changing if is_offset_key(key)}
        return written | self._pending.all_unstable()

    async def adopt(self, group: str, offsets: Mapping[int, GroupOffset], *, removes_members: bool) -> None:
        """Stores offsets that no client has committed, in one write. Durable on return. Raises RpcError."""
        if removes_members and group in self.groups and (members := self.groups[group].core.members):
            self.leave(group, [(member_id, None) for member_id in members])
        await shield(self._store_offsets(group, offsets))

    async def check_newest(self) -> None:
        """Verifies that this broker still owns the shard. Call it before returning offsets to a client.

        A broker that took over while this broker was paused would have newer offsets. A new owner fences the shard's
        open ledger, so the check first asks that ledger's bookies whether it was fenced. If no ledger is open or the
        bookies cannot tell, the check reads the owner from the metadata store. Raises RpcError or MetadataUnavailable.
        """
        if await self.shard.log.ownership.ask_bookies() is not LedgerOwnership.MINE:
            await self.shard.check_owned()
        self.shard.check_served()

    async def delete_offsets(self, group: str, shard_ids: Iterable[int]) -> None:
        """Deletes the group's offsets in these shards. Durable on return. Raises the same errors as `commit`."""
        known = self.groups[group]
        if found := [shard_id for shard_id in shard_ids if shard_id in known.offsets]:
            await shield(self._delete_offsets(group, known, found))

    def _delete_offsets(self, group: str, known: ServedGroup, shard_ids: Iterable[int]) -> asyncio.Future[None]:
        stored = self._state.put({offset_key(group, shard_id): None for shard_id in shard_ids})
        for shard_id in shard_ids:
            self._offset_changed(group, shard_id, known.offsets.pop(shard_id))
        stored.add_done_callback(lambda _: self._offsets_deleted(group))
        return stored

    def _offsets_deleted(self, group: str) -> None:
        """Removes deleted offsets from memory a second time, because a commit in flight may have put them back."""
        known = self.groups.get(group)
        if known is not None:
            stored = self._state.table
            known.offsets = {
                shard_id: offset for shard_id, offset in known.offsets.items() if offset_key(group, shard_id) in stored
            }
            self._follow(group)

    async def delete(self, group: str) -> None:
        """Deletes a group that has no members. Durable on return. Raises the same errors as `commit`."""
        being_stored = [key for key in self._state.changing if not is_pending_key(key) and parse_key(key)[0] == group]
        await shield(self._delete(group, being_stored))

    def _delete(self, group: str, being_stored: Iterable[bytes] = ()) -> asyncio.Future[None]:
        known = self.groups[group]
        keys = [group_key(group), *(offset_key(group, shard_id) for shard_id in known.offsets), *being_stored]
        if isinstance(known.core, IncrementalGroup):
            keys += (member_key(group, member_id) for member_id in known.core.unstored)
        deleted = self._state.put(dict.fromkeys(keys))
        deleted.add_done_callback(lambda _: self._offsets_deleted(group))
        del self.groups[group]
        for shard_id, offset in known.offsets.items():
            self._offset_changed(group, shard_id, offset)
        if known.timer is not None:
            known.timer.cancel()
        self._note_use()
        return deleted

    def _forget(self) -> None:
        """Expires unused groups, and old offsets in topics that no member consumes.

        Both accumulate over time: console tools leave a group behind each time they run, and members stop consuming
        topics.
        """
        until_us = self._now_us() - KEEP_US
        with suppress(RpcError):  # If the shard has moved, its next owner expires the groups and offsets.
            for name, group in list(self.groups.items()):
                if not group.core.members:
                    if group.used_us < until_us and not self._pending.unstable(name):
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
        self._forgets_deleted = self.shard.log.tasks.spawn(self._forget_deleted, "forget offsets in deleted topics")

    async def _forget_deleted(self) -> None:
        named: dict[str, set[int]] = defaultdict(set)
        async for group in in_slices(list(self.groups.values()), LOADED_AT_ONCE):
            for shard_id, offset in group.offsets.items():
                named[offset.topic].add(shard_id)
        with suppress(RpcError, MetadataError):  # The next pass will retry.
            # The view has no record, so it would look deleted. Its offsets expire once no member consumes it.
            topics = {topic: shards for topic, shards in named.items() if topic.rpartition("/")[2] != OFFSETS_VIEW}
            deleted = await deleted_shards(self._topics, topics)
            may_keep = deleted and len(self._state.table) < KEYS_MAX // 2
            period_s = await self._topics.undo_period_s() if may_keep else 0
            deleted = self._deletions.expired(deleted, self._now_us(), period_s)
            async for name in in_slices(list(self.groups) if deleted else (), LOADED_AT_ONCE):
                known = self.groups.get(name)
                if known is not None and (found := deleted & known.offsets.keys()):
                    self._delete_offsets(name, known, list(found)[:DELETED_AT_ONCE])
            await self._delete_leftovers(self, named)


def _not_consumed(group: ServedGroup, until_us: int) -> list[int]:
    """Returns the shards whose offsets are older than `until_us` and whose topics no member consumes."""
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
