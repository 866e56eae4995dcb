"""The in-memory form of the records in the metadata store.

Records are immutable, so a change produces a new record. `codec.py` converts them to and from their stored form.
`keyspace.py` lists the key and the writer of each record.

A shard's log is a chain of *segments*. Each segment is one *ledger*: an append-only sequence of entries that is
replicated on several bookies (storage servers). Those bookies are the ledger's *ensemble*, and each position in the
ensemble is a *replica slot*. A *cursor* is the acknowledgement state of one subscription in one shard.

Pure: this module does no I/O.
"""

from dataclasses import dataclass, field, replace
from enum import Enum

from magnetar.metadata.model.access_records import PortRisk
from magnetar.metadata.model.controls import NO_CONTROLS, DeliveryControls
from magnetar.wire.filters import Filter

NO_ENTRY = -1
"""The id of the last entry, or of the last confirmed entry (LAC), of a ledger that has no such entry."""

VACANT = ""
"""A replica slot that no bookie fills. In quorums it counts like a bookie that never responds."""

NEW_COPY = "(new)"
"""Stands for the replica slot of a copy that replaces no bookie. It is not a valid id, and is never in an ensemble."""

IDS_SKIPPED = 1 << 32
"""A restore from a backup adds this to the id counters, so that ids issued after the backup are not reused."""

EPOCHS_SKIPPED = 1 << 20
"""A restore from a backup adds this to all epochs, so that they exceed the epochs issued after the backup."""


class ShardState(Enum):
    OPEN = 1
    SEALED = 2
    DELETING = 3


class LedgerState(Enum):
    OPEN = 1
    IN_RECOVERY = 2
    CLOSED = 3


class LedgerPurpose(Enum):
    DATA = 1
    CURSOR = 2


class SubscriptionType(Enum):
    UNDECIDED = 0
    STREAM = 1
    QUEUE = 2


class ReshardKind(Enum):
    SPLIT = 1
    MERGE = 2


class AutoScaling(Enum):
    """Whether brokers split and merge shards by themselves."""

    ON = 1
    OFF = 2
    BY_USE = 3
    """Enabled only for topics that were auto-created on first use, since nobody chose their shard count."""


class TopicPurpose(Enum):
    """The purpose of an auxiliary topic that clients create alongside another topic."""

    DEAD_LETTERS = 1
    SCHEDULE = 2


class QuotaAction(Enum):
    """What happens while a subscription's unacknowledged backlog in a shard exceeds the quota."""

    WAIT = 1
    """Producers wait until the subscription has caught up."""
    DROP_OLDEST = 2
    """The subscription loses its oldest messages."""


class RackMode(Enum):
    """Whether racks are a preference or a requirement when replicas are placed."""

    PREFER = 1
    STRICT = 2


class BookieState(Enum):
    WRITABLE = 1
    READ_ONLY = 2
    DRAINING = 3


class CopyReason(Enum):
    """Why a copy of a closed ledger is needed."""

    UNREPLICATED = 1
    """An ensemble member lacked entries when the ledger was closed, or a replica slot is vacant."""
    LOST = 2
    DRAINING = 3
    REBALANCE = 4
    SCRUB = 5
    """A member's entries are damaged."""


class Goal(Enum):
    """What a bookie rebalance evens out: the bytes stored or the number of ledger copies."""

    BYTES = 1
    SEGMENTS = 2


class OperationState(Enum):
    """The state of a rebalance.

    An operation can switch between RUNNING and PAUSED, and go from either to the final states CANCELLED and DONE.
    """

    RUNNING = 1
    PAUSED = 2
    CANCELLED = 3
    DONE = 4


class MoveState(Enum):
    PENDING = 1
    DONE = 2
    SKIPPED = 3


@dataclass(frozen=True, slots=True)
class Owner:
    """A broker's session: the registration key `brokers/<broker_id>` as created at revision `session`."""

    broker_id: str
    session: int


@dataclass(frozen=True, slots=True)
class TimestampBounds:
    """Upper bounds for the timestamps that Kafka clients see in a segment.

    Attributes:
        max_ms: No message has a later timestamp, in milliseconds UTC.
        ahead_ms: No message has a timestamp that is more than this many milliseconds after its publish time.
    """

    max_ms: int = -1
    ahead_ms: int = 0


@dataclass(frozen=True, slots=True)
class Segment:
    """One ledger in a shard's chain. The message count, size and time are 0 until the segment is closed.

    Attributes:
        merge: If a merge wrote the ledger, the value that the merge gave to the shard's `merges`. Otherwise 0.
        trimmed: The number of offsets with which a merged ledger begins, and which are no longer a part of the segment.
        erased: The number of offsets with which a merged ledger begins, and for which it has only placeholders.
    """

    ledger_id: int
    first_offset: int
    first_time_us: int = 0
    messages: int = 0
    bytes: int = 0
    timestamps: TimestampBounds | None = None
    merge: int = 0
    trimmed: int = 0
    erased: int = 0

    @property
    def end_offset(self) -> int:
        """The segment's last offset plus one. Only meaningful once the segment is closed."""
        return self.first_offset + self.messages


@dataclass(frozen=True, slots=True)
class Archive:
    """The objects `first` to `next - 1`, which hold a shard's oldest messages in the object store.

    An archive is false if it has no objects, and its offsets and times then have no meaning. Otherwise the archive
    holds the first message of the log, and there is no gap between the archive and the messages on bookies. `first` and
    `next` never decrease.

    Attributes:
        start_time_us: The publish time of the first message.
        end_time_us: The publish time of the last message.
        start_bytes: The payload bytes of all objects before `first`.
        end_bytes: The payload bytes of all objects before `next`.
        topic_created_us: The creation time of the topic, which is a part of the objects' names.
    """

    first: int = 0
    next: int = 0
    start_offset: int = 0
    end_offset: int = 0
    start_time_us: int = 0
    end_time_us: int = 0
    start_bytes: int = 0
    end_bytes: int = 0
    topic_created_us: int = 0

    def __bool__(self) -> bool:
        return self.first < self.next

    @property
    def size_bytes(self) -> int:
        return self.end_bytes - self.start_bytes


