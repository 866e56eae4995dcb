"""The result types of `client.admin`, and their conversion from broker responses.

The fields match the documented JSON format, which `dataclasses.asdict` produces.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from magnetar.client._admin.controls import SubscriptionPause, controls_of
from magnetar.client._admin.incidents import DownServer, HealthIncident
from magnetar.client._admin.traffic import ClusterOverview
from magnetar.client.message import from_microseconds, readable_key
from magnetar.v1 import admin_pb2, metadata_pb2, repair_pb2

SUBSCRIPTION_TYPES = {
    None: metadata_pb2.SUBSCRIPTION_TYPE_UNSPECIFIED,
    "stream": metadata_pb2.SUBSCRIPTION_TYPE_STREAM,
    "queue": metadata_pb2.SUBSCRIPTION_TYPE_QUEUE,
}

KAFKA_GROUP = "kafka"
"""The subscription type reported for Kafka consumer groups, which are listed together with subscriptions."""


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
class ShardArchive:
    """The messages of a shard that are in the object store. The newest of them may also be on bookies.

    Attributes:
        evicted_bytes: The part of `bytes` that is no longer on bookies.
        oldest: The publish time of the first archived message.
        oldest_local: The publish time of the first message on bookies. None if there is none, or it is not known.
    """

    start_offset: int
    end_offset: int
    objects: int
    bytes: int
    evicted_bytes: int
    oldest: datetime
    oldest_local: datetime | None


@dataclass(frozen=True, slots=True)
class ShardDescription:
    """A shard and its range of offsets.

    Attributes:
        slots: The first and last slot, inclusive.
        state: OPEN, SEALED or DELETING.
        stalled_because: Why published messages cannot be stored. None if they can.
        segments: The segments on bookies.
        archive: The messages in the object store. None if there are none.
        added: Whether the shard is an added partition. It can hold keys of all slots, but only from Kafka producers.
        compacted_to: The messages below this offset are compacted. None if the topic is not compacted, or if the
            shard's owner did not respond.
        dirty_bytes: The approximate size of the messages that await compaction.
        compaction_problem: What keeps those messages from being compacted, or None.
        end_known: If false, no owner described the shard, so `end_offset` and the sizes may omit the newest messages.
        oldest: The approximate publish time of the oldest stored message. None if there is none, or it is not known.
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
    archive: ShardArchive | None = None
    added: bool = False
    compacted_to: int | None = None
    dirty_bytes: int = 0
    compaction_problem: str | None = None
    end_known: bool = True
    oldest: datetime | None = None


@dataclass(frozen=True, slots=True)
class CutPart:
    """A parent or child shard in a split or merge.

    Attributes:
        shard: The shard id. None for a shard that was not created because this was a dry run.
        slots: The first and last slot, inclusive.
        share: The shard's fraction of the traffic, from 0 to 1. None if unknown.
    """

    shard: int | None
    slots: tuple[int, int]
    share: float | None


