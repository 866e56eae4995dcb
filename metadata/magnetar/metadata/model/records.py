"""The records of the metadata store, as the program uses them. Pure.

They are frozen values: a change is a new record. `codec.py` converts them to and from their stored form. `keyspace.py`
has the key of each record, and who writes it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum

NO_ENTRY = -1
"""Last entry id, or LAC, of a ledger without entries."""

VACANT = ""
"""A replica slot that no bookie fills. It never acknowledges and counts as UNKNOWN."""

IDS_SKIPPED = 1 << 32
"""A restore from a backup adds this to the counters of ids."""

EPOCHS_SKIPPED = 1 << 20
"""A restore from a backup adds this to all epochs."""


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
    """On for topics that appeared with their first use: no person chose their number of shards."""


class TopicPurpose(Enum):
    """What a topic is for that clients create beside another one."""

    DEAD_LETTERS = 1
    SCHEDULE = 2


class QuotaAction(Enum):
    """What happens while a shard has more than its quota that a subscription has not acknowledged."""

    WAIT = 1
    """Producers wait until the subscription has caught up."""
    DROP_OLDEST = 2
    """The subscription loses its oldest messages."""


class BookieState(Enum):
    WRITABLE = 1
    READ_ONLY = 2
    DRAINING = 3


class CopyReason(Enum):
    """Why a copy of a closed ledger is needed."""

    UNREPLICATED = 1
    """A member lacked entries when the ledger was closed, or a replica slot is vacant."""
    LOST = 2
    DRAINING = 3
    REBALANCE = 4
    SCRUB = 5
    """A member's entries are damaged."""


class Goal(Enum):
    """What a rebalancing of bookies makes even: the bytes that they hold, or the number of copies of ledgers."""

    BYTES = 1
    SEGMENTS = 2


class OperationState(Enum):
    """RUNNING <-> PAUSED; from both to CANCELLED or DONE, which are final."""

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
class Segment:
    """One ledger in a shard's chain. Messages, bytes and time are counted when the segment is closed, 0 before."""

    ledger_id: int
    first_offset: int
    first_time_us: int = 0
    messages: int = 0
    bytes: int = 0

    @property
    def end_offset(self) -> int:
        """One past its last offset. Meaningful when closed."""
        return self.first_offset + self.messages


@dataclass(frozen=True, slots=True)
class ShardRecord:
    """A shard. Written by its owner only.

    segments      oldest first. While the shard has a ledger open for appending, it is the last one
    next_ledger   an empty OPEN ledger, created ahead, that becomes the next segment; 0 = none
    cursor_ledger / next_cursor   0 = none
    inline_cursors   the cursors after a clean close, which deletes the cursor ledger: one encoded CursorEntry
    kept_from     messages below are to be deleted, by request, once no subscription needs them
    lost_ends     grows when the log may have lost its end, because an operator gave it up or restored the metadata from
                  a backup: offsets are used again then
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


@dataclass(frozen=True, slots=True)
class Fragment:
    """These bookies store the ledger's entries from `first_entry` to the next fragment."""

    first_entry: int
    bookies: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CopyClaim:
    """A copy in progress: `target` may store entries of the ledger, and will replace the bookie `replaces` (VACANT: it
    will fill a vacant replica slot). `mark` is random, and identifies the claim."""

    target: str
    replaces: str
    mark: bytes
    since_us: int = 0


