"""The assignors, which decide which member should consume each partition.

An assignor gives every partition to exactly one of the members that subscribe to its topic. The result depends only on
stored state, so a new coordinator reaches the same result for a stable group.

Pure: this module does no I/O.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TypeAlias

from magnetar.kafka.groups.incremental.records import Member, Partition, Topic

DEFAULT_ASSIGNOR = "uniform"

PASSES_MAX = 10
"""How often the uniform assignor goes through all topics to even out members whose subscriptions differ."""

Assignment: TypeAlias = dict[str, list[Partition]]
"""The partitions of each member, by member id."""


def assign_ranges(members: Collection[Member], topics: Mapping[bytes, Topic]) -> Assignment:
    """Divides each topic into consecutive ranges of partitions, one for each subscriber.

    If topics have the same subscribers and the same number of partitions, a member gets the same partition numbers in
    all of them.
    """
    assignment: Assignment = {member.member_id: [] for member in members}
    for topic_id, subscribers in _subscribers(members).items():
        share, extra = divmod(topics[topic_id].partitions, len(subscribers))
        for place, member_id in enumerate(subscribers):
            first = place * share + min(place, extra)
            assignment[member_id] += ((topic_id, number) for number in range(first, first + share + (place < extra)))
    return assignment


def assign_uniformly(members: Collection[Member], topics: Mapping[bytes, Topic]) -> Assignment:
    """Gives the members equal numbers of partitions as far as their subscriptions allow, and moves few partitions.

    1. Topics that have the same subscribers form a pool. Members keep the partitions that they have in each pool.
    2. Each remaining partition goes to the subscriber with the fewest partitions. Pools with few subscribers come
       first, because they leave the least choice.
    3. In each pool, partitions move from the busiest member to the least busy one until the two differ by at most one.
    """
    owners = {partition: member.member_id for member in members for partition in member.assigned}
    pooled: dict[tuple[str, ...], list[Partition]] = defaultdict(list)
    for topic_id, subscribers in sorted(_subscribers(members).items()):
        pooled[tuple(subscribers)] += ((topic_id, number) for number in range(topics[topic_id].partitions))
    loads: Counter[str] = Counter()
    pools = [_Pool(subscribers, pooled[subscribers], owners, loads) for subscribers in sorted(pooled, key=len)]
    for pool in pools:
        pool.assign_unowned()
    for _ in range(PASSES_MAX):
        if not sum(pool.even_out() for pool in pools):
            break
    assignment: Assignment = {member.member_id: [] for member in members}
    for pool in pools:
        for member_id, partitions in pool.shares.items():
            assignment[member_id] += partitions
    return assignment


class _Pool:
    """The partitions of topics that have the same subscribers. `loads` counts each member's partitions in all pools."""

    def __init__(
        self,
        subscribers: Iterable[str],
        partitions: Iterable[Partition],
        owners: Mapping[Partition, str],
        loads: Counter[str],
    ) -> None:
        self.shares: Assignment = {member_id: [] for member_id in subscribers}
        self._unowned: list[Partition] = []
        self._loads = loads
        for partition in partitions:
            self.shares.get(owners.get(partition, ""), self._unowned).append(partition)
        for member_id, share in self.shares.items():
            # Partitions are taken away from the end of this list. With this order, a member gives up some partitions of
            # every topic instead of all partitions of one topic.
            share.sort(key=lambda partition: partition[1])
            loads[member_id] += len(share)

    def assign_unowned(self) -> None:
        least_busy = sorted((self._loads[member_id], member_id) for member_id in self.shares)
        for partition in self._unowned:
            self._give(partition, least_busy)

    def even_out(self) -> int:
        """Moves partitions to less busy members, and returns how many were moved."""
        loads, moved = self._loads, 0
        least_busy = sorted((loads[member_id], member_id) for member_id in self.shares)
        busiest = sorted((-loads[member_id], member_id) for member_id, share in self.shares.items() if share)
        # A move updates each of the two members in only one heap, so their entries in the other heap become outdated.
        # The next pass makes any moves that this pass misses as a result.
        while busiest and loads[giver := busiest[0][1]] - loads[least_busy[0][1]] > 1:
            self._give(self.shares[giver].pop(), least_busy)
            loads[giver] -= 1
            moved += 1
            heapq.heappop(busiest)
            if self.shares[giver]:
                heapq.heappush(busiest, (-loads[giver], giver))
        return moved

    def _give(self, partition: Partition, least_busy: list[tuple[int, str]]) -> None:
        member_id = least_busy[0][1]
        self.shares[member_id].append(partition)
        self._loads[member_id] += 1
        heapq.heapreplace(least_busy, (self._loads[member_id], member_id))


def _subscribers(members: Iterable[Member]) -> dict[bytes, list[str]]:
    """Returns the subscribers of each topic, in an order that does not change when a static member restarts."""
    subscribers = defaultdict(list)
    for member in sorted(members, key=lambda one: (one.instance_id or one.member_id, one.member_id)):
        for topic_id in member.topics:
            subscribers[topic_id].append(member.member_id)
    return subscribers


ASSIGNORS: Mapping[str, Callable[[Collection[Member], Mapping[bytes, Topic]], Assignment]] = {
    DEFAULT_ASSIGNOR: assign_uniformly,
    "range": assign_ranges,
}


def preferred_assignor(members: Iterable[Member]) -> str:
    """Returns the assignor that most members ask for. The default wins a tie."""
    votes = Counter(member.assignor for member in members)
    return max(ASSIGNORS, key=votes.__getitem__)