NO_ARCHIVE = Archive()


@dataclass(frozen=True, slots=True)
class TombstoneMark:
    """The tombstones below `offset` had been compacted by `time_us`, from which their retention counts."""

    offset: int
    time_us: int


@dataclass(frozen=True, slots=True)
class CompactionState:
    """How far a shard has been compacted.

    Attributes:
        next_ledger: An OPEN ledger that will replace some segments; 0 if there is none.
        compacted_to: No message below this offset has an older message with the same key, here or in an ancestor.
        rewritten_to: The end of the last segment that was rewritten. Only offsets below it can be without messages.
        rewrites: The number of times that segments were replaced.
        purged_to: Tombstones may have been removed below this offset.
        marks: The marks of the tombstones that are still retained, oldest first.
        is_emptied: Whether the shard is sealed and compaction has removed all of its messages.
        sent_to: How far the last deleted link had sent the shard to the peer's topic with `sent_origin`.
        routed_to: All values below this offset follow the partitioners `routed_by`, given `routed_among` partitions.
        superseded: The start and the end of each range of values that a message of another partition has superseded.
        uncertain_below: Further values below this offset were superseded.
        uncompared_us: Messages up to this time were deleted without a search for older values in other partitions.
        merges: The number of times that merging has changed the list of segments. It removes no message from the log.
    """

    next_ledger: int = 0
    compacted_to: int = 0
    rewritten_to: int = 0
    rewrites: int = 0
    purged_to: int = 0
    marks: tuple[TombstoneMark, ...] = ()
    is_emptied: bool = False
    sent_to: int = 0
    sent_origin: bytes = b""
    routed_to: int = 0
    routed_by: int = 0
    routed_among: int = 0
    superseded: tuple[int, ...] = ()
    uncertain_below: int = 0
    uncompared_us: int = 0
    merges: int = 0

    def sent_below(self, peer_origin: bytes) -> int:
        """Returns the offset below which the peer's topic with this origin is known to have received everything."""
        return self.sent_to if peer_origin == self.sent_origin else 0


NOT_COMPACTED = CompactionState()


@dataclass(frozen=True, slots=True)
class Exclusivity:
    """Which producers a topic accepts: all that are not exclusive, or only the exclusive producer with this epoch."""

    epoch: int = 0
    is_exclusive: bool = False

    def admits(self, producer_epoch: int) -> bool:
        """Returns whether a producer may publish. Its epoch is 0 if it is not exclusive."""
        return producer_epoch == (self.epoch if self.is_exclusive else 0)


ALWAYS_SHARED = Exclusivity()


@dataclass(frozen=True, slots=True)
class RestoredEnd:
    """Where a shard's log ended after a restore of the metadata.

    Attributes:
        skips: The amount that the restore added to the topic's `restore_skips`.
        offset: The end offset, or None until an owner has recovered the log.
    """

    skips: int
    offset: int | None


@dataclass(frozen=True, slots=True)
class ShardRecord:
    """The record of a shard. Only the shard's owner writes it.

    Attributes:
        start_offset: The first offset on bookies.
        segments: The segments, oldest first. If a ledger is open for appending, it is the last segment.
        next_ledger: An empty OPEN ledger, created in advance, that becomes the next segment; 0 if there is none.
        cursor_ledger: The ledger to which the subscriptions' cursors are written; 0 if there is none.
        next_cursor: The next cursor ledger; 0 if there is none.
        inline_cursors: The cursors as one encoded CursorEntry, if the owner closed the shard cleanly. A clean close
            stores the cursors here and deletes the cursor ledger.
        kept_from: Deletion was requested for the messages below this offset. They are deleted once no subscription
            needs them.
        lost_ends: A counter that increases when the log may have lost its tail, because an operator accepted the loss
            of its last entries or restored the metadata from a backup. Offsets are reused in that case.
        added: As in `LayoutShard`.
        exclusivity: The newest exclusivity of the topic that the shard enforces.
        restored_ends: One item for each restore of the metadata, oldest first (see `restored_ends.py`).
        merged_at: For a merged shard, the offset of its first message ever; 0 if an older broker wrote the record.
        kept_ends: The part of `lost_ends` that exact rebuilds of the metadata have added, which reuse no offsets.
    """

    shard_id: int
    topic: str
    state: ShardState
    epoch: int
    owner: Owner | None
    first_slot: int
    last_slot: int
    parents: tuple[int, ...] = ()
    start_offset: int = 0
    segments: tuple[Segment, ...] = ()
    first_page: int = 0
    pages: int = 0
    next_ledger: int = 0
    cursor_ledger: int = 0
    next_cursor: int = 0
    inline_cursors: bytes = b""
    created_us: int = 0
    floor_time_us: int = 0
    kept_from: int = 0
    lost_ends: int = 0
    archive: Archive = NO_ARCHIVE
    compaction: CompactionState = NOT_COMPACTED
    added: bool = False
    exclusivity: Exclusivity = ALWAYS_SHARED
    restored_ends: tuple[RestoredEnd, ...] = ()
    merged_at: int = 0
    kept_ends: int = 0

    @property
    def offset_reuses(self) -> int:
        """A number that grows whenever an offset may have got another message."""
        return self.lost_ends - self.kept_ends

    @property
    def log_start(self) -> int:
        """The first offset that is not trimmed, in the archive or on bookies."""
        return self.archive.start_offset if self.archive else self.start_offset

    @property
    def archived_below(self) -> int:
        """The offset at which the next upload begins."""
        return self.archive.end_offset if self.archive else self.start_offset


