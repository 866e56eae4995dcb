"""Decides how a request changes the leases of a queue's messages.

A gateway takes a *lease* on each message before it hands the message to a worker. The lease is stored with the cursor,
so it outlasts the gateway and the shard's owner. To the dispatcher, a leased message is a delayed message. Rules:

1. Only a message that is pending at the requesting consumer can be leased. A gateway therefore cannot hand out a
   buffered message that was acknowledged meanwhile.
2. A lease begins *uncounted*, because the message may never reach a worker. Its delivery is counted at most once: when
   the gateway reports that a worker has the message, or when the worker extends the lease or nacks the message.
3. Only a request with the id of a message's current, unexpired lease changes that lease.
4. A receipt acknowledges only a message that has been delivered. If a data directory was replaced with an earlier
   copy, the cursor has the same version, but the offset can belong to a new message.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from pyroaring import BitMap64

from magnetar.managed_log.cursors.lease_table import pack_leases
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery, Range, Redeliveries, due_at

LEASES_MAX = 200_000
"""The maximum number of leased messages of a subscription in one shard."""

REQUEST_MESSAGES_MAX = 10_000

EXPIRY_STEPS = 64
"""A lease ends at most its duration divided by this number too late."""


class LeaseAction(Enum):
    """What a request does. `broker.proto` describes the actions, and has the same numbers."""

    TAKE = 1
    RENEW = 2
    COUNT = 3
    EXTEND = 4
    NACK = 5
    RELEASE = 6
    ACK = 7
    CHECK = 8
    RETURN = 9


_COUNTING = (LeaseAction.COUNT, LeaseAction.EXTEND, LeaseAction.NACK, LeaseAction.RETURN)
_ENDING = (LeaseAction.NACK, LeaseAction.RELEASE, LeaseAction.RETURN)
FINAL_ACTIONS = (*_ENDING, LeaseAction.ACK)
"""The actions after which no worker has the message."""
_ONLY_UNCOUNTED = (LeaseAction.RENEW, LeaseAction.COUNT, LeaseAction.RELEASE)


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """A request to change leases. `leases` has pairs of an offset and a lease id."""

    action: LeaseAction
    leases: Sequence[tuple[int, int]]
    duration_us: int = 0
    is_excused: bool = False
    keyless: Sequence[Range] = ()

    def due_us(self, now_us: int) -> int:
        return due_at(now_us, self.duration_us, EXPIRY_STEPS) if self.duration_us else now_us


def taking(request: LeaseRequest, granted: Mapping[int, int], slots: bytes, now_us: int) -> CursorRedelivery:
    """Returns the change that begins leases. `granted` has the lease id of each offset."""
    offsets = BitMap64(granted)
    leases = pack_leases([granted[offset] for offset in offsets], is_counted=False)
    return CursorRedelivery(offsets, due_us=request.due_us(now_us), slots=slots, time_us=now_us, leases=leases)


def was_delivered(offset: int, returned: Redeliveries) -> bool:
    """Returns whether an unacknowledged message has a lease, even an expired one, or an earlier delivery."""
    return offset in returned.leases.offsets or returned.count(offset) > 0


def affected(request: LeaseRequest, returned: Redeliveries) -> dict[int, int]:
    """Returns the id of each existing lease that the request changes, by offset."""
    leases, only_uncounted = returned.leases, request.action in _ONLY_UNCOUNTED
    return {
        offset: lease_id
        for offset, lease_id in request.leases
        if leases.has(offset, lease_id)
        and offset in returned.delayed
        and not (only_uncounted and leases.is_counted(offset))
    }


def changing(
    request: LeaseRequest, found: Mapping[int, int], returned: Redeliveries, now_us: int
) -> Iterator[CursorRedelivery]:
    """Yields the changes to the leases that `affected` has found."""
    counts = request.action in _COUNTING
    to_count = BitMap64(offset for offset in found if counts and not returned.leases.is_counted(offset))
    for offsets, count in ((to_count, 1), (BitMap64(found) - to_count, 0)):
        if offsets:
            ids = [] if request.action in _ENDING else [found[offset] for offset in offsets]
            yield CursorRedelivery(
                offsets,
                count,
                request.due_us(now_us),
                time_us=now_us,
                leases=pack_leases(ids, is_counted=counts),
                excused=1 if request.action is LeaseAction.RETURN else count if request.is_excused else 0,
            )
