"""The state machine of a consumer group whose coordinator assigns the partitions. Members send only heartbeats.

1. The group's epoch increases when its members, their topics or the number of partitions change. The assignor then
   computes a target: the partitions that each member should have.
2. The responses to a member's heartbeats move it towards its target. It is first told to release the partitions that
   are not in its target. When it has confirmed that, it enters the group's epoch and gets the partitions of its target
   that no other member owns. A partition therefore never has two owners, and the other partitions are consumed without
   a pause.
3. A member is removed if it sends no heartbeat for the session timeout, or does not release partitions within its
   rebalance timeout. It can no longer commit offsets.
4. A static member, which has an `instance_id`, keeps its partitions for the session timeout when it stops. A new
   process with the same instance id takes them over.
5. A response may be sent only when the member's state is stored. All changes since the last write are stored
   atomically, so a new coordinator finds a consistent state. The new coordinator computes the target again.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping

from magnetar.kafka.groups.consumer_protocol import CONSUMER, encode_assignment, encode_subscription
from magnetar.kafka.groups.events import GroupRecord, GroupState, MemberRecord
from magnetar.kafka.groups.group import MEMBERS_MAX, METADATA_BYTES_MAX
from magnetar.kafka.groups.incremental.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, preferred_assignor
from magnetar.kafka.groups.incremental.records import (
    AWAY_EPOCH,
    JOIN_EPOCH,
    LEAVE_EPOCH,
    GroupHeader,
    Heartbeat,
    HeartbeatRejected,
    HeartbeatResult,
    Member,
    Partition,
    Topic,
    by_topic,
)
from magnetar.kafka.groups.member import MEMBER_BYTES, REBALANCE_MAX_S, REBALANCE_MIN_S
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.protocol.errors import ErrorCode

PARTITIONS_MAX = 50_000
"""The maximum number of partitions in a group's topics. Other requests wait while the assignor runs."""

PARTITION_BYTES = 200
"""The memory cost of an assigned partition."""

ENTRY_BYTES = 20
"""The stored size of a topic id, and the overhead of a stored name."""