@dataclass(frozen=True, slots=True)
class LedgerRecord:
    """A ledger. last_entry and length (payload bytes of all entries) are meaningful when CLOSED; `copy` only then.

    possible_bookies   not empty: a restore stored this record. Its writer may have replaced bookies after the backup,
                       so any of these may have confirmed entries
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

    @property
    def ensemble_size(self) -> int:
        return len(self.fragments[-1].bookies)

    def bookies(self) -> frozenset[str]:
        """Every bookie that any fragment names."""
        return frozenset(b for fragment in self.fragments for b in fragment.bookies if b != VACANT)

    def bytes_held(self) -> dict[str, int]:
        """The bytes that each bookie stores of a CLOSED ledger, estimated from the average size of an entry."""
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
        """Every bookie that may store entries: those that the index names. A claim's target does not count as a
        copy."""
        return self.bookies() if self.copy is None else self.bookies() | {self.copy.target}

    def with_state(self, state: LedgerState, epoch: int | None = None) -> LedgerRecord:
        return replace(self, state=state, epoch=self.epoch if epoch is None else epoch)


@dataclass(frozen=True, slots=True)
class LayoutShard:
    """born_epoch: the layout epoch of the cut that created it; 0 = created with the topic."""

    shard_id: int
    first_slot: int
    last_slot: int
    state: ShardState
    parents: tuple[int, ...] = ()
    born_epoch: int = 0


@dataclass(frozen=True, slots=True)
class ReshardedShard:
    shard_id: int
    first_slot: int
    last_slot: int


@dataclass(frozen=True, slots=True)
class Reshard:
    """The transaction that sealed the parents and created the children. `mark`: random, identifies the request."""

    time_us: int
    kind: ReshardKind
    reason: str
    mark: bytes
    parents: tuple[ReshardedShard, ...]
    children: tuple[ReshardedShard, ...]


@dataclass(frozen=True, slots=True)
class Scaling:
    """When the topic was last split and merged, and how long neighbours must be quiet before they are merged; 0 = the
    default. `quiet_us`: when that was raised last."""

    split_us: int = 0
    merged_us: int = 0
    quiet_s: int = 0
    quiet_us: int = 0


@dataclass(frozen=True, slots=True)
class ScalingPolicy:
    """When brokers split and merge shards by themselves. A wider policy decides fields without a value (None, 0).

    split_above   bytes per second that are published to a shard
    """

    auto: AutoScaling | None = None
    min_shards: int = 0
    max_shards: int = 0
    split_above: int = 0


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """What a topic keeps, and for how long. A wider policy decides fields that are None. 0 = no such rule.

    retention_us      acknowledged messages are kept so long after they were published,
    retention_bytes   but not beyond so many bytes of a shard
    ttl_us            older messages are acknowledged for every subscription
    quota_bytes       of a shard, that its slowest subscription may leave unacknowledged
    expire_subscriptions_us   a subscription without a consumer for so long is deleted
    """

    retention_us: int | None = None
    retention_bytes: int | None = None
    ttl_us: int | None = None
    quota_bytes: int | None = None
    quota_action: QuotaAction | None = None
    expire_subscriptions_us: int | None = None


@dataclass(frozen=True, slots=True)
class Policy:
    """The policy of a topic, a namespace, or the cluster."""

    scaling: ScalingPolicy = ScalingPolicy()
    keeping: RetentionPolicy = RetentionPolicy()


@dataclass(frozen=True, slots=True)
class TopicRecord:
    """cuts    the last ones, oldest first: retired shards leave the layout, their history is here
    by_use  the topic appeared with its first use
    source  the topic that a topic with a purpose serves
    partitions      not 0: Kafka clients count its shards, which therefore never split or merge
    kafka_settings  as Kafka clients gave them, by name
    exact_retention without a subscription, too, messages are kept no longer than the retention says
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


class Anchor(Enum):
    EARLIEST = "earliest"
    LATEST = "latest"


@dataclass(frozen=True, slots=True)
class AtOffset:
    offset: int


@dataclass(frozen=True, slots=True)
class AtOffsets:
    """An offset in each of these shards. Their ancestors begin at the end, all others at the start.

    Clients send it only to brokers that report the feature `delivery`: older versions take it for LATEST.
    """

    offsets: tuple[tuple[int, int], ...]

    def in_shard(self, shard_id: int) -> AtOffset | Anchor:
        offset = dict(self.offsets).get(shard_id)
        return Anchor.EARLIEST if offset is None else AtOffset(offset)


@dataclass(frozen=True, slots=True)
class AtTime:
    time_us: int


StartPosition = Anchor | AtOffset | AtOffsets | AtTime


@dataclass(frozen=True, slots=True)
class SubscriptionRecord:
    """layout_epoch   the topic's, when the subscription was created or last sought as a whole: in shards born later it
                   begins at the start, in others where `start` says. 0 = before the first cut
    begun_us       time of the last such seek; 0 = there was none
    seeks          number of such seeks
    seek_marks     random marks of the last ones, the newest last, after that of the subscription's creation
    used_us        when it had a consumer, noted at most once a day while subscriptions expire; 0 = not noted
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


@dataclass(frozen=True, slots=True)
class Drained:
    """A subscription has acknowledged everything in a sealed shard but for messages of `except_slots`, a bitmap as in
    `magnetar.wire.selection`. `seeks`: the subscription's seeks that this takes into account."""

    seeks: int = 0
    except_slots: bytes = b""