@dataclass(frozen=True, slots=True)
class Fragment:
    """The bookies that store a ledger's entries from `first_entry` up to the next fragment."""

    first_entry: int
    bookies: tuple[str, ...]


def write_sets[T](ensemble: tuple[T, ...], write_quorum: int) -> list[tuple[T, ...]]:
    """Returns the parts of an ensemble that store the same entries: each member with those that follow it."""
    if write_quorum >= len(ensemble):
        return [ensemble]
    return [(ensemble * 2)[first : first + write_quorum] for first in range(len(ensemble))]


@dataclass(frozen=True, slots=True)
class CopyClaim:
    """Records that a ledger is being copied to a bookie. No other copy of the ledger can start meanwhile.

    Attributes:
        target: The bookie that may store entries of the ledger.
        replaces: The bookie that the target will replace, VACANT for a vacant replica slot, or NEW_COPY.
        mark: A random value that identifies the claim.
    """

    target: str
    replaces: str
    mark: bytes
    since_us: int = 0


@dataclass(frozen=True, slots=True)
class LedgerRecord:
    """The record of a ledger.

    Attributes:
        last_entry: The id of the last entry. Meaningful when the ledger is CLOSED.
        length: The total payload bytes of all entries. Meaningful when the ledger is CLOSED.
        copy: The claim of a copy in progress. Only a CLOSED ledger can have a claim.
        possible_bookies: Non-empty if a restore stored this record. The ledger's writer may have replaced bookies after
            the backup, so the recorded ensembles may be out of date. Any of the bookies listed here may store entries
            that were confirmed to producers.
        rack_members_max: If not 0, the ledger has strict placement: a fragment may have at most this many members in
            one rack. See `racks.py`.
        racks: With strict placement, the (bookie, rack) pairs of the ledger's bookies, sorted by bookie.
        merged: If a merge wrote the ledger, all offsets that it holds. A restore finds the ledger by this field.
        offset_reuses: For such a ledger, the shard's `offset_reuses` at the time of the merge.
    """

    ledger_id: int
    shard_id: int
    purpose: LedgerPurpose
    state: LedgerState
    epoch: int
    token: bytes
    write_quorum: int
    ack_quorum: int
    fragments: tuple[Fragment, ...]
    last_entry: int = NO_ENTRY
    length: int = 0
    created_us: int = 0
    copy: CopyClaim | None = None
    possible_bookies: tuple[str, ...] = ()
    rack_members_max: int = 0
    racks: tuple[tuple[str, str], ...] = ()
    merged: Segment | None = None
    offset_reuses: int = 0

    @property
    def ensemble_size(self) -> int:
        return len(self.fragments[-1].bookies)

    @property
    def is_striped(self) -> bool:
        """Whether each member stores only some of a fragment's entries."""
        return self.write_quorum < self.ensemble_size

    def write_sets(self) -> list[tuple[str, ...]]:
        """Returns the write sets of all fragments. Without striping, these are their ensembles."""
        return [members for one in self.fragments for members in write_sets(one.bookies, self.write_quorum)]

    def bookies(self) -> frozenset[str]:
        """Returns every bookie that appears in any fragment."""
        return frozenset(b for fragment in self.fragments for b in fragment.bookies if b != VACANT)

    def bytes_held(self) -> dict[str, int]:
        """Returns the bytes of a CLOSED ledger that each bookie stores, estimated from the average entry size."""
        if self.state is not LedgerState.CLOSED or self.last_entry == NO_ENTRY:
            return {}
        held: dict[str, int] = {}
        end_entry = self.last_entry + 1
        ends = [*(fragment.first_entry for fragment in self.fragments[1:]), end_entry]
        for fragment, end in zip(self.fragments, ends, strict=True):
            entries = max(0, min(end, end_entry) - fragment.first_entry)
            share = self.length * entries * self.write_quorum // (len(fragment.bookies) * end_entry)
            for bookie in fragment.bookies:
                if bookie != VACANT:
                    held[bookie] = held.get(bookie, 0) + share
        return held

    def roles(self) -> frozenset[str]:
        """Returns every bookie that may store entries of the ledger.

        Each of these bookies has a key `index/<bookie>/<ledger>`. They include the target of a copy in progress,
        although that bookie does not yet count as a replica.
        """
        return self.bookies() if self.copy is None else self.bookies() | {self.copy.target}

    def with_state(self, state: LedgerState, epoch: int | None = None) -> LedgerRecord:
        return replace(self, state=state, epoch=self.epoch if epoch is None else epoch)


@dataclass(frozen=True, slots=True)
class LayoutShard:
    """A shard in a topic's layout.

    Attributes:
        born_epoch: The layout epoch of the change that created the shard; 0 if it was created with the topic.
        added: Whether the shard is an added partition. It can hold keys of all slots, but only from Kafka producers.
    """

    shard_id: int
    first_slot: int
    last_slot: int
    state: ShardState
    parents: tuple[int, ...] = ()
    born_epoch: int = 0
    added: bool = False


@dataclass(frozen=True, slots=True)
class ReshardedShard:
    shard_id: int
    first_slot: int
    last_slot: int


@dataclass(frozen=True, slots=True)
class Reshard:
    """A split or merge: the transaction that sealed the parent shards and created the child shards.

    Attributes:
        mark: A random value that identifies the request.
    """

    time_us: int
    kind: ReshardKind
    reason: str
    mark: bytes
    parents: tuple[ReshardedShard, ...]
    children: tuple[ReshardedShard, ...]


@dataclass(frozen=True, slots=True)
class Scaling:
    """The auto-scaling state of a topic.

    Attributes:
        split_us: When the topic was last split.
        merged_us: When the topic was last merged.
        quiet_s: How long adjacent shards must have little traffic before they are merged; 0 means the default.
        quiet_us: When `quiet_s` was last increased.
    """

    split_us: int = 0
    merged_us: int = 0
    quiet_s: int = 0
    quiet_us: int = 0


