"""What `client.admin` returns, and its conversion from the brokers' answers.

The fields are those of the documented JSON, which `dataclasses.asdict` returns.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from magnetar.client.message import from_microseconds
from magnetar.v1 import admin_pb2, metadata_pb2, repair_pb2

SUBSCRIPTION_TYPES = {
    None: metadata_pb2.SUBSCRIPTION_TYPE_UNSPECIFIED,
    "stream": metadata_pb2.SUBSCRIPTION_TYPE_STREAM,
    "queue": metadata_pb2.SUBSCRIPTION_TYPE_QUEUE,
}

KAFKA_GROUP = "kafka"
"""The type of a consumer group of Kafka clients, which is shown beside subscriptions."""


@dataclass(frozen=True, slots=True)
class SegmentDescription:
    """One ledger of a shard's log. `messages` and `bytes` are final when it is closed."""

    ledger: int
    first_offset: int
    messages: int
    bytes: int
    state: str
    ensemble: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ShardDescription:
    """A shard: inclusive slots, OPEN, SEALED or DELETING, and where its offsets begin and end.

    stalled_because   why published messages cannot be stored; None if they can
    """

    shard: int
    slots: tuple[int, int]
    state: str
    parents: tuple[int, ...]
    owner: str | None
    start_offset: int
    end_offset: int
    segments: tuple[SegmentDescription, ...]
    stalled_because: str | None = None


@dataclass(frozen=True, slots=True)
class CutPart:
    """A shard that was split or merged, or that replaced it.

    shard   its id; None for one that a dry run did not create
    slots   inclusive
    share   its part of the traffic, 0 to 1; None if that is not known
    """

    shard: int | None
    slots: tuple[int, int]
    share: float | None


@dataclass(frozen=True, slots=True)
class CutDescription:
    """What splitting or merging shards did, or would do with `dry_run`.

    parents    take no more messages; consumers finish them first
    children   have replaced them
    paused_s   seconds for which the parents accepted nothing before the children did
    notices    what is worth knowing, in words
    """

    topic: str
    parents: tuple[CutPart, ...]
    children: tuple[CutPart, ...]
    paused_s: float
    notices: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PastCut:
    """A split or merge of shards that was made. The shards may have left the topic since.

    kind     split or merge
    reason   why it was made, in words
    """

    time: datetime
    kind: str
    reason: str
    parents: tuple[CutPart, ...]
    children: tuple[CutPart, ...]


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic's layout, and its subscriptions by name.

    cuts         the last splits and merges, the oldest first
    partitions   the shard of each partition, by its number; empty if the topic has no partitions
    """

    topic: str
    epoch: int
    shards: tuple[ShardDescription, ...]
    subscriptions: tuple[str, ...]
    cuts: tuple[PastCut, ...] = ()
    partitions: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class TopicDeletion:
    """What deleting a topic deleted, or would delete with `dry_run`."""

    topic: str
    shards: int
    messages: int
    bytes: int


@dataclass(frozen=True, slots=True)
class SubscriptionSummary:
    """A subscription in a list.

    type               stream, queue, or None before its first consumer; kafka: a consumer group of Kafka clients
    uncounted_shards   whose messages `backlog_messages` lacks
    """

    subscription: str
    type: str | None
    backlog_messages: int
    consumers: int
    uncounted_shards: int = 0


@dataclass(frozen=True, slots=True)
class RedriveTarget:
    """Where dead letters went. subscription: the only one that gets them; None: all of the topic do."""

    topic: str
    subscription: str | None
    messages: int


@dataclass(frozen=True, slots=True)
class Redriven:
    """Dead letters of a topic that were published again."""

    topic: str
    messages: int
    targets: tuple[RedriveTarget, ...]


@dataclass(frozen=True, slots=True)
class CursorDescription:
    """A subscription in one shard. floor: everything below it is acknowledged."""

    shard: int
    floor: int
    acked_above_floor: int
    end_offset: int
    backlog_messages: int
    backlog_bytes: int
    unacked_messages: int


@dataclass(frozen=True, slots=True)
class ConsumerDescription:
    """A consumer at one shard. credit_messages, credit_bytes: what the broker may still deliver to it."""

    consumer: str
    shard: int
    active: bool
    unacked_messages: int
    credit_messages: int
    credit_bytes: int
    client: str


@dataclass(frozen=True, slots=True)
class SubscriptionDescription:
    """A subscription in full.

    waiting_for        why nothing is delivered now; empty if everything is delivered
    uncounted_shards   whose messages the backlog lacks
    """

    subscription: str
    type: str | None
    backlog_messages: int
    backlog_bytes: int
    oldest_age_s: float
    shards: tuple[CursorDescription, ...]
    consumers: tuple[ConsumerDescription, ...]
    waiting_for: tuple[str, ...]
    uncounted_shards: int = 0


@dataclass(frozen=True, slots=True)
class SubscriptionDeletion:
    """What deleting a subscription deleted, or would delete with `dry_run`."""

    subscription: str
    backlog_messages: int


@dataclass(frozen=True, slots=True)
class FragmentDescription:
    """From this entry on, the ledger is stored on these bookies. An empty name is a vacant replica slot."""

    first_entry: int
    bookies: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LedgerDescription:
    """A ledger. `entries` and `bytes` are None until it is closed."""

    ledger: int
    shard: int
    topic: str
    purpose: str
    state: str
    epoch: int
    write_quorum: int
    ack_quorum: int
    fragments: tuple[FragmentDescription, ...]
    entries: int | None
    bytes: int | None
    created: datetime


@dataclass(frozen=True, slots=True)
class HealthFinding:
    """A problem, or a notice: something that could be better.

    text       with what to do about it
    about      bookie, broker, shard, ledger, subscription, schedule or cluster
    name       of that one; None: of several, or only the text has it
    topic      of a shard or subscription; None: unknown
    commands   that the text recommends, each as a list of arguments
    """

    severity: Literal["problem", "notice"]
    text: str
    about: str
    name: str | None
    topic: str | None
    commands: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """healthy: no ledger lacks a copy and every shard can be served.

    problems   what is wrong, in words
    notices    what could be better, in words
    findings   both, for programs; empty if the broker runs an older version
    """

    healthy: bool
    brokers: int
    bookies: int
    under_replicated_ledgers: int
    unavailable_shards: int
    problems: tuple[str, ...]
    notices: tuple[str, ...] = ()
    findings: tuple[HealthFinding, ...] = ()


@dataclass(frozen=True, slots=True)
class BrokerDescription:
    """A broker with a session: SERVING, DRAINING or LEAVING. `shards`: those that it owns, by the cluster's records."""

    id: str
    address: str
    shards: int
    http_address: str
    version: str
    state: str


