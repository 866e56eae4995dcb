"""The state machine of a Kafka consumer group: its members, its generation and their assignments.

Clients compute the assignment, and the group only coordinates them. The rules are:

1. A membership change starts a rebalance, in which every member has to rejoin. The rebalance completes when all members
   have joined, or at its deadline, without the members that have not joined by then.
2. Each completed rebalance starts a new generation. All members learn who the leader is, and the leader also receives
   the member list. The leader sends the assignment, and the other members wait for their parts of it.
3. An assignment is sent to the members only after it is stored, so a new coordinator continues with the same
   generation.
4. A member that sends nothing for its session timeout is removed. A member that is waiting for a response counts as
   alive.
5. A static member, which has an `instance_id`, may return under a new member id within its session timeout without
   causing a rebalance.
6. The members share a budget for their metadata. A member that needs no more than an equal share always fits: if the
   budget is exhausted, the largest member is evicted, and is rejected when it tries to rejoin.

Each event is a method call. Some responses are deferred: `take` returns the responses that are due and the records that
must be stored.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping

from magnetar.kafka.groups.consumer_protocol import wants_the_same
from magnetar.kafka.groups.events import (
    GroupEffect,
    GroupRecord,
    GroupState,
    JoinRequest,
    JoinResult,
    MemberRecord,
    StoreGroup,
    SyncResult,
)
from magnetar.kafka.groups.eviction import crowded_out
from magnetar.kafka.groups.member import MEMBER_BYTES, GroupMember, common_protocols, new_member, offered_bytes
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.protocol.errors import ErrorCode

FIRST_JOIN_S = 0.5
"""How long an empty group waits for more members after the first join.

Applications start several consumers at once, and each consumer would otherwise trigger a rebalance.
"""

INVITED_S = 10.0
"""How long a rebalance waits for a client that was asked to rejoin with its new id."""

LOST_S = 3.0
"""How long a member is kept if its connection is lost while it waits for a response.

The time is short because removing the member costs little: it has no assignment yet. Keeping it would delay the
rebalance for all other members.
"""

MEMBERS_MAX = 1_000
METADATA_BYTES_MAX = 2 << 20
"""The maximum total size of all members' metadata and names.