@dataclass(frozen=True, slots=True)
class ScalingPolicy:
    """Controls when brokers split and merge shards automatically.

    Unset fields (None or 0) are inherited from the policy of the enclosing scope.

    Attributes:
        split_above: The publish rate of a shard, in bytes per second, above which the shard is split.
    """

    auto: AutoScaling | None = None
    min_shards: int = 0
    max_shards: int = 0
    split_above: int = 0


class Cleanup(Enum):
    """How a topic gets rid of messages: by retention, by compaction, or by both."""

    DELETE = 1
    COMPACT = 2
    COMPACT_DELETE = 3


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """Controls what a topic retains, and for how long.

    Fields that are None are inherited from the policy of the enclosing scope. A value of 0 disables the rule.

    Attributes:
        retention_us: How long acknowledged messages are retained after they were published.
        retention_bytes: The size per shard beyond which acknowledged messages are not retained.
        ttl_us: Messages older than this are acknowledged for every subscription.
        quota_bytes: The bytes per shard that the slowest subscription may leave unacknowledged.
        expire_subscriptions_us: A subscription that has had no consumer for this long is deleted.
        cleanup: Only a topic's policy sets this field.
        compaction_lag_us: Messages are not compacted until they are this old.
        compaction_max_lag_us: Messages of this age are compacted regardless of the ratio. 0 means a week after the lag.
        compaction_ratio: The share of a shard's bytes that must be uncompacted before the shard is compacted.
        tombstone_retention_us: How long a tombstone is retained after it was first compacted.
        compare_keys: False stops the partitions of an uncompacted topic from comparing keys before they delete.
        idempotency_window_us: How long the idempotency key of a message is remembered. It is never 0.
        erase_deleted: Whether deleted messages are erased instead of being kept for undo.
        pulsar_deduplication: Whether the broker drops repeated sequence ids of Pulsar's producers.
        pulsar_schemas: Which schemas Pulsar's clients may use. `wire/pulsar/policy.py` lists the values.
        max_message_bytes: Raises the limit on messages and batches above the brokers' setting.
    """

    retention_us: int | None = None
    retention_bytes: int | None = None
    ttl_us: int | None = None
    quota_bytes: int | None = None
    quota_action: QuotaAction | None = None
    expire_subscriptions_us: int | None = None
    cleanup: Cleanup | None = None
    compaction_lag_us: int | None = None
    compaction_max_lag_us: int | None = None
    compaction_ratio: float | None = None
    tombstone_retention_us: int | None = None
    compare_keys: bool | None = None
    idempotency_window_us: int | None = None
    pulsar_deduplication: bool | None = None
    pulsar_schemas: str | None = None
    erase_deleted: bool | None = None
    max_message_bytes: int | None = None

    @property
    def compacts(self) -> bool:
        return self.cleanup in (Cleanup.COMPACT, Cleanup.COMPACT_DELETE)


@dataclass(frozen=True, slots=True, order=True)
class Replicas:
    """The ensemble size, write quorum and ack quorum of a ledger.

    These are the numbers of bookies that store the ledger, that store each entry, and that must confirm each entry.
    """

    ensemble_size: int
    write_quorum: int
    ack_quorum: int

    def __str__(self) -> str:
        return f"{self.ensemble_size}/{self.write_quorum}/{self.ack_quorum}"


@dataclass(frozen=True, slots=True)
class PlacementPolicy:
    """Controls how new ledgers are replicated.

    Fields that are None are inherited from the policy of the enclosing scope. If no scope sets `replicas`, the broker's
    settings apply.
    """

    replicas: Replicas | None = None
    racks: RackMode | None = None


NEVER_OFFLOAD = -1


@dataclass(frozen=True, slots=True)
class TieringPolicy:
    """Controls when segments move to the object store. Fields that are None are inherited.

    Attributes:
        offload_after_us: The age at which a closed segment is uploaded, or NEVER_OFFLOAD.
        local_retention_us: The age at which an archived segment is evicted, that is, removed from the bookies.
        local_bytes: Segments are evicted earlier while a shard has more than this on bookies; 0 means no limit.
    """

    offload_after_us: int | None = None
    local_retention_us: int | None = None
    local_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class GeoPolicy:
    """Controls what is replicated if the namespace has a peer. Fields that are None are inherited.

    Attributes:
        geo: Whether the topic is replicated.
        geo_subscriptions: Comma-separated names of the subscriptions and Kafka groups that fail over. A name may end in
            `*`, a leading `!` leaves it out, and an empty string names none. If no policy sets this field, the
            namespace's mode decides.
    """

    geo: bool | None = None
    geo_subscriptions: str | None = None


@dataclass(frozen=True, slots=True)
class Policy:
    """The policy of a topic, a namespace, or the cluster."""

    scaling: ScalingPolicy = ScalingPolicy()
    keeping: RetentionPolicy = RetentionPolicy()
    placement: PlacementPolicy = PlacementPolicy()
    tiering: TieringPolicy = TieringPolicy()
    geo: GeoPolicy = GeoPolicy()


class LinkState(Enum):
    """The state of a topic's replication to the peer of its namespace."""

    OFF = 0
    WAITING = 1
    """The topic is replicated, but its copy at the peer is not known yet."""
    PAIRED = 2
    LEAVING = 3
    """The topic is no longer replicated, but the peer has not confirmed that yet."""