@dataclass(frozen=True, slots=True)
class CutDescription:
    """The result of a split or merge or, with `dry_run`, its expected result.

    Attributes:
        parents: The old shards. They accept no more messages, and consumers finish them first.
        children: The shards that replace the parents.
        paused_s: Seconds between when the parents stopped accepting messages and when the children started.
        notices: Additional information for the operator.
    """

    topic: str
    parents: tuple[CutPart, ...]
    children: tuple[CutPart, ...]
    paused_s: float
    notices: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PastCut:
    """A past split or merge. Its shards may have been removed from the topic since then.

    Attributes:
        kind: "split" or "merge".
        reason: Why the shards were split or merged.
    """

    time: datetime
    kind: str
    reason: str
    parents: tuple[CutPart, ...]
    children: tuple[CutPart, ...]


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic's layout and the names of its subscriptions.

    Attributes:
        cuts: The most recent splits and merges, oldest first.
        partitions: The shard id of each partition, indexed by partition number. Empty if the topic has no partitions.
        exclusive: Whether only the newest exclusive producer may publish.
    """

    topic: str
    epoch: int
    shards: tuple[ShardDescription, ...]
    subscriptions: tuple[str, ...]
    cuts: tuple[PastCut, ...] = ()
    partitions: tuple[int, ...] = ()
    exclusive: bool = False

    @property
    def oldest(self) -> datetime | None:
        """The approximate publish time of the oldest stored message. None if there is none, or it is not known."""
        return min((shard.oldest for shard in self.shards if shard.oldest), default=None)


@dataclass(frozen=True, slots=True)
class TopicDeletion:
    """What deleting a topic deleted, or would delete with `dry_run`.

    Attributes:
        scheduled_messages: The messages that waited in the topic's schedule. `messages` does not include them.
        evicted_bytes: The part of `bytes` that only the object store had.
    """

    topic: str
    shards: int
    messages: int
    bytes: int
    scheduled_messages: int = 0
    evicted_bytes: int = 0


@dataclass(frozen=True, slots=True)
class SubscriptionSummary:
    """One entry in a list of subscriptions.

    Attributes:
        type: "stream", "queue", "kafka" for a Kafka consumer group, or None before the first consumer attaches.
        uncounted_shards: The number of shards whose messages are missing from `backlog_messages`.
        where: The accepted values of each property in the subscription's filter, or None if it has no filter.
        paused: The subscription's pause, or None if it is not paused.
        rate: The limit on deliveries per second, or None. `concurrency` is the limit on outstanding deliveries.
        fair: Whether the queue serves its keys in rotation. `per_key` limits each key's outstanding deliveries.
    """

    subscription: str
    type: str | None
    backlog_messages: int
    consumers: int
    uncounted_shards: int = 0
    where: Mapping[str, tuple[str, ...]] | None = field(default=None, hash=False)
    paused: SubscriptionPause | None = None
    rate: float | None = None
    concurrency: int | None = None
    fair: bool = False
    per_key: int | None = None


@dataclass(frozen=True, slots=True)
class RedriveTarget:
    """A destination of republished dead letters. Only `subscription` receives them, or all subscriptions if None."""

    topic: str
    subscription: str | None
    messages: int


@dataclass(frozen=True, slots=True)
class Redriven:
    """The result of republishing a topic's dead letters."""

    topic: str
    messages: int
    targets: tuple[RedriveTarget, ...]


@dataclass(frozen=True, slots=True)
class CursorDescription:
    """A subscription's cursor in one shard. `floor` is the ack floor: all lower offsets are acknowledged."""

    shard: int
    floor: int
    acked_above_floor: int
    end_offset: int
    backlog_messages: int
    backlog_bytes: int
    unacked_messages: int


@dataclass(frozen=True, slots=True)
class ConsumerDescription:
    """A consumer on one shard. The `credit_` fields say how much more the broker may deliver to the consumer."""

    consumer: str
    shard: int
    active: bool
    unacked_messages: int
    credit_messages: int
    credit_bytes: int
    client: str


@dataclass(frozen=True, slots=True)
class SlotBacklog:
    """The unacknowledged messages of the keys that share one slot, which is usually one key.

    Attributes:
        key: The key of one of these messages, as in `Message.key`.
        is_key_cut: Whether `key` is only the start of a key of more than 256 bytes.
    """

    slot: int
    messages: int
    key: str | bytes | None
    is_key_cut: bool = False


@dataclass(frozen=True, slots=True)
class BacklogByKey:
    """The slots with the largest backlog in a queue.

    Attributes:
        slots: Up to ten slots, the largest first.
        counted_messages: How many messages were counted, including those of other slots.
        is_complete: If false, only a part of the backlog was counted, and each number is a lower bound.
    """

    slots: tuple[SlotBacklog, ...]
    counted_messages: int
    is_complete: bool