@dataclass(frozen=True, slots=True)
class BrokerDrain:
    """How many shards a drain moves, and how many of them to which broker."""

    broker: str
    shards: int
    targets: dict[str, int]


@dataclass(frozen=True, slots=True)
class LedgerLoss:
    """What a ledger has lost, because no bookie has it.

    entries         up to the last one that a bookie returns. A ledger that is not closed ends there
    lost_entries    those among them that no bookie returns
    lost_messages   the messages in these, and those after the last entry. With `end_known` False these are not counted:
                    no broker knows their number
    needed          the ledger cannot be used before the loss is accepted, or before a bookie returns
    waits_for       bookies that may have the entries and do not answer, and why
    """

    ledger: int
    state: str
    entries: int
    lost_entries: int
    lost_messages: int
    end_known: bool
    needed: bool
    waits_for: dict[str, str]


@dataclass(frozen=True, slots=True)
class BookieDescription:
    """A bookie: WRITABLE, READ_ONLY, DRAINING, or LOST if it has no session; then its address and disk are unknown.

    ledgers    ledgers with a copy on it
    bytes      of its entries, about
    draining   it is being emptied
    copies     copies still to be made: of its entries elsewhere, or of missing entries here
    unknown_gaps   it lost entries, and has not found out yet which
    disk_full_in_s   until its disk accepts no more messages, at the rate of the last hours; None: this is not foreseen
    """

    id: str
    address: str
    state: str
    rack: str
    ledgers: int
    bytes: int
    disk_free_bytes: int
    disk_total_bytes: int
    http_address: str
    version: str
    draining: bool
    copies: int
    unknown_gaps: bool = False
    disk_full_in_s: int | None = None


@dataclass(frozen=True, slots=True)
class BookieOrder:
    """The result of a drain or its end. `changed` is False if the bookie was in that state before.

    ledgers   ledgers with a copy on the bookie
    warning   a disadvantage of the drain, in words; else empty
    """

    id: str
    changed: bool
    ledgers: int
    warning: str = ""