@dataclass(frozen=True, slots=True)
class TopicLink:
    """The replication of one topic. `catalog/geo_topics.py` explains the terms.

    Attributes:
        link_id: The id of the hidden subscription from which messages are sent; 0 unless the topic is linked. A new
            origin at the peer gets a new subscription, which starts at the earliest message.
        peer_origins: The origins with which the topic was paired, the most recent last.
        is_diverged: Whether the topic may have lost messages that the peer has, may have reused their offsets, or
            may have other last values of its keys.
        conflict: Why the two topics cannot be replicated to each other, or "".
        held_before_us: The time at which this schedule topic left replication at the standby, or 0. The peer publishes
            the messages that were stored until then.
        archived_us: If the topic was restored from an archive, the creation time of the topic that was first archived.
        gaps: Shard ids, each with the end of the last batch that an operator has kept from the peer's present topic.
    """

    state: LinkState = LinkState.OFF
    link_id: int = 0
    peer_origins: tuple[bytes, ...] = ()
    is_diverged: bool = False
    conflict: str = ""
    held_before_us: int = 0
    archived_us: int = 0
    gaps: tuple[tuple[int, int], ...] = ()

    @property
    def is_linked(self) -> bool:
        """Whether the topic is replicated."""
        return self.link_id != 0

    @property
    def peer_origin(self) -> bytes:
        """The origin of the peer's topic, or b"" unless the topics are paired."""
        return self.peer_origins[-1] if self.state is LinkState.PAIRED else b""


NEVER_LINKED = TopicLink()


@dataclass(frozen=True, slots=True)
class LostTail:
    """The offset at which a shard's log ended when an operator accepted a loss, in this epoch of the shard.

    `leader_epoch` is the epoch that Kafka clients see from then on (see `leader_epochs.py`).
    """

    shard_id: int
    epoch: int
    offset: int
    leader_epoch: int = 0


@dataclass(frozen=True, slots=True)
class FormerShard:
    """A restore has copied the messages of `former_id` below `end_offset` to a shard, adding `shift` to the offsets."""

    former_id: int
    end_offset: int
    shard_id: int
    shift: int = 0


@dataclass(frozen=True, slots=True)
class TopicRecord:
    """The record of a topic.

    Attributes:
        cuts: The most recent splits and merges, oldest first. They preserve the history of sealed shards that have been
            deleted and are no longer in the layout.
        by_use: Whether the topic was auto-created on first use.
        source: For a topic with a `purpose`, the topic that it serves.
        partitions: The number of partitions. If not 0, Kafka clients depend on the shards, which never split or merge.
        kafka_settings: The settings provided by Kafka clients, by name.
        exact_retention: Whether the retention policy limits how long messages are kept even if the topic has no
            subscription.
        created_by: The principal that created the topic, if that principal had a topic limit at the time.
        lost_tails: The accepted losses in the topic's partitions, oldest first (see `restored_ends.py`).
        used_by_pulsar: Whether Pulsar's clients have published or subscribed, which rules out geo-replication.
        has_pulsar_keys: Whether Pulsar's producers have divided keys among the partitions, by their own hashes.
        has_kafka_placement: Whether native producers choose a key's partition as Kafka's Java client does.
        replication_factor: The number of replicas that a Kafka client has requested, or 0. It is only reported.
        is_partitioned: Whether Pulsar's clients see partitions even while the topic has only one.
        restoring: While the topic is being restored, its source: the name of the archive object that describes the
            topic, or the name of a topic and a time.
        restored_from: The topics from which this one was restored, directly or not. An erasure of them names it.
        hidden_from_patterns: Whether consumers find the topic only by its name.
        former_shards: In a restored schedule, the shards whose message ids still cancel its messages.
    """

    topic: str
    layout_epoch: int
    shards: tuple[LayoutShard, ...]
    created_us: int = 0
    deleting: bool = False
    scaling: Scaling = Scaling()
    cuts: tuple[Reshard, ...] = ()
    by_use: bool = False
    policy: Policy = Policy()
    purpose: TopicPurpose | None = None
    source: str = ""
    partitions: int = 0
    kafka_settings: tuple[tuple[str, str], ...] = ()
    exact_retention: bool = False
    created_by: str = ""
    restoring: str = ""
    exclusivity: Exclusivity = ALWAYS_SHARED
    geo: TopicLink = NEVER_LINKED
    lost_tails: tuple[LostTail, ...] = ()
    used_by_pulsar: bool = False
    is_partitioned: bool = False
    has_pulsar_keys: bool = False
    has_kafka_placement: bool = False
    restored_from: tuple[str, ...] = ()
    hidden_from_patterns: bool = False
    former_shards: tuple[FormerShard, ...] = ()
    replication_factor: int = 0

    @property
    def restore_skips(self) -> int:
        """A number that grows with each restore of the metadata. It is 0 if the topic was never restored."""
        return self.layout_epoch // EPOCHS_SKIPPED

    @property
    def is_hidden(self) -> bool:
        """Whether clients see the topic as nonexistent, although its name cannot be used for a new topic yet."""
        return self.deleting or bool(self.restoring)

    @property
    def is_offered_to_patterns(self) -> bool:
        """Whether patterns may match the topic. Dead-letter topics and schedules are excluded.

        Pattern consumers would otherwise receive their own dead letters, and messages that are not due yet.
        """
        return self.purpose is None and not self.is_hidden and not self.hidden_from_patterns


class Anchor(Enum):
    EARLIEST = "earliest"
    LATEST = "latest"
    UNFINISHED = "unfinished"
    """The oldest message that is not finished (see `managed_log/cursors/cursor.py`)."""


@dataclass(frozen=True, slots=True)
class AtOffset:
    offset: int


@dataclass(frozen=True, slots=True)
class AtOffsets:
    """A start position with an offset for each listed shard.

    Ancestors of the listed shards start at their end, and all other shards at their beginning. Clients send this
    position only to brokers that report the `delivery` feature, because older versions treat it as LATEST.
    """

    offsets: tuple[tuple[int, int], ...]

    def in_shard(self, shard_id: int) -> AtOffset | Anchor:
        offset = dict(self.offsets).get(shard_id)
        return Anchor.EARLIEST if offset is None else AtOffset(offset)