@dataclass(frozen=True, slots=True)
class SubscriptionDescription:
    """The full description of a subscription.

    Attributes:
        waiting_for: Why nothing is being delivered now. Empty if everything is delivered.
        key_ordered: Whether the subscription is a key-ordered queue.
        uncounted_shards: The number of shards whose messages are not included in the backlog figures.
        where: The accepted values of each property in the subscription's filter, or None if it has no filter.
        paused: The subscription's pause, or None if it is not paused.
        rate: The limit on deliveries per second, or None. `concurrency` is the limit on outstanding deliveries.
        fair: Whether the queue serves its keys in rotation. `per_key` limits each key's outstanding deliveries.
        by_key: The keys with the largest backlog. None unless they were requested, and for streams and Kafka groups.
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
    key_ordered: bool = False
    where: Mapping[str, tuple[str, ...]] | None = field(default=None, hash=False)
    paused: SubscriptionPause | None = None
    rate: float | None = None
    concurrency: int | None = None
    fair: bool = False
    per_key: int | None = None
    by_key: BacklogByKey | None = None


@dataclass(frozen=True, slots=True)
class SubscriptionDeletion:
    """What deleting a subscription deleted, or would delete with `dry_run`."""

    subscription: str
    backlog_messages: int


@dataclass(frozen=True, slots=True)
class FragmentDescription:
    """The bookies that store a ledger from a given entry on. An empty name means that a replica has no bookie."""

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
    """A health problem, or a notice about something that could be improved.

    Attributes:
        text: A description that includes the recommended action.
        about: The kind of object affected: bookie, broker, shard, ledger, subscription, schedule or cluster.
        name: The object's name. None if several objects are affected, or if the name appears only in the text.
        topic: The topic of an affected shard or subscription. None if unknown.
        commands: The commands that the text recommends, each as a list of arguments.
    """

    severity: Literal["problem", "notice"]
    text: str
    about: str
    name: str | None
    topic: str | None
    commands: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True)
class CopyShortfall:
    """The ledgers that have fewer copies than their topic's policy demands, because they are older than the policy.

    Attributes:
        single: The number of those ledgers that have only one copy.
        striped: The number of those that are striped, and cannot get further copies.
        open: The number of those that are still open. The sizes omit them.
        bytes: The size of one copy of each ledger.
        missing_bytes: The size of all missing copies.
    """

    ledgers: int
    single: int
    striped: int
    open: int
    bytes: int
    missing_bytes: int


def copy_shortfall(
    response: admin_pb2.ClusterHealthResponse | admin_pb2.ConfigurePolicyResponse,
) -> CopyShortfall | None:
    if not response.HasField("below_policy"):
        return None
    found = response.below_policy
    return CopyShortfall(found.ledgers, found.single, found.striped, found.open, found.size_bytes, found.missing_bytes)


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """The health of the cluster.

    Attributes:
        healthy: Whether every ledger is fully replicated and every shard can be served.
        problems: Descriptions of what is wrong.
        notices: Descriptions of what could be improved.
        findings: The problems and notices in machine-readable form.
        incidents: The failed servers that explain some of the problems.
        cache_age_s: If the broker used cached topic, shard and ledger records, their maximum age. Otherwise None.
        down: The brokers that crashed, and the bookies that are not running. A server whose work others have taken over
            is listed for one day.
        overview: The capacity, traffic and running moves. None if the broker runs an older version.
        below_policy: The ledgers with fewer copies than their policy demands. They are a notice, and do not count as
            under-replicated. None if the broker runs an older version.
    """

    healthy: bool
    brokers: int
    bookies: int
    under_replicated_ledgers: int
    unavailable_shards: int
    problems: tuple[str, ...]
    notices: tuple[str, ...] = ()
    findings: tuple[HealthFinding, ...] = ()
    incidents: tuple[HealthIncident, ...] = ()
    cache_age_s: float | None = None
    down: tuple[DownServer, ...] = ()
    overview: ClusterOverview | None = None
    below_policy: CopyShortfall | None = None

    @property
    def other_problems(self) -> tuple[str, ...]:
        """The problems that no incident explains."""
        explained = {problem for incident in self.incidents for problem in incident.problems}
        return tuple(problem for problem in self.problems if problem not in explained)


@dataclass(frozen=True, slots=True)
class BrokerDescription:
    """A running broker that is registered in the metadata store.

    Attributes:
        shards: The number of shards that the broker owns, according to the cluster's metadata.
        state: SERVING, DRAINING or LEAVING.
    """

    id: str
    address: str
    shards: int
    http_address: str
    version: str
    state: str


@dataclass(frozen=True, slots=True)
class BrokerDrain:
    """The number of shards that a drain moves, in total and per target broker."""

    broker: str
    shards: int
    targets: dict[str, int]


@dataclass(frozen=True, slots=True)
class LedgerLoss:
    """The data that a ledger has lost because no bookie has it.

    Attributes:
        entries: The number of entries up to the last entry that any bookie returns. If the ledger is not closed yet,
            accepting the loss closes it after that entry.
        lost_entries: How many of those entries no bookie returns.
        lost_messages: The number of messages in the lost entries, plus the lost messages that followed the last entry.
        end_known: If false, the messages after the last entry are not counted, because no broker knows their number.
        needed: Whether the ledger is unusable until the loss is accepted or a bookie comes back.
        waits_for: The bookies that may have the entries but are not responding, each with the reason.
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
    """A bookie and its storage usage.

    Attributes:
        state: WRITABLE, READ_ONLY, DRAINING, or LOST if the bookie is not registered as running. The disk usage of a
            lost bookie is unknown, and its address and rack are the last ones that the cluster has seen, if any.
        ledgers: The number of ledgers with a replica on the bookie.
        bytes: The approximate size of the bookie's entries.
        draining: Whether the bookie is being emptied.
        copies: The number of pending copies that concern the bookie. They either move its entries to other bookies, or
            restore entries that it lacks.
        unknown_gaps: Whether the bookie has lost entries and has not yet determined which.
        disk_full_in_s: Seconds until the disk accepts no more messages, at the rate of the last few hours. None if the
            disk is not expected to fill up.
        bytes_incomplete: Whether `bytes` omits the newest segments of shards that no broker could report.
        maintenance_until: When the bookie's maintenance ends, or None if it is not in maintenance.
        unreached_by: The brokers that cannot reach the bookie.
        wal_disk_full: Whether the bookie is read-only because the disk of its write-ahead log is nearly full.
        garbage_bytes: The disk space that deleted entries still occupy, which `bytes` does not include. None if the
            bookie is lost, or its version does not report it.
        kept_bytes: The size of the deleted data that the bookie keeps for undo, until it needs the space.
        cordoned: Whether the bookie receives no new data while other bookies can take it.
        write_bytes_per_s: What the bookie has written in the last seconds, for all brokers and for copies. None if the
            bookie is lost or does not respond, or if it or the broker is older than 0.6.0.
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
    bytes_incomplete: bool = False
    maintenance_until: datetime | None = None
    unreached_by: tuple[str, ...] = ()
    wal_disk_full: bool = False
    garbage_bytes: int | None = None
    kept_bytes: int = 0
    cordoned: bool = False
    write_bytes_per_s: int | None = None


@dataclass(frozen=True, slots=True)
class BookieMaintenance:
    """The result of starting or ending the maintenance of a bookie.

    Attributes:
        until: When the maintenance ends, or None if it has ended.
        warning: Why the bookie should not be stopped now, or an empty string.
    """

    id: str
    until: datetime | None
    warning: str = ""


@dataclass(frozen=True, slots=True)
class BookieOrder:
    """The result of starting or ending the drain or the cordon of a bookie.

    Attributes:
        changed: False if the bookie was already in the requested state.
        ledgers: The number of ledgers with a replica on the bookie.
        warning: A drawback of the drain or the cordon, or an empty string.
    """

    id: str
    changed: bool
    ledgers: int
    warning: str = ""


@dataclass(frozen=True, slots=True)
class LostBookie:
    """A bookie that is no longer registered as running.

    If `given_up` is true, its entries are being re-replicated to other bookies.
    """

    id: str
    since: datetime
    given_up: bool


@dataclass(frozen=True, slots=True)
class BookiePace:
    """How fast the most urgent background work of a bookie runs.

    Attributes:
        work: repair, drain, rebalance, rewrite or scrub.
        rate: Bytes per second over the last few seconds. It is 0 for rewrite, which is not measured.
        limit: What limits the rate: `clients` would be slowed down, an operator has set a `throttle`, the `capacity` of
            the servers and the network is used up, or the clients' latency is `unmeasured` because a broker does not
            report it.
    """

    bookie: str
    work: str
    rate: int
    limit: str


@dataclass(frozen=True, slots=True)
class RepairStatus:
    """The settings and progress of repair.

    Attributes:
        delay: Seconds to wait before a single lost bookie is replaced.
        throttle: The copy rate limit of each bookie, in bytes per second. If `adaptive`, the lowest limit instead.
        copies: The number of pending copies, by reason: unreplicated, lost, draining, rebalance or scrub.
        stalled: The number of pending copies that are making no progress.
        problems: Some of the reasons why copies are stalled.
        stalled_bookies: For each affected bookie, why a copy of its entries is making no progress.
        unknown_copies: The number of ledger replicas that bookies keep although the metadata, which was restored from a
            backup, does not list them.
        unknown_bytes: The size of the messages in those replicas.
        stalled_copies: The `stalled` count, broken down by reason.
        unknown_archives: With `forget_unknown`, the topics whose archived shards are missing from the metadata. The
            objects of these shards will be deleted.
        unknown_uncounted: Whether `unknown_copies` and `unknown_bytes` are too low, because bookies are still counting.
        keep_deleted: Seconds for which all bookies keep deleted data, unless their own setting is longer.
        adaptive: Whether bookies copy as fast as their clients permit.
        paces: The bookies that have background work.
        draining: The number of ledgers on each draining bookie.
        eta_s: The estimated seconds until all copies are made, or None if that is unknown.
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
    unknown_archives: tuple[str, ...] = ()
    keep_deleted: int = 0
    unknown_uncounted: bool = False
    adaptive: bool = False
    paces: tuple[BookiePace, ...] = ()
    draining: Mapping[str, int] = field(default_factory=dict)
    eta_s: float | None = None