class IncrementalGroup:
    """Tracks the members of one group and the partitions that they own, following the rules in the module docstring.

    Args:
        header: The group as a previous coordinator stored it.
        members: The stored members. Each starts with a full session timeout and a full rebalance timeout.
        session_s: The session timeout of all members.
        capacity: The memory budget shared by all groups. Call `close` to release this group's share.

    Attributes:
        generation: The group's epoch.
        targets: The partitions that each member should have.
        unstored: The ids of the members that were changed or removed since `mark_stored` was last called.
    """

    protocol_type = CONSUMER

    def __init__(
        self, header: GroupHeader, members: Iterable[Member], now_s: float, session_s: float, capacity: MemberBudget
    ) -> None:
        self.generation = header.epoch
        self.topics = dict(header.topics)
        self.members: dict[str, Member] = {}
        self.assignor = DEFAULT_ASSIGNOR
        self.targets: dict[str, frozenset[Partition]] = {}
        self.unstored: set[str] = set()
        self._session_s = session_s
        self._capacity = capacity
        self._owned: set[Partition] = set()
        self._instances: dict[str, str] = {}
        self._size_bytes = 0
        self._expires_at: dict[str, float] = {}
        self._release_by: dict[str, float] = {}
        self._reported: dict[str, frozenset[Partition]] = {}
        """The partitions that each member last reported as owned."""
        for member in members:
            self._put(member)
            self._expires_at[member.member_id] = now_s + session_s
            if member.revoking:
                self._release_by[member.member_id] = now_s + member.rebalance_s
        self.mark_stored()
        self._assign()

    def close(self) -> None:
        """Releases the members' share of the budget, because another object or broker takes over the group."""
        for member in self.members.values():
            self._capacity.change(member.client_host, -_memory_bytes(member))

    def header(self) -> GroupHeader:
        return GroupHeader(self.generation, dict(self.topics))

    def mark_stored(self) -> None:
        """Notes that the header and the members in `unstored` have been handed to the log in one write."""
        self.unstored = set()

    # --- heartbeats ---

    def heartbeat(self, request: Heartbeat, now_s: float) -> HeartbeatResult:
        """Handles a request to join, stay in or leave the group. Raises HeartbeatRejected."""
        if request.epoch in (LEAVE_EPOCH, AWAY_EPOCH):
            self._leave(self._member_of(request), request.epoch, now_s)
            return HeartbeatResult(request.epoch)
        before = self._predecessor(request) if request.epoch == JOIN_EPOCH else self._current_member(request)
        self._update(before, request)
        member_id = request.member_id
        self._expires_at[member_id] = now_s + self._session_s
        if request.owned is not None:
            self._reported[member_id] = request.owned & self.members[member_id].assigned
        member = self._reconcile(self.members[member_id], request, now_s)
        is_known = member is before and request.owned is None and self._reported.get(member_id) == member.assigned
        is_waiting = not member.revoking and member.assigned != self.targets[member_id]
        return HeartbeatResult(member.epoch, None if is_known else member.assigned, is_waiting)

    def _member_of(self, request: Heartbeat) -> Member:
        error = self._problem_of(request.member_id, request.instance_id)
        if error is ErrorCode.FENCED_INSTANCE_ID:
            raise HeartbeatRejected(error, "another consumer has taken over this group.instance.id: stop this consumer")
        if error is not ErrorCode.NONE:
            raise unknown_member()
        return self.members[request.member_id]

    def _problem_of(self, member_id: str, instance_id: str | None) -> ErrorCode:
        if instance_id is not None and self._instances.get(instance_id, member_id) != member_id:
            return ErrorCode.FENCED_INSTANCE_ID
        member = self.members.get(member_id)
        is_known = member is not None and instance_id in (None, member.instance_id)
        return ErrorCode.NONE if is_known else ErrorCode.UNKNOWN_MEMBER_ID

    def _current_member(self, request: Heartbeat) -> Member:
        """Returns the member that sent the request.

        The request must have the member's current epoch, or the previous epoch if the client has missed the response
        with the current one.
        """
        member = self._member_of(request)
        missed_response = (
            request.epoch == member.previous_epoch
            and request.owned is not None
            and request.owned <= member.assigned | member.revoking
        )
        if request.epoch != member.epoch and not missed_response:
            raise HeartbeatRejected(
                ErrorCode.FENCED_MEMBER_EPOCH,
                "the member's epoch is outdated: release all partitions and join again "
                f"(sent=`{request.epoch}` current=`{member.epoch}`)",
            )
        return member

    def _predecessor(self, request: Heartbeat) -> Member | None:
        """Returns the member whose partitions a joining client takes over.

        That is the client's own earlier membership, or a static member that has stopped.
        """
        member = self.members.get(request.member_id)
        if member is not None and member.instance_id != request.instance_id:
            raise HeartbeatRejected(
                ErrorCode.INVALID_REQUEST, "this member id belongs to another instance id: join with a new member id"
            )
        if member is None and request.instance_id in self._instances:
            member = self.members[self._instances[request.instance_id]]
            if member.epoch != AWAY_EPOCH:
                raise HeartbeatRejected(
                    ErrorCode.UNRELEASED_INSTANCE_ID,
                    "another consumer has this group.instance.id: close that consumer, or wait until its session "
                    f"expires (session_s=`{self._session_s:g}`)",
                )
        return member

    def _update(self, before: Member | None, request: Heartbeat) -> None:
        """Applies the member's settings and topics, and starts a new epoch if they can change the target."""
        member = _updated(before or Member(request.member_id, request.instance_id), request)
        changed = {key: topic for key, topic in (request.topics or {}).items() if self.topics.get(key) != topic}
        if member == before and not changed:
            return
        self._check_limits(before, member, changed)
        if before is not None and before.member_id != member.member_id:
            self.targets[member.member_id] = self.targets[before.member_id]
            self._remove(before)
        self._put(member)
        self.unstored.add(member.member_id)  # A write also stores the header, which may be all that has changed.
        self._share({key: topic for key, topic in changed.items() if key not in self.topics}, member)
        self.topics |= changed
        if changed or before is None or (before.topics, before.assignor) != (member.topics, member.assignor):
            self._next_epoch()

    def _check_limits(self, before: Member | None, member: Member, changed: Mapping[bytes, Topic]) -> None:
        topics = self.topics | dict(changed)
        partitions = sum(topic.partitions for topic in topics.values())
        more_partitions = partitions - sum(topic.partitions for topic in self.topics.values())
        more_bytes = _size_bytes(member) - (0 if before is None else _size_bytes(before))
        size_bytes = self._size_bytes + more_bytes + sum(len(topic.name) + ENTRY_BYTES for topic in topics.values())
        more_memory = more_bytes + more_partitions * PARTITION_BYTES + (MEMBER_BYTES if before is None else 0)
        if before is None and len(self.members) >= MEMBERS_MAX:
            problem = f"the group has too many members: use fewer consumers (max=`{MEMBERS_MAX}`)"
        elif more_partitions > 0 and partitions > PARTITIONS_MAX:
            problem = f"the group's topics have too many partitions: use several groups (max=`{PARTITIONS_MAX}`)"
        elif more_bytes > 0 and size_bytes > METADATA_BYTES_MAX:
            problem = f"the group's subscriptions are too large: use several groups (max_bytes=`{METADATA_BYTES_MAX}`)"
        elif not self._capacity.allows(member.client_host, more_memory):
            problem = "the broker has no memory for more group members from this host: close unused consumers"
        else:
            return
        raise HeartbeatRejected(ErrorCode.GROUP_MAX_SIZE_REACHED, problem)

    def _share(self, new: Mapping[bytes, Topic], finder: Member) -> None:
        """Adds topics that are new to the group to the other members that subscribe to them.

        Otherwise the member that reports a new topic first would get all of its partitions, and lose most of them a
        moment later. If a member may not consume the topic, its next heartbeat removes the topic before the member gets
        any of the topic's partitions.
        """
        named = {topic.name: key for key, topic in new.items()}
        matched = {key for name, key in named.items() if name not in finder.subscription.names}
        for member in list(self.members.values()) if new else ():
            names, pattern = member.subscription
            topics = member.topics | {named[name] for name in names if name in named}
            if pattern == finder.subscription.pattern:
                topics |= matched
            if self._size_bytes + ENTRY_BYTES * (len(topics) - len(member.topics)) <= METADATA_BYTES_MAX:
                self._put(member._replace(topics=topics))

    def _reconcile(self, member: Member, request: Heartbeat, now_s: float) -> Member:
        """Moves the member one step towards its target, and returns its new state."""
        member_id, target = member.member_id, self.targets[member.member_id]
        if request.epoch == JOIN_EPOCH:  # A client that joins consumes nothing.
            released_epoch = max(member.epoch, member.released_epoch, self.generation - 1)
            member = self._release(member._replace(assigned=member.assigned & target), released_epoch)
        elif member.revoking:
            if request.owned is None or not request.owned.isdisjoint(member.revoking):
                return member
            member = self._release(member, member.epoch)
        if revoking := member.assigned - target:
            self._release_by[member_id] = now_s + member.rebalance_s
            return self._put(member._replace(assigned=member.assigned & target, revoking=revoking))
        if member.epoch != self.generation:
            member = member._replace(epoch=self.generation, previous_epoch=request.epoch)
        if free := target - member.assigned - self._owned:
            member = member._replace(assigned=member.assigned | free)
        return self._put(member)

    def _release(self, member: Member, released_epoch: int) -> Member:
        self._release_by.pop(member.member_id, None)
        return self._put(member._replace(revoking=frozenset(), released_epoch=released_epoch))

    def _leave(self, member: Member, epoch: int, now_s: float) -> None:
        if epoch == LEAVE_EPOCH or member.instance_id is None:
            self._remove(member)
            self._next_epoch()
            return
        assigned = member.assigned & self.targets[member.member_id]
        self._release(member._replace(epoch=AWAY_EPOCH, previous_epoch=AWAY_EPOCH, assigned=assigned), self.generation)
        self._expires_at[member.member_id] = now_s + self._session_s

    # --- other requests ---

    def commit(self, member_id: str, instance_id: str | None, epoch: int, _now_s: float) -> ErrorCode:
        """Checks whether the client may commit offsets. A client that assigns partitions itself sends no epoch.

        A client often sends a commit while the response that gives the member a new epoch is still in flight. An
        earlier epoch is therefore accepted if the member still owns every partition that it owned in that epoch.
        """
        if epoch < 0 and not member_id and not self.members:
            return ErrorCode.NONE
        if (error := self._problem_of(member_id, instance_id)) is not ErrorCode.NONE:
            return error
        member = self.members[member_id]
        is_valid = epoch > 0 and (epoch == member.epoch or member.released_epoch < epoch < member.epoch)
        return ErrorCode.NONE if is_valid else ErrorCode.STALE_MEMBER_EPOCH

    def leave(self, leaving: Iterable[tuple[str, str | None]], _now_s: float) -> list[ErrorCode]:
        """Removes members for an administrator, and returns an error code for each (member id, instance id)."""
        errors = []
        for member_id, instance_id in leaving:
            member_id = member_id or self._instances.get(instance_id or "", "")
            errors.append(self._problem_of(member_id, instance_id))
            if errors[-1] is ErrorCode.NONE:
                self._remove(self.members[member_id])
        if ErrorCode.NONE in errors:
            self._next_epoch()
        return errors

    # --- timeouts ---

    def due_at(self) -> float | None:
        """Returns the time at which `tick` must next be called, or None if nothing is scheduled."""
        return min((*self._expires_at.values(), *self._release_by.values()), default=None)

    def tick(self, now_s: float) -> None:
        """Removes the members whose session has expired, or that have not released partitions in time."""
        deadlines = (*self._expires_at.items(), *self._release_by.items())
        self.leave({(member_id, None) for member_id, due_s in deadlines if due_s <= now_s}, now_s)

    # --- changing the state ---

    def _next_epoch(self) -> None:
        self.generation += 1
        used = {key for member in self.members.values() for key in member.topics}
        # The group remembers a topic's name until the last of the topic's partitions is released, because descriptions
        # of the group need the name.
        used.update(key for key, _ in self._owned)
        self.topics = {key: topic for key, topic in self.topics.items() if key in used}
        self._assign()

    def _assign(self) -> None:
        members = list(self.members.values())
        self.assignor = preferred_assignor(members)
        self.targets = {key: frozenset(found) for key, found in ASSIGNORS[self.assignor](members, self.topics).items()}
        for member in members:
            if member.epoch == AWAY_EPOCH:  # The member consumes nothing, and cannot confirm a release.
                self._put(member._replace(assigned=member.assigned & self.targets[member.member_id]))

    def _put(self, member: Member) -> Member:
        """Adds or replaces a member. Returns the previous object if nothing has changed."""
        before = self.members.get(member.member_id)
        if before is not None:
            if before == member:
                return before
            self._uncount(before)
        self.members[member.member_id] = member
        self.unstored.add(member.member_id)
        self._owned.update(member.assigned, member.revoking)
        self._size_bytes += _size_bytes(member)
        self._capacity.change(member.client_host, _memory_bytes(member))
        if member.instance_id is not None:
            self._instances[member.instance_id] = member.member_id
        return member

    def _remove(self, member: Member) -> None:
        self._uncount(member)
        self.unstored.add(member.member_id)
        for by_member in (self.members, self.targets, self._expires_at, self._release_by, self._reported):
            by_member.pop(member.member_id, None)
        if member.instance_id is not None:
            del self._instances[member.instance_id]

    def _uncount(self, member: Member) -> None:
        self._owned.difference_update(member.assigned, member.revoking)
        self._size_bytes -= _size_bytes(member)
        self._capacity.change(member.client_host, -_memory_bytes(member))

    # --- descriptions ---

    @property
    def state(self) -> GroupState:
        if not self.members:
            return GroupState.EMPTY
        is_stable = all(
            member.epoch == AWAY_EPOCH
            or (member.epoch == self.generation and member.assigned == self.targets[key] and not member.revoking)
            for key, member in self.members.items()
        )
        return GroupState.STABLE if is_stable else GroupState.RECONCILING

    def topic_names(self, member: Member) -> Iterator[str]:
        """Yields the topics that the member names or that match its pattern. A name may be repeated."""
        yield from (self.topics[key].name for key in member.topics)
        yield from member.subscription.names

    def record(self) -> GroupRecord:
        """Describes the group in the form of a classic group, for code and clients that know only that form."""
        members = tuple(
            MemberRecord(
                member.member_id,
                member.instance_id,
                member.client_id,
                member.client_host,
                self._session_s,
                member.rebalance_s,
                encode_subscription(sorted({*self.topic_names(member)})),
                encode_assignment({self.topics[key].name: found for key, found in by_topic(member.assigned).items()}),
            )
            for member in self.members.values()
        )
        return GroupRecord(self.generation, CONSUMER, self.assignor, "", members)