@dataclass(frozen=True, slots=True)
class AtTime:
    time_us: int


StartPosition = Anchor | AtOffset | AtOffsets | AtTime


class ReplicationState(Enum):
    """What is known about the peer's copy of a replicated subscription."""

    ADDING = 1
    """The peer has not confirmed that it has a copy."""
    COPIED = 2
    REMOVING = 3
    """The peer has not confirmed that it has deleted its copy."""
    CONFLICT = 4
    """The peer has a local subscription with the same name."""


@dataclass(frozen=True, slots=True)
class GeoSubscription:
    """The replication of a subscription. `catalog/replicated_subscriptions.py` explains the terms.

    Attributes:
        replication_id: A random number that both clusters store.
        term: In a subscription, the last term in which its use was recorded. In a shadow, the term of the deletion.
        is_copy: Whether the subscription was created as a copy of the peer's subscription.
        is_protected: Whether the copy has every sent message that the subscription has not acknowledged.
        marks: The shards and offsets that an unprotected subscription still has to pass, or None if they are not known.
        outputs: The dead letter topics that the subscription's consumers use.
        exchanged_key_order: The key order that the clusters last exchanged.
        exchanged_controls: The `changes` of the subscription's controls at the last exchange.
        lacks_controls: Whether the standby ignored the pause or the limits in that exchange.
    """

    replication_id: int
    state: ReplicationState
    term: int = 0
    is_copy: bool = False
    is_protected: bool = False
    marks: tuple[tuple[int, int], ...] | None = None
    outputs: tuple[str, ...] = ()
    exchanged_key_order: bool = False
    exchanged_controls: int = 0
    lacks_controls: bool = False


@dataclass(frozen=True, slots=True)
class Exchange:
    """The last exchange of a topic's subscriptions with the peer.

    Attributes:
        revision: At the standby, the primary's metadata revision after it had listed the subscriptions.
    """

    term: int = 0
    revision: int = 0


FORMER_FILTERS_MAX = 4


@dataclass(frozen=True, slots=True)
class CursorMove:
    """A skip or a seek. `only` has the shards or offsets that it covered, as `topics restore --only` takes them."""

    time_us: int
    only: str
    is_seek: bool


@dataclass(frozen=True, slots=True)
class SubscriptionRecord:
    """The record of a subscription.

    Attributes:
        layout_epoch: The topic's layout epoch when the subscription was created or at its last whole-subscription seek;
            0 means before the first split or merge. The subscription starts at the beginning of shards created later,
            and at `start` in the other shards.
        begun_us: The time of the last whole-subscription seek; 0 if there was none.
        seeks: The number of whole-subscription seeks.
        seek_marks: The random ids of the request that created the subscription and of the most recent seek requests,
            newest last. They keep a retried request from being applied twice.
        used_us: When the subscription last had a consumer. Recorded at most once a day, while subscription expiry is
            enabled; 0 if not recorded.
        geo: Set in a replicated subscription and in its shadow.
        is_local: Whether the subscription is never replicated, whatever the topic's policy says.
        exchange: Set in the link's subscription.
        key_order_changes: How often the key order of a queue was turned on or off. Unlike a flag, the number shows
            which of two records is newer.
        is_key_order_protected: Whether a client that can inherit key order has asked for it. Brokers of 0.6.0 then keep
            older clients from turning it off.
        where: The filter. Only messages that match it are delivered.
        filter_changes: How often the filter was replaced. The number shows which of two records is newer.
        former_filters: The most recent filters before `where`, newest last. Consumers that name one can still attach.
        may_change_type: Whether a Pulsar consumer has chosen the type. Only then may another one change it.
        excluded_shards: The shards in which the subscription has no cursor, and so retains no messages. Pulsar's
            clients subscribe to and unsubscribe from one partition at a time.
        controls: The pause, and the limits of rate and concurrency.
        last_move: The last skip, or seek in single shards. Only the list of what can be undone reads it.
    """

    topic: str
    name: str
    subscription_id: int
    type: SubscriptionType
    start: StartPosition = Anchor.LATEST
    created_us: int = 0
    layout_epoch: int = 0
    begun_us: int = 0
    seeks: int = 0
    seek_marks: tuple[bytes, ...] = ()
    used_us: int = 0
    geo: GeoSubscription | None = None
    is_local: bool = False
    exchange: Exchange = Exchange()
    key_order_changes: int = 0
    is_key_order_protected: bool = False
    where: Filter = ()
    excluded_shards: tuple[int, ...] = ()
    may_change_type: bool = False
    filter_changes: int = 0
    former_filters: tuple[Filter, ...] = ()
    controls: DeliveryControls = NO_CONTROLS
    last_move: CursorMove | None = None

    def with_filter(self, where: Filter) -> SubscriptionRecord:
        if where == self.where:
            return self
        former = tuple(one for one in (*self.former_filters, self.where) if one and one != where)[-FORMER_FILTERS_MAX:]
        return replace(self, where=where, filter_changes=self.filter_changes + 1, former_filters=former)

    def admits(self, where: Filter) -> bool:
        """Returns whether a consumer that names this filter may attach. The empty filter accepts any."""
        return not where or where == self.where or where in self.former_filters

    @property
    def is_key_ordered(self) -> bool:
        return self.key_order_changes % 2 == 1

    def with_key_order(self, key_ordered: bool, *, protects: bool = False) -> SubscriptionRecord:
        is_protected = key_ordered and (protects or self.is_key_order_protected)
        # Protecting an existing order counts as turning it off and on, so that the record is recognized as newer.
        changes = 1 if self.is_key_ordered != key_ordered else 2 * (is_protected != self.is_key_order_protected)
        return replace(self, key_order_changes=self.key_order_changes + changes, is_key_order_protected=is_protected)


