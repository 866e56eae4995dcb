"""The records that say how long bookies keep deleted data for undo, and which data they must erase."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum, auto

from magnetar.metadata.model.codec import DamagedRecord, parse_record
from magnetar.metadata.model.records import BookieRegistration, Policy, TopicRecord
from magnetar.v1 import undo_pb2 as pb

PERIOD_S_MAX = 7 * 24 * 3600
DISK_SHARE_MAX = 0.5
NO_UNDO_US = 1 << 62
"""The `undo_from_us` of a bookie whose disk is too full to keep anything."""
MERGING = "+"
"""In `TopicRecord.restoring`, marks a restore that includes the topics which have had its name since the deletion."""
REPLACED = "<"
"""Follows the mark of such a restore in the record of the topic that it replaces. That topic is being deleted."""


@dataclass(frozen=True, slots=True)
class UndoSettings:
    """The defaults are those of a new cluster. A cluster that was created without the record has OFF.

    Attributes:
        period_s: How long bookies keep deleted ledgers while they have the space.
        disk_share: The fraction of a disk that these ledgers may fill.
        since_us: When undo was last turned on or old metadata was restored, or 0 if neither has happened.
    """

    period_s: int = 24 * 3600
    disk_share: float = 0.1
    since_us: int = 0


OFF = UndoSettings(period_s=0)


@dataclass(frozen=True, slots=True)
class Erasure:
    """The request to erase the deleted topics with one name, and their schedules.

    Attributes:
        until_us: Topics and shards that were created up to this time are covered.
        shard_ids: Further covered shards, whatever the clock of the broker that created them said.
        done_bookies: The bookies whose files no longer have any of the data.
        blocked_bookies: The bookies that keep ledgers whose topic they do not know, or which they may not delete.
        was_replicated: Whether the topic has been replicated to another cluster.
    """

    until_us: int
    shard_ids: tuple[int, ...] = ()
    done_bookies: tuple[str, ...] = ()
    blocked_bookies: tuple[str, ...] = ()
    was_replicated: bool = False


class Fate(Enum):
    """What bookies do with a ledger that they no longer need. Except for ERASE, the configured period applies too."""

    UNDO = auto()
    """They keep it for undo while they have the space."""
    DELETE = auto()
    ERASE = auto()
    """They delete it at once, and remove it from their files."""


def is_replaced(topic: TopicRecord) -> bool:
    """Returns whether the topic is deleted in order to be copied. The deletion hands its name over to the restore."""
    return topic.restoring.endswith(REPLACED)


def is_merging(topic: TopicRecord) -> bool:
    """Returns whether the topic is hidden only until a restore has added the messages of a deleted topic."""
    return MERGING in topic.restoring and (is_replaced(topic) or not topic.deleting)


def reserved_name(topic: str, mark: str, now_us: int) -> TopicRecord:
    """Returns the record that keeps clients from creating the topic until a restore knows its shards."""
    return TopicRecord(topic, 1, (), created_us=now_us, restoring=mark.removesuffix(REPLACED))


def fate_of(topic: TopicRecord, inherited: Iterable[Policy]) -> Fate:
    """Returns the fate of a topic's deleted ledgers. `inherited` has the policies of its namespace and the cluster."""
    policies = [policy.keeping for policy in (topic.policy, *inherited)]
    if next((one.erase_deleted for one in policies if one.erase_deleted is not None), False):
        return Fate.ERASE
    # The purpose of this lag is that superseded values are deleted in time.
    max_lag_us = next((one.compaction_max_lag_us for one in policies if one.compaction_max_lag_us is not None), 0)
    is_useless = topic.topic.startswith("~") or (bool(topic.restoring) and not is_replaced(topic))
    return Fate.DELETE if is_useless or (topic.policy.keeping.compacts and max_lag_us) else Fate.UNDO


def reach_s(settings: UndoSettings, bookies: Collection[BookieRegistration], now_us: int) -> float:
    """Returns how far back every topic can be restored. One bookie's history is enough, but all must have the data."""
    histories = [bookie.history_from_us for bookie in bookies if bookie.history_from_us]
    from_us = max([settings.since_us, min(histories, default=now_us), *(bookie.undo_from_us for bookie in bookies)])
    return max(0.0, min(settings.period_s, (now_us - from_us) / 1e6))


def encode_undo(settings: UndoSettings) -> bytes:
    return pb.UndoSettings(
        period_s=settings.period_s, disk_share=settings.disk_share, since_us=settings.since_us
    ).SerializeToString()


def decode_undo(data: bytes) -> UndoSettings:
    """Raises DamagedRecord."""
    message = parse_record(pb.UndoSettings, data)
    if not 0 < message.disk_share <= 1:
        raise DamagedRecord(f"the settings for undo are damaged: disk_share=`{message.disk_share}`")
    return UndoSettings(message.period_s, message.disk_share, message.since_us)


def encode_erasure(erasure: Erasure) -> bytes:
    return pb.Erasure(
        until_us=erasure.until_us,
        shard_ids=erasure.shard_ids,
        done_bookies=erasure.done_bookies,
        blocked_bookies=erasure.blocked_bookies,
        was_replicated=erasure.was_replicated,
    ).SerializeToString()


def decode_erasure(data: bytes) -> Erasure:
    """Raises DamagedRecord."""
    message = parse_record(pb.Erasure, data)
    bookies = tuple(message.done_bookies), tuple(message.blocked_bookies)
    return Erasure(message.until_us, tuple(message.shard_ids), *bookies, message.was_replicated)