@dataclass(frozen=True, slots=True)
class ClusterLevel:
    """The cluster's feature level, which determines the features of newer versions that it uses.

    Attributes:
        level: The current level. It is never lowered, and brokers that do not support it must not run.
        possible: The highest level that all brokers and bookies support.
        features: The names of the enabled features.
        outdated: The ids of the brokers that keep `possible` below the newest level.
        outdated_bookies: The ids of the bookies that do not support the newest level.
    """

    level: int
    possible: int
    features: tuple[str, ...]
    outdated: tuple[str, ...]
    outdated_bookies: tuple[str, ...] = ()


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
        topic.exclusive,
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
    oldest_us = shard.archive.start_time_us or shard.local_since_us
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
        _shard_archive(shard) if shard.HasField("archive") else None,
        shard.added,
        shard.compacted_to if shard.HasField("compacted_to") else None,
        shard.dirty_bytes,
        shard.compaction_problem or None,
        not shard.end_unknown,
        from_microseconds(oldest_us) if oldest_us and shard.end_offset > shard.start_offset else None,
    )


def _shard_archive(shard: admin_pb2.ShardDescription) -> ShardArchive:
    archive = shard.archive
    return ShardArchive(
        archive.start_offset,
        archive.end_offset,
        archive.next - archive.first,
        archive.end_bytes - archive.start_bytes,
        shard.evicted_bytes,
        from_microseconds(archive.start_time_us),
        from_microseconds(shard.local_since_us) if shard.local_since_us else None,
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
        subscription.key_ordered,
        where_of(subscription.where),
        **controls_of(subscription.controls),
        by_key=_backlog_by_key(subscription.by_key) if subscription.HasField("by_key") else None,
    )