@dataclass(frozen=True, slots=True)
class ProducerRecord:
    """The id of a named producer, and the epoch of its newest connection."""

    producer_id: bytes
    epoch: int


@dataclass(frozen=True, slots=True)
class BookieRegistration:
    """ledger_floor   its store may lack entries of ledgers with lower ids; 0 = it lacks none
    gaps_known     each of these entries that it lacks has a copy task
    unknown_copies, unknown_bytes  of ledgers that it keeps although restored metadata does not know them
    keep_deleted_s how long it keeps ledgers that the metadata does not need
    disk_full_in_s until its disk accepts no more messages, at the rate of the last hours; 0 = this is not foreseen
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

    def has_unknown_gaps(self, ledger_id: int) -> bool:
        """It may lack entries of this ledger for which there is no copy task."""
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


@dataclass(frozen=True, slots=True)
class Restored:
    """The metadata comes from a backup that was made at `copied_us`. Ledgers with ids below `ledgers_below` may exist
    that it does not know."""

    copied_us: int
    restored_us: int
    ledgers_below: int


REPAIRED = "repaired"
"""The directory id of a bookie whose directory was abandoned: the next empty one replaces it."""
JOINED_LATER = "joined after the backup"
"""The directory id of a bookie that restored metadata knows only by name: the directory that it has is accepted."""


@dataclass(frozen=True, slots=True)
class Cookie:
    bookie_id: str
    instance_id: str
    cluster: str
    directory_id: str


@dataclass(frozen=True, slots=True)
class CopyTask:
    """A copy of a closed ledger that must be made. A replica slot has at most one.

    replica_slot   named by the bookie that fills it; VACANT: a vacant one
    target         "" = not assigned yet; the bookie of the slot = it completes its own copy; else it replaces that
                   bookie
    operation      the rebalancing that it belongs to; "" = none
    first_entry..last_entry   what the bookie is known to lack or to have damaged; empty if last_entry is the lower
    problem        a text that says why it stalls; empty while it does not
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

    @property
    def completes(self) -> bool:
        """The target completes its own copy."""
        return self.target != "" and self.target == self.replica_slot


@dataclass(frozen=True, slots=True)
class Drain:
    """An operator drains the bookie: it gets no new ledgers, and its copies are moved away."""

    bookie_id: str
    since_us: int = 0


@dataclass(frozen=True, slots=True)
class Loss:
    """A bookie without a session since `since_us`. `given_up`: its copies are re-replicated."""

    bookie_id: str
    since_us: int
    given_up: bool = False


@dataclass(frozen=True, slots=True)
class RepairSettings:
    """How the cluster repairs itself. The defaults apply until an operator changes them.

    enabled       off, for maintenance: no copy starts
    delay_s       how long the auditor waits for a single lost bookie
    bytes_per_s   the limit for all copies to one bookie together
    """

    enabled: bool = True
    delay_s: float = 60.0
    bytes_per_s: int = 10_000_000


@dataclass(frozen=True, slots=True)
class CopyMove:
    """A ledger's copy at the bookie `source` goes to the bookie `target`. `reason`: why it was skipped."""

    ledger_id: int
    source: str
    target: str
    size_bytes: int
    state: MoveState = MoveState.PENDING
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ShardMove:
    """The broker `source` hands a shard off to the broker `target`. `reason`: why it was skipped."""

    shard_id: int
    source: str
    target: str
    state: MoveState = MoveState.PENDING
    reason: str = ""


Move = CopyMove | ShardMove


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """A rebalancing: a CopyOperation or a ShardOperation. Its `moves` moves are stored in `pages` pages.

    state         set by operators, and by the process that runs it when all is done. Moves start in RUNNING only
    revision      of the metadata that it was planned from
    mark          random: identifies the request that created it
    rollback_of   the operation whose moves it undoes; empty = none
    ended_us      0 while copies of it are in progress, in every state
    problems      texts that say why it makes no progress; empty while it does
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
    """Moves copies of ledgers between bookies.

    bytes_per_s          the limit for all its copies together
    copied_bytes_per_s   measured in the last seconds; of all of it once it has ended
    """

    goal: Goal
    bytes_per_s: int
    size_bytes: int
    bytes_done: int = 0
    bytes_skipped: int = 0
    copied_bytes_per_s: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardOperation(Operation):
    """Hands shards off between brokers. `shards_per_s`: measured like `copied_bytes_per_s`."""

    shards_per_s: int = 0