@dataclass(frozen=True, slots=True)
class LostBookie:
    """A bookie without a session. given_up: its entries are being re-replicated to others."""

    id: str
    since: datetime
    given_up: bool


@dataclass(frozen=True, slots=True)
class RepairStatus:
    """The settings and the state of repair.

    delay             seconds until a single lost bookie is replaced
    throttle          bytes per second that each bookie copies
    copies            copies still to be made, by reason: unreplicated, lost, draining, rebalance, scrub
    stalled           those of them that make no progress
    problems          reasons for that, in words; not all of them
    stalled_bookies   by bookie: why a copy of its entries makes no progress
    unknown_copies    copies of ledgers that bookies keep although restored metadata does not know them
    unknown_bytes     of their messages
    stalled_copies    as `stalled`, by reason
    """

    enabled: bool
    delay: float
    throttle: int
    copies: Mapping[str, int]
    stalled: int
    problems: tuple[str, ...]
    lost: tuple[LostBookie, ...]
    stalled_bookies: Mapping[str, str]
    unknown_copies: int = 0
    unknown_bytes: int = 0
    stalled_copies: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ClusterLevel:
    """Which features of newer versions the cluster uses.

    level      brokers of versions that do not know it must not run; it is never lowered
    possible   the highest level that all brokers know
    features   what the level has enabled: `elastic`, shards split and merge; `delivery`, messages can be delayed
    outdated   ids of brokers that keep `possible` below the newest level
    """

    level: int
    possible: int
    features: tuple[str, ...]
    outdated: tuple[str, ...]


def health_finding(found: admin_pb2.HealthFinding) -> HealthFinding:
    return HealthFinding(
        "notice" if found.is_notice else "problem",
        found.text,
        found.about,
        found.name or None,
        found.topic or None,
        tuple(tuple(command.arguments) for command in found.commands),
    )


def broker_state(state: admin_pb2.BrokerState) -> str:
    return admin_pb2.BrokerState.Name(state).removeprefix("BROKER_STATE_")


def topic_description(topic: admin_pb2.TopicDescription) -> TopicDescription:
    return TopicDescription(
        topic.topic,
        topic.epoch,
        tuple(_shard_description(shard) for shard in topic.shards),
        tuple(topic.subscriptions),
        tuple(_past_cut(cut) for cut in topic.cuts),
        tuple(topic.partitions),
    )


def _past_cut(cut: admin_pb2.PastCut) -> PastCut:
    kind = metadata_pb2.CutKind.Name(cut.kind).removeprefix("CUT_KIND_").lower()
    parents, children = _cut_parts(cut.parents), _cut_parts(cut.children)
    return PastCut(from_microseconds(cut.time_us), kind, cut.reason, parents, children)


def _shard_description(shard: admin_pb2.ShardDescription) -> ShardDescription:
    segments = (
        SegmentDescription(s.ledger_id, s.first_offset, s.messages, s.bytes, _ledger_state(s.state), tuple(s.ensemble))
        for s in shard.segments
    )
    return ShardDescription(
        shard.shard_id,
        (shard.first_slot, shard.last_slot),
        metadata_pb2.ShardState.Name(shard.state).removeprefix("SHARD_STATE_"),
        tuple(shard.parents),
        shard.owner or None,
        shard.start_offset,
        shard.end_offset,
        tuple(segments),
        shard.stalled_because or None,
    )


def reshard_description(topic: str, cut: admin_pb2.CutDescription) -> CutDescription:
    has_shares = any(part.share for part in cut.children)
    parents, children = (_cut_parts(parts, has_shares=has_shares) for parts in (cut.parents, cut.children))
    return CutDescription(topic, parents, children, cut.paused_s, tuple(cut.notices))


def _cut_parts(parts: Iterable[admin_pb2.CutPart], *, has_shares: bool = False) -> tuple[CutPart, ...]:
    return tuple(
        CutPart(part.shard_id or None, (part.first_slot, part.last_slot), part.share if has_shares else None)
        for part in parts
    )