def unknown_member() -> HeartbeatRejected:
    return HeartbeatRejected(
        ErrorCode.UNKNOWN_MEMBER_ID, "the consumer is not a member of the group: release all partitions and join again"
    )


def _updated(member: Member, request: Heartbeat) -> Member:
    rebalance_s = member.rebalance_s if request.rebalance_s is None else request.rebalance_s
    # Clients omit the assignor both when it is unchanged and when they have no preference.
    assignor = request.assignor or ("" if request.epoch == JOIN_EPOCH else member.assignor)
    return member._replace(
        member_id=request.member_id,
        rack_id=member.rack_id if request.rack_id is None else request.rack_id,
        client_id=request.client_id,
        client_host=request.client_host,
        rebalance_s=max(REBALANCE_MIN_S, min(rebalance_s, REBALANCE_MAX_S)),
        assignor=assignor,
        subscription=member.subscription if request.subscription is None else request.subscription,
        topics=member.topics if request.topics is None else frozenset(request.topics),
    )


def _size_bytes(member: Member) -> int:
    """Returns roughly how many bytes the member takes in the log, without its partitions."""
    names, pattern = member.subscription
    texts = (member.member_id, member.instance_id or "", member.rack_id or "", member.client_id, pattern, *names)
    return len("".join(texts).encode()) + ENTRY_BYTES * (len(names) + len(member.topics))


def _memory_bytes(member: Member) -> int:
    return MEMBER_BYTES + _size_bytes(member) + PARTITION_BYTES * (len(member.assigned) + len(member.revoking))