def _backlog_by_key(found: admin_pb2.BacklogByKey) -> BacklogByKey:
    slots = tuple(
        SlotBacklog(one.slot, one.messages, readable_key(one.key if one.HasField("key") else None), one.is_key_cut)
        for one in found.slots
    )
    return BacklogByKey(slots, found.counted_messages, found.is_complete)


def where_of(conditions: Iterable[metadata_pb2.FilterCondition]) -> Mapping[str, tuple[str, ...]] | None:
    return {condition.property: tuple(condition.values) for condition in conditions} or None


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
        bytes_incomplete=bookie.bytes_incomplete,
        maintenance_until=from_microseconds(bookie.maintenance_until_us) if bookie.maintenance_until_us else None,
        unreached_by=tuple(bookie.unreached_by),
        wal_disk_full=bookie.wal_disk_full,
        garbage_bytes=bookie.disk_garbage_bytes if bookie.HasField("disk_garbage_bytes") else None,
        kept_bytes=bookie.disk_kept_bytes,
        cordoned=bookie.cordoned,
        write_bytes_per_s=bookie.write_bytes_per_s if bookie.HasField("write_bytes_per_s") else None,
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
        keep_deleted=response.settings.keep_deleted_s,
        copies={_copy_reason(one.reason): one.copies for one in response.copies},
        stalled=sum(one.stalled for one in response.copies),
        problems=tuple(response.problems),
        lost=tuple(LostBookie(one.bookie_id, from_microseconds(one.since_us), one.given_up) for one in response.lost),
        stalled_bookies=dict(response.stalled_bookies),
        unknown_copies=response.unknown_copies,
        unknown_bytes=response.unknown_bytes,
        unknown_uncounted=response.unknown_uncounted,
        unknown_archives=tuple(response.unknown_archives),
        stalled_copies={_copy_reason(one.reason): one.stalled for one in response.copies if one.stalled},
        adaptive=response.settings.adaptive,
        paces=tuple(BookiePace(name, p.work, p.bytes_per_s, p.limit) for name, p in sorted(response.paces.items())),
        draining=dict(response.draining),
        eta_s=response.eta_s if response.HasField("eta_s") else None,
    )


def _copy_reason(reason: metadata_pb2.CopyReason) -> str:
    return metadata_pb2.CopyReason.Name(reason).removeprefix("COPY_REASON_").lower()