def subscription_description(subscription: admin_pb2.SubscriptionDescription) -> SubscriptionDescription:
    return SubscriptionDescription(
        subscription.subscription,
        subscription_type(subscription.type),
        subscription.backlog_messages,
        subscription.backlog_bytes,
        subscription.oldest_age_s,
        tuple(cursor_description(cursor) for cursor in subscription.shards),
        tuple(
            ConsumerDescription(
                c.consumer, c.shard_id, c.active, c.unacked_messages, c.credit_messages, c.credit_bytes, c.client
            )
            for c in subscription.consumers
        ),
        tuple(subscription.waiting_for),
        subscription.uncounted_shards,
    )


def cursor_description(cursor: admin_pb2.CursorDescription) -> CursorDescription:
    return CursorDescription(
        cursor.shard_id,
        cursor.floor,
        cursor.acked_above_floor,
        cursor.end_offset,
        cursor.backlog_messages,
        cursor.backlog_bytes,
        cursor.unacked_messages,
    )


def ledger_description(ledger: admin_pb2.LedgerDescription) -> LedgerDescription:
    record = ledger.record
    closed = record.state == metadata_pb2.LEDGER_STATE_CLOSED
    return LedgerDescription(
        ledger=record.ledger_id,
        shard=record.shard_id,
        topic=ledger.topic,
        purpose=metadata_pb2.LedgerPurpose.Name(record.purpose).removeprefix("LEDGER_PURPOSE_"),
        state=_ledger_state(record.state),
        epoch=record.epoch,
        write_quorum=record.write_quorum,
        ack_quorum=record.ack_quorum,
        fragments=tuple(FragmentDescription(f.first_entry, tuple(f.bookies)) for f in record.fragments),
        entries=record.last_entry + 1 if closed else None,
        bytes=record.length if closed else None,
        created=from_microseconds(record.created_us),
    )


def ledger_loss(ledger: int, found: admin_pb2.RecoverLedgerResponse) -> LedgerLoss:
    return LedgerLoss(
        ledger=ledger,
        state=_ledger_state(found.state),
        entries=found.entries,
        lost_entries=found.lost_entries,
        lost_messages=found.lost_messages,
        end_known=found.end_known,
        needed=found.needed,
        waits_for=dict(found.waits_for),
    )


def bookie_description(bookie: admin_pb2.BookieDescription) -> BookieDescription:
    lost = bookie.state == metadata_pb2.BOOKIE_STATE_UNSPECIFIED
    return BookieDescription(
        id=bookie.bookie_id,
        address=bookie.address,
        state="LOST" if lost else metadata_pb2.BookieState.Name(bookie.state).removeprefix("BOOKIE_STATE_"),
        rack=bookie.rack,
        ledgers=bookie.ledgers,
        bytes=bookie.bytes,
        disk_free_bytes=bookie.disk_free_bytes,
        disk_total_bytes=bookie.disk_total_bytes,
        http_address=bookie.http_address,
        version=bookie.version,
        draining=bookie.draining,
        copies=bookie.copies,
        unknown_gaps=bookie.unknown_gaps,
        disk_full_in_s=bookie.disk_full_in_s or None,
    )


def _ledger_state(state: metadata_pb2.LedgerState) -> str:
    return metadata_pb2.LedgerState.Name(state).removeprefix("LEDGER_STATE_")


def subscription_type(kind: metadata_pb2.SubscriptionType) -> str | None:
    if kind == metadata_pb2.SUBSCRIPTION_TYPE_KAFKA:
        return KAFKA_GROUP
    for name, value in SUBSCRIPTION_TYPES.items():
        if value == kind:
            return name
    return None


def repair_status(response: repair_pb2.ConfigureRepairResponse) -> RepairStatus:
    return RepairStatus(
        enabled=response.settings.enabled,
        delay=response.settings.delay_s,
        throttle=response.settings.bytes_per_s,
        copies={_copy_reason(one.reason): one.copies for one in response.copies},
        stalled=sum(one.stalled for one in response.copies),
        problems=tuple(response.problems),
        lost=tuple(LostBookie(one.bookie_id, from_microseconds(one.since_us), one.given_up) for one in response.lost),
        stalled_bookies=dict(response.stalled_bookies),
        unknown_copies=response.unknown_copies,
        unknown_bytes=response.unknown_bytes,
        stalled_copies={_copy_reason(one.reason): one.stalled for one in response.copies if one.stalled},
    )


def _copy_reason(reason: metadata_pb2.CopyReason) -> str:
    return metadata_pb2.CopyReason.Name(reason).removeprefix("COPY_REASON_").lower()
