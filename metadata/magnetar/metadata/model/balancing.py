"""The records of automatic storage balancing, and their stored form."""

import math
from dataclasses import asdict, dataclass
from enum import Enum
from typing import cast

from magnetar.metadata.model.codec import DamagedRecord, enum_of, parse_record
from magnetar.metadata.model.records import COPY_BYTES_PER_S
from magnetar.v1 import rebalance_pb2 as pb


@dataclass(frozen=True, slots=True)
class BalancingSettings:
    """The settings, which an operator changes. A cluster that was created by an older version has none stored.

    Attributes:
        bytes_per_s: The limit on the copy rate of each bookie that receives data, or None if there is none.
        delay_s: How long the servers must be unchanged before a round starts.
        resumed_after: The number of the newest operation when balancing was last turned on.
    """

    enabled: bool = False
    bytes_per_s: int | None = None
    delay_s: float = 180.0
    resumed_after: int = 0


class BalancingState(Enum):
    OFF = 1
    WAITING = 2
    IDLE = 3
    MOVING = 4
    HELD = 5
    """Balancing would undo an operator's decision."""
    BLOCKED = 6
    """Balancing is needed, but is not possible."""


@dataclass(frozen=True, slots=True)
class BalancingStatus:
    """What the balancer is doing, and why.

    Attributes:
        skew: The skew at the last check, or None before the first.
        settled: The operations up to this number do not hold balancing back.
    """

    state: BalancingState = BalancingState.WAITING
    reason: str = "the bookies have not been checked yet"
    skew: float | None = None
    settled: int = 0


def encode_settings(settings: BalancingSettings) -> bytes:
    message = pb.BalancingSettings(**asdict(settings), adaptive=settings.bytes_per_s is None)
    message.bytes_per_s = settings.bytes_per_s or COPY_BYTES_PER_S
    return message.SerializeToString(deterministic=True)


def decode_settings(data: bytes) -> BalancingSettings:
    message = parse_record(pb.BalancingSettings, data)
    if not (message.bytes_per_s > 0 and 0 <= message.delay_s < math.inf):
        raise DamagedRecord("the stored settings of automatic balancing have an invalid rate or delay")
    bytes_per_s = None if message.adaptive else message.bytes_per_s
    return BalancingSettings(message.enabled, bytes_per_s, message.delay_s, message.resumed_after)


def encode_status(status: BalancingStatus) -> bytes:
    state = cast("pb.BalancingState", status.state.value)
    message = pb.BalancingStatus(state=state, reason=status.reason, skew=status.skew, settled=status.settled)
    return message.SerializeToString(deterministic=True)


def decode_status(data: bytes) -> BalancingStatus:
    message = parse_record(pb.BalancingStatus, data)
    skew = message.skew if message.HasField("skew") else None
    return BalancingStatus(enum_of(BalancingState, message.state), message.reason, skew, message.settled)