@dataclass(frozen=True, slots=True)
class Drained:
    """Records that a subscription has acknowledged all of a sealed shard, except for some slots (key hashes).

    Attributes:
        seeks: The number of the subscription's seeks that this record takes into account.
        except_slots: The slots that are not fully acknowledged, as a bitmap (see `magnetar.wire.selection`).
    """

    seeks: int = 0
    except_slots: bytes = b""


@dataclass(frozen=True, slots=True)
class ProducerRecord:
    """The id of a named producer, and the epoch of its newest connection.

    Attributes:
        noticed_us: A time since which the name has not been registered, or 0. See `broker/topics/unused_names.py`.
    """

    producer_id: bytes
    epoch: int
    noticed_us: int = 0


@dataclass(frozen=True, slots=True)
class BookieRegistration:
    """The registration of a running bookie.

    Attributes:
        ledger_floor: The bookie may lack entries of ledgers with ids below this value; 0 if it lacks none.
        gaps_known: Whether every entry that the bookie lacks in those ledgers has a copy task.
        unknown_copies: The number of ledgers that the bookie keeps although the metadata, which was restored from a
            backup, does not list them.
        unknown_bytes: The size of those ledgers.
        unknown_uncounted: Whether the bookie has not counted those ledgers since it started.
        keep_deleted_s: How long the bookie keeps ledgers that the metadata no longer needs.
        disk_full_in_s: The estimated time until the disk accepts no more messages, at the rate of the last few hours; 0
            if the disk is not expected to fill up.
        disk_stored_bytes: The size of the bookie's own files; None if its version does not report that.
        disk_garbage_bytes: The part of those files that deleted entries still occupy; None if not reported.
        disk_kept_bytes: The size of the deleted ledgers that the bookie keeps only for undo.
        undo_from_us: The bookie has given up nothing that was deleted after this time.
        history_from_us: The time from which the bookie has the history of the metadata; 0 if it has none.
        disk_reserve_bytes: The free space that drains and rebalances must leave; 0 if not reported.
        disk_id: Bookies with the same id share a file system; "" if unknown.
        unreached_by: The brokers whose probes have not reached the bookie for some time.
        wal_disk_full: Whether the bookie is read-only only because the disk of its write-ahead log is nearly full.
        cordoned: Whether an operator wants the bookie to get no new data while other bookies can take it.
        is_written: Whether brokers have recently added entries to the bookie.
    """

    bookie_id: str
    address: str
    rack: str = ""
    state: BookieState = BookieState.WRITABLE
    disk_free_bytes: int = 0
    disk_total_bytes: int = 0
    ledger_floor: int = 0
    version: str = ""
    http_address: str = ""
    internal_address: str = ""
    plain_metadata: bool = False
    notices: tuple[str, ...] = ()
    gaps_known: bool = False
    unknown_copies: int = 0
    unknown_bytes: int = 0
    keep_deleted_s: int = 0
    disk_full_in_s: int = 0
    features: tuple[str, ...] = ()
    disk_stored_bytes: int | None = None
    disk_reserve_bytes: int = 0
    disk_id: str = ""
    unreached_by: tuple[str, ...] = ()
    wal_disk_full: bool = False
    unknown_uncounted: bool = False
    disk_garbage_bytes: int | None = None
    disk_kept_bytes: int = 0
    undo_from_us: int = 0
    history_from_us: int = 0
    node: str = ""
    cordoned: bool = False
    is_written: bool = False
    port_risk: PortRisk = PortRisk.NONE

    @property
    def available_bytes(self) -> int:
        """The free space, and the space of the deleted ledgers that the bookie gives up when it needs it."""
        return self.disk_free_bytes + self.disk_kept_bytes

    @property
    def host(self) -> str:
        """The node, or else the host in the advertised address. Bookies that run in one process share the host ""."""
        host = (self.node or self.address.rpartition(":")[0]).lower()
        return "127.0.0.1" if host in ("localhost", "[::1]") else host

    def has_unknown_gaps(self, ledger_id: int) -> bool:
        """Returns whether the bookie may lack entries of this ledger for which there is no copy task."""
        return ledger_id < self.ledger_floor and not self.gaps_known


@dataclass(frozen=True, slots=True)
class BrokerRegistration:
    broker_id: str
    address: str
    version: str = ""
    http_address: str = ""
    leaving: bool = False
    features: tuple[str, ...] = ()
    tls_address: str = ""
    internal_address: str = ""
    plain_metadata: bool = False
    kafka_address: str = ""
    kafka_node: int = 0
    heartbeats: bool = False
    unfit: str = ""
    end_reason: str = ""
    pulsar_address: str = ""
    kafka_listeners: tuple[tuple[str, str], ...] = ()
    """The name and advertised address of each additional Kafka listener, sorted by name."""
    replicas: Replicas | None = None
    """The replicas of topics whose policy sets none. Brokers before 0.6.0 do not register them."""
    certificate_address: str = ""
    port_risk: PortRisk = PortRisk.NONE


@dataclass(frozen=True, slots=True)
class Restored:
    """Records that the metadata was restored from a backup made at `copied_us`.

    Ledgers with ids below `ledgers_below` may exist even though the metadata does not list them.
    """

    copied_us: int
    restored_us: int
    ledgers_below: int


KEEPS_DELETED_BELOW = 0.80
"""The used fraction of its disk up to which a bookie keeps deleted ledgers for the configured period."""
REPAIRED = "repaired"
"""The directory id in the cookie of a bookie whose disk was declared lost.

The bookie may start once with an empty directory, whose id then replaces this value.
"""
JOINED_LATER = "joined after the backup"
"""The directory id in the cookie of a bookie that joined the cluster after the restored backup was made.

The id of the bookie's real directory is unknown, so the directory with which it starts is accepted.
"""


@dataclass(frozen=True, slots=True)
class Cookie:
    bookie_id: str
    instance_id: str
    cluster: str
    directory_id: str