The members' assignments may take the same amount again. Metadata and assignments are stored together in one message of
the internal topic.
"""

PROTOCOLS_MAX = 100
"""The maximum number of protocols per member. The protocols of all members are compared on each join."""

SESSION_MIN_S = 1.0
SESSION_MAX_S = 1_800.0


class ConsumerGroup:
    """Tracks the members and rebalances of one consumer group, following the rules in the module docstring.

    Args:
        record: The group as a previous coordinator stored it. Every member starts with a full session timeout.
        capacity: The memory budget shared by all groups. Call `close` to release this group's share.
    """

    def __init__(
        self, record: GroupRecord = GroupRecord(), now_s: float = 0.0, capacity: MemberBudget | None = None
    ) -> None:
        self._capacity = capacity or MemberBudget()
        self.state = GroupState.STABLE if record.members else GroupState.EMPTY
        self.generation = record.generation
        self.protocol_type = record.protocol_type
        self.protocol = record.protocol
        self.leader = record.leader
        self.members: dict[str, GroupMember] = {}
        self._instances: dict[str, str] = {}
        self._fenced: dict[str, None] = {}
        """The ids of static members that another client has replaced.

        A client that uses one of these ids gets an error that stops it permanently. A client with any other unknown id
        is only told to rejoin, because a previous coordinator may have issued that id and failed to store it.
        """
        self._invited: dict[str, float] = {}
        """Member ids that were issued but not yet used, with their expiry times."""
        self._now_s = now_s
        """The time of the event that is being handled."""
        self._has_lost_members = False
        self._deadline = 0.0
        """The deadline by which members have to join or sync."""
        self._first_join_until = 0.0
        self._numbers = 0
        self._assigned_by = 0
        """The number of the `StoreGroup` record with this generation's assignment, or 0 until the leader has sent one.
        """
        self._replaced: list[tuple[int, JoinResult]] = []
        """Pending responses to restarted static members.

        Each is paired with the number of the `StoreGroup` record that must be durable before the response is sent.
        """
        self._effects: list[GroupEffect] = []
        for stored in record.members:
            self._restore(stored)

    def _restore(self, stored: MemberRecord) -> None:
        member = GroupMember(
            stored.member_id,
            stored.instance_id,
            stored.client_id,
            stored.client_host,
            stored.session_s,
            stored.rebalance_s,
            ((self.protocol, stored.metadata),),
            self._now_s + stored.session_s,
            stored.assignment,
        )
        self._add(member)

    def close(self) -> None:
        """Releases the members' share of the budget, because another object or broker takes over the group."""
        for member in self.members.values():
            self._uncount(member)

    def take(self) -> list[GroupEffect]:
        """Returns and clears the effects of the events since the last call."""
        effects, self._effects = self._effects, []
        return effects

    # --- joining ---

    def join(self, request: JoinRequest, now_s: float) -> None:
        self._now_s = now_s
        error = self._problem_of_join(request)
        member = self.members.get(request.member_id)
        if error is not ErrorCode.NONE:
            self._effects.append(JoinResult(request.caller, error, request.member_id))
        elif not request.member_id and request.instance_id is None and request.confirms_id:
            self._invite(request)
        else:
            self._admit(member, request)

    def _invite(self, request: JoinRequest) -> None:
        """Issues a member id with which the client must rejoin. If the group is full, the oldest unused id is
        dropped."""
        if len(self.members) + len(self._invited) >= MEMBERS_MAX:
            del self._invited[next(iter(self._invited))]
        self._invited[request.new_id] = self._now_s + INVITED_S
        self._effects.append(JoinResult(request.caller, ErrorCode.MEMBER_ID_REQUIRED, request.new_id))

    def _admit(self, member: GroupMember | None, request: JoinRequest) -> None:
        leaving = self._crowded_out(request) or ()
        for one in leaving:
            self._remove(self.members[one])
        if member is not None:
            self._join_again(member, request)
        elif request.member_id:
            del self._invited[request.member_id]
            self._join_first(request.member_id, request)
        elif request.instance_id in self._instances:
            self._replace(self.members[self._instances[request.instance_id]], request)
        else:
            self._join_first(request.new_id, request)
        if leaving:
            self._members_removed()

    def _problem_of_join(self, request: JoinRequest) -> ErrorCode:
        if not SESSION_MIN_S <= request.session_s <= SESSION_MAX_S:
            return ErrorCode.INVALID_SESSION_TIMEOUT
        if request.member_id and (request.member_id not in self._invited or request.instance_id is not None):
            error = self._problem_of(request.member_id, request.instance_id)
            if error is not ErrorCode.NONE:
                return error
        elif len(self.members) >= MEMBERS_MAX and request.instance_id not in self._instances:
            return ErrorCode.GROUP_MAX_SIZE_REACHED
        if len(request.protocols) > PROTOCOLS_MAX:
            return ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        if self._crowded_out(request) is None or not self._has_capacity(request):
            return ErrorCode.GROUP_MAX_SIZE_REACHED
        others = self._others(request)
        offers = [request.protocols, *(other.protocols for other in others)]
        common = common_protocols(offers)
        if not request.protocol_type or not common or (others and request.protocol_type != self.protocol_type):
            return ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        return ErrorCode.NONE

    def _others(self, request: JoinRequest) -> list[GroupMember]:
        """Returns all members except the member that is rejoining or being replaced."""
        replaced = self._instances.get(request.instance_id or "", request.member_id)
        return [member for name, member in self.members.items() if name != replaced]

    def _crowded_out(self, request: JoinRequest) -> list[str] | None:
        """Returns the members to evict so that the joining member fits, or None if that member is too large itself."""
        others = {member.member_id: member.offered_bytes for member in self._others(request)}
        return crowded_out(offered_bytes(request), others, METADATA_BYTES_MAX)

    def _has_capacity(self, request: JoinRequest) -> bool:
        before = self.members.get(self._instances.get(request.instance_id or "", request.member_id))
        counted_bytes = 0 if before is None else before.counted[1]
        return self._capacity.allows(request.client_host, offered_bytes(request) + MEMBER_BYTES - counted_bytes)

    def _count(self, member: GroupMember) -> None:
        """Updates the member's charge against the budget. Call it whenever the member's size changes."""
        self._uncount(member)
        member.counted = member.client_host, member.offered_bytes + len(member.assignment) + MEMBER_BYTES
        self._capacity.change(*member.counted)

    def _uncount(self, member: GroupMember) -> None:
        host, size_bytes = member.counted
        self._capacity.change(host, -size_bytes)
        member.counted = "", 0

    def _join_first(self, member_id: str, request: JoinRequest) -> None:
        member = new_member(member_id, request, self._now_s)
        if self.state is GroupState.EMPTY:
            self._first_join_until = self._now_s + FIRST_JOIN_S
        self._add(member)
        self.protocol_type = request.protocol_type
        self._rebalance()

    def _join_again(self, member: GroupMember, request: JoinRequest) -> None:
        """Handles a join from a known member, which either missed the response or wants a rebalance."""
        has_changed = request.protocols != member.protocols
        if self.state is GroupState.STABLE:
            # Compare only the chosen protocol's metadata. The metadata of other protocols is not stored, so a new
            # coordinator does not know it.
            has_changed = dict(request.protocols).get(self.protocol) != member.metadata(self.protocol)
        self._update(member, request)
        is_leader = member.member_id == self.leader
        if has_changed or self.state is GroupState.JOINING or (self.state is GroupState.STABLE and is_leader):
            # The leader of a stable group rejoins when topic metadata has changed, which needs a new assignment.
            self._rebalance()
        else:
            self._respond_to_join(member)

    def _update(self, member: GroupMember, request: JoinRequest) -> None:
        if member.joins is not None:
            self._effects.append(JoinResult(member.joins, ErrorCode.REBALANCE_IN_PROGRESS, member.member_id))
        member.join_again(request, self._now_s)
        self._count(member)

    def _replace(self, old: GroupMember, request: JoinRequest) -> None:
        """Replaces a static member that has restarted. If its topics are unchanged, it keeps its assignment.

        The response contains the leader's id from before the replacement, so the restarted member never sees itself as
        the leader. A member that saw itself as the leader would compute a new assignment, which the other members of a
        stable group would never request.
        """
        self._end_waiting(old, ErrorCode.FENCED_INSTANCE_ID)
        self._fenced[old.member_id] = None
        if len(self._fenced) > MEMBERS_MAX:
            del self._fenced[next(iter(self._fenced))]
        leader = self.leader
        member = new_member(request.new_id, request, self._now_s)
        member.assignment = old.assignment
        self.members = {
            name if one is not old else member.member_id: one if one is not old else member
            for name, one in self.members.items()
        }
        self._instances[request.instance_id or ""] = member.member_id
        self._uncount(old)
        self._count(member)
        if self.leader == old.member_id:
            self.leader = member.member_id
        if self.state is not GroupState.STABLE or not wants_the_same(
            member.metadata(self.protocol), old.metadata(self.protocol)
        ):
            self._rebalance()
            return
        member.joins = None
        response = JoinResult(
            request.caller,
            ErrorCode.NONE,
            member.member_id,
            self.generation,
            self.protocol_type,
            self.protocol,
            leader,
        )
        self._replaced.append((self._store(), response))

    # --- a rebalance ---

    def _rebalance(self) -> None:
        """Starts a rebalance, in which every member has to rejoin."""
        if self.state is not GroupState.JOINING:
            self.state = GroupState.JOINING
            self._deadline = self._now_s + max((one.rebalance_s for one in self.members.values()), default=0.0)
            for member in self.members.values():
                member.must_sync = False
                self._end_sync(member, ErrorCode.REBALANCE_IN_PROGRESS)
        self._complete_if_all_joined()

    def _complete_if_all_joined(self) -> None:
        if not self.members or (self._have_all_joined and self._now_s >= self._first_join_until):
            self._complete()

    @property
    def _have_all_joined(self) -> bool:
        return not self._invited and all(member.joins is not None for member in self.members.values())

    def _complete(self) -> None:
        """Starts the next generation with the members that have joined and the static members that may still return."""
        self.generation += 1
        self._assigned_by = 0
        self._has_lost_members = False
        if not self.members:
            self.state = GroupState.EMPTY
            self.protocol = self.leader = ""
            self._store()
            return
        joined = [member for member in self.members.values() if member.joins is not None]
        self.state = GroupState.SYNCING
        self.protocol = self._chosen_protocol()
        if self.leader not in {member.member_id for member in joined}:
            self.leader = joined[0].member_id
        self._deadline = self._now_s + max(member.rebalance_s for member in joined)
        for member in joined:
            member.must_sync = True
            member.assignment = b""
            self._count(member)
            member.seen(self._now_s)
            self._respond_to_join(member)

    def _chosen_protocol(self) -> str:
        """Returns the protocol that most members prefer among the protocols that all members support."""
        offers = [member.protocols for member in self.members.values()]
        common = common_protocols(offers)
        votes = [next(name for name, _ in offer if name in common) for offer in offers]
        return max(common, key=votes.count)

    def _respond_to_join(self, member: GroupMember) -> None:
        assert member.joins is not None
        members: tuple[tuple[str, str | None, bytes], ...] = ()
        if member.member_id == self.leader:
            members = tuple(
                (one.member_id, one.instance_id, one.metadata(self.protocol)) for one in self.members.values()
            )
        response = JoinResult(
            member.joins,
            ErrorCode.NONE,
            member.member_id,
            self.generation,
            self.protocol_type,
            self.protocol,
            self.leader,
            members,
        )
        member.joins = None
        self._effects.append(response)

    def sync(
        self,
        caller: int,
        member_id: str,
        instance_id: str | None,
        generation: int,
        assignments: Mapping[str, bytes],
        now_s: float,
    ) -> None:
        """Handles a member's request for its assignment. The leader's request carries all the assignments."""
        self._now_s = now_s
        error = self._problem_of_generation(member_id, instance_id, generation)
        if error is ErrorCode.NONE and self.state is GroupState.JOINING:
            error = ErrorCode.REBALANCE_IN_PROGRESS
        if error is ErrorCode.NONE:
            error = self._problem_of_size(self.members[member_id], sum(map(len, assignments.values())))
        if error is not ErrorCode.NONE:
            self._effects.append(SyncResult(caller, error))
            return
        member = self.members[member_id]
        self._end_sync(member, ErrorCode.REBALANCE_IN_PROGRESS)
        member.seen(self._now_s)
        member.must_sync = False
        member.syncs = caller
        if self.state is GroupState.STABLE:
            self._respond_to_sync(member)
        elif member_id == self.leader and not self._assigned_by:
            for one in self.members.values():
                one.assignment = assignments.get(one.member_id, b"")
                self._count(one)
            self._assigned_by = self._store()

    def _problem_of_size(self, member: GroupMember, assigned_bytes: int) -> ErrorCode:
        """Returns an error if the assignments that a member sends are too large, and otherwise NONE."""
        has_capacity = self.state is not GroupState.SYNCING or self._capacity.allows(member.client_host, assigned_bytes)
        return (
            ErrorCode.NONE
            if has_capacity and assigned_bytes <= METADATA_BYTES_MAX
            else ErrorCode.GROUP_MAX_SIZE_REACHED
        )

    def stored(self, number: int, now_s: float) -> None:
        """Reports that the record with this number, and therefore every earlier record, is durable."""
        self._now_s = now_s
        self._effects += [response for due, response in self._replaced if due <= number]
        self._replaced = [(due, response) for due, response in self._replaced if due > number]
        if self.state is GroupState.SYNCING and 0 < self._assigned_by <= number:
            self.state = GroupState.STABLE
            for member in self.members.values():
                if member.syncs is not None:
                    self._respond_to_sync(member)

    def _respond_to_sync(self, member: GroupMember) -> None:
        assert member.syncs is not None
        response = SyncResult(member.syncs, ErrorCode.NONE, self.protocol_type, self.protocol, member.assignment)
        member.syncs = None
        member.seen(self._now_s)
        self._effects.append(response)

    def _store(self) -> int:
        self._numbers += 1
        self._effects.append(StoreGroup(self._numbers, self.record()))
        return self._numbers

    def record(self) -> GroupRecord:
        members = tuple(
            MemberRecord(
                one.member_id,
                one.instance_id,
                one.client_id,
                one.client_host,
                one.session_s,
                one.rebalance_s,
                one.metadata(self.protocol),
                one.assignment,
            )
            for one in self.members.values()
        )
        return GroupRecord(self.generation, self.protocol_type, self.protocol, self.leader, members)

    # --- other requests of members ---

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int, now_s: float) -> ErrorCode:
        self._now_s = now_s
        error = self._problem_of_generation(member_id, instance_id, generation)
        if error is not ErrorCode.NONE:
            return error
        self.members[member_id].seen(self._now_s)
        return ErrorCode.REBALANCE_IN_PROGRESS if self.state is GroupState.JOINING else ErrorCode.NONE

    def commit(self, member_id: str, instance_id: str | None, generation: int, now_s: float) -> ErrorCode:
        """Checks whether the client may commit offsets. A client that assigns partitions itself sends no generation.

        While members are rejoining, a member may still commit what it has processed. Once the group is syncing, commits
        are rejected, because a newer generation has begun.
        """
        self._now_s = now_s
        if generation < 0 and not member_id and not self.members:
            return ErrorCode.NONE
        error = self._problem_of_generation(member_id, instance_id, generation)
        if error is not ErrorCode.NONE:
            return error
        self.members[member_id].seen(self._now_s)
        return ErrorCode.REBALANCE_IN_PROGRESS if self.state is GroupState.SYNCING else ErrorCode.NONE

    def leave(self, leaving: Iterable[tuple[str, str | None]], now_s: float) -> list[ErrorCode]:
        """Removes members, each given as (member id, instance id), and returns an error code for each.

        An administrator identifies static members by their instance id alone.
        """
        self._now_s = now_s
        errors = []
        for member_id, instance_id in leaving:
            if self._invited.pop(member_id, None) is not None:
                errors.append(ErrorCode.NONE)
                continue
            member_id = member_id or self._instances.get(instance_id or "", "")
            errors.append(self._problem_of(member_id, instance_id))
            if errors[-1] is ErrorCode.NONE:
                self._remove(self.members[member_id])
        self._members_removed()
        return errors

    def _problem_of(self, member_id: str, instance_id: str | None) -> ErrorCode:
        if instance_id is not None and member_id in self._fenced:
            return ErrorCode.FENCED_INSTANCE_ID
        member = self.members.get(member_id)
        is_known = member is not None and (instance_id is None or member.instance_id == instance_id)
        return ErrorCode.NONE if is_known else ErrorCode.UNKNOWN_MEMBER_ID

    def _problem_of_generation(self, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        error = self._problem_of(member_id, instance_id)
        if error is ErrorCode.NONE and generation != self.generation:
            return ErrorCode.ILLEGAL_GENERATION
        return error

    # --- lost members and timeouts ---

    def gone(self, caller: int, now_s: float) -> None:
        """Handles the loss of a connection that awaited a response. A static member keeps its full session timeout."""
        self._now_s = now_s
        for member in self.members.values():
            if caller in (member.joins, member.syncs):
                member.joins = member.syncs = None
                unavailable_s = member.session_s if member.instance_id is not None else min(LOST_S, member.session_s)
                member.expires_at = self._now_s + unavailable_s

    def due_at(self) -> float | None:
        """Returns the time at which `tick` must next be called, or None if nothing is scheduled."""
        due = [member.expires_at for member in self.members.values() if not member.is_waiting]
        due += self._invited.values()
        if self.state is GroupState.JOINING:
            due += [self._deadline]
            due += [self._first_join_until] if self._have_all_joined else []
        elif any(member.must_sync for member in self.members.values()):
            due.append(self._deadline)
        return min(due, default=None)

    def tick(self, now_s: float) -> None:
        """Removes expired members, and completes a rebalance that has waited long enough."""
        self._now_s = now_s
        self._invited = {name: until for name, until in self._invited.items() if until > self._now_s}
        for member in list(self.members.values()):
            if not member.is_waiting and member.expires_at <= self._now_s:
                self._remove(member)
        if self._now_s >= self._deadline:
            self._deadline_reached()
        self._members_removed()

    def _deadline_reached(self) -> None:
        if self.state is not GroupState.JOINING:
            for member in [member for member in self.members.values() if member.must_sync]:
                self._remove(member)
            return
        self._invited.clear()
        for member in [one for one in self.members.values() if one.joins is None and one.instance_id is None]:
            self._remove(member)
        if any(member.joins is not None for member in self.members.values()):
            self._complete()
        else:
            # Only static members remain, and none has joined. The rebalance ends when their sessions expire.
            self._deadline = self._now_s + max((one.rebalance_s for one in self.members.values()), default=0.0)

    def _add(self, member: GroupMember) -> None:
        self.members[member.member_id] = member
        self._count(member)
        if member.instance_id is not None:
            self._instances[member.instance_id] = member.member_id

    def _remove(self, member: GroupMember) -> None:
        """Removes one member. The caller must call `_members_removed` after the last removal."""
        del self.members[member.member_id]
        self._uncount(member)
        if member.instance_id is not None:
            del self._instances[member.instance_id]
        self._end_waiting(member, ErrorCode.UNKNOWN_MEMBER_ID)
        self._has_lost_members = True

    def _members_removed(self) -> None:
        if self._has_lost_members and self.state is not GroupState.JOINING:
            self._rebalance()
        elif self.state is GroupState.JOINING:
            self._complete_if_all_joined()
        self._has_lost_members = False

    def _end_waiting(self, member: GroupMember, error: ErrorCode) -> None:
        if member.joins is not None:
            self._effects.append(JoinResult(member.joins, error, member.member_id))
            member.joins = None
        self._end_sync(member, error)

    def _end_sync(self, member: GroupMember, error: ErrorCode) -> None:
        if member.syncs is not None:
            self._effects.append(SyncResult(member.syncs, error))
            member.syncs = None
            member.seen(self._now_s)