@dataclass(frozen=True, slots=True)
class CopyTask:
    """A pending copy of a closed ledger. A replica slot has at most one task.

    Attributes:
        replica_slot: The slot, identified by the bookie that fills it, VACANT for a vacant slot, or NEW_COPY.
        target: The bookie that receives the copy; "" if not assigned yet. If the target already fills the replica slot,
            it fetches the entries that its copy lacks. Otherwise the target replaces the bookie in that slot.
        operation: The rebalance that the task belongs to; "" if none.
        first_entry: The first entry known to be missing or damaged on the bookie.
        last_entry: The last such entry. The range is empty if this is less than `first_entry`.
        problem: Why the task is stalled; empty if it is not.
        size_bytes: The size of the ledger, which only decides how many copies run at once; 0 if it is unknown.
        ack_quorum: For a new copy, the ack quorum of the topic's policy.
    """

    ledger_id: int
    replica_slot: str
    target: str
    reason: CopyReason
    operation: str = ""
    first_entry: int = 0
    last_entry: int = NO_ENTRY
    created_us: int = 0
    problem: str = ""
    size_bytes: int = field(default=0, compare=False)
    ack_quorum: int = 0

    @property
    def completes(self) -> bool:
        """Whether the target completes its own copy instead of replacing another bookie."""
        return self.target != "" and self.target == self.replica_slot


@dataclass(frozen=True, slots=True)
class Drain:
    """Records that an operator is draining a bookie. The bookie gets no new ledgers, and its copies are moved away.

    Attributes:
        operation: The rebalance that started the drain; "" if none. The auditor moves no copies until it has ended.
    """

    bookie_id: str
    since_us: int = 0
    operation: str = ""


@dataclass(frozen=True, slots=True)
class Loss:
    """Records that a bookie has not been registered since `since_us`.

    Attributes:
        given_up: Whether repair has stopped waiting for the bookie, so that its copies are re-replicated.
        address: The address in the bookie's last registration; "" if the auditor has not seen that.
        rack: The rack in that registration.
    """

    bookie_id: str
    since_us: int
    given_up: bool = False
    address: str = ""
    rack: str = ""


COPY_BYTES_PER_S = 10_000_000
"""The rate of copies to one bookie that clients cannot lower. Older versions use it in place of an adaptive rate."""


@dataclass(frozen=True, slots=True)
class RepairSettings:
    """The settings for automatic repair. The defaults apply until an operator changes them.

    Attributes:
        enabled: Whether new copies may start.
        delay_s: How long repair waits for a single lost bookie to return.
        bytes_per_s: The combined rate limit for all copies to one bookie, or None if the operator has set none.
        maintenance: Bookies, sorted by id, each with the time in microseconds at which its maintenance ends or ended.
        keep_deleted_s: How long bookies keep deleted ledgers, unless their own setting is longer.
    """

    enabled: bool = True
    delay_s: float = 60.0
    bytes_per_s: int | None = None
    maintenance: tuple[tuple[str, int], ...] = ()
    keep_deleted_s: int = 0

    def in_maintenance(self, now_us: int) -> dict[str, int]:
        """Returns the bookies that are in maintenance, each with the time at which it ends."""
        return {bookie: until_us for bookie, until_us in self.maintenance if until_us > now_us}


@dataclass(frozen=True, slots=True)
class CopyMove:
    """The move of a ledger copy from bookie `source` to bookie `target`. If the source is NEW_COPY, it adds a copy.

    Attributes:
        reason: Why the move was skipped.
        wanted: If the move adds a copy or prepares that, the replicas of the topic's policy.
    """

    ledger_id: int
    source: str
    target: str
    size_bytes: int
    state: MoveState = MoveState.PENDING
    reason: str = ""
    wanted: Replicas | None = None


@dataclass(frozen=True, slots=True)
class ShardMove:
    """The hand-off of a shard from broker `source` to broker `target`. `reason` says why it was skipped."""

    shard_id: int
    source: str
    target: str
    state: MoveState = MoveState.PENDING
    reason: str = ""


Move = CopyMove | ShardMove


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """A rebalance: either a CopyOperation or a ShardOperation.

    Attributes:
        state: Operators set the state, except for DONE, which the process that runs the operation sets after the last
            move. Moves start only in RUNNING.
        revision: The metadata revision from which the operation was planned.
        moves: The number of moves.
        pages: The number of pages in which the moves are stored.
        mark: A random value that identifies the request that created the operation.
        rollback_of: The operation whose moves this operation undoes; empty if none.
        ended_us: When the operation ended. This is 0 while copies are in progress, even if the operation has been
            cancelled.
        problems: The reasons why the operation is stalled; empty while it makes progress.
    """

    operation_id: str
    state: OperationState
    revision: int
    moves: int
    pages: int = 0
    mark: bytes
    rollback_of: str = ""
    created_us: int = 0
    updated_us: int = 0
    ended_us: int = 0
    moves_done: int = 0
    moves_skipped: int = 0
    problems: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyOperation(Operation):
    """A rebalance that moves ledger copies between bookies.

    Attributes:
        bytes_per_s: The combined rate limit for all copies of the operation.
        adaptive: Whether `bytes_per_s` is no limit, except for bookies of older versions.
        copied_bytes_per_s: The rate over the last few seconds, or over the whole operation once it has ended.
        trigger: Why automatic balancing started the operation; "" if an operator started it.
    """

    goal: Goal
    bytes_per_s: int
    size_bytes: int
    bytes_done: int = 0
    bytes_skipped: int = 0
    copied_bytes_per_s: int = 0
    adaptive: bool = False
    trigger: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardOperation(Operation):
    """A rebalance that hands shards off between brokers. `shards_per_s` is measured like `copied_bytes_per_s`."""

    shards_per_s: int = 0
