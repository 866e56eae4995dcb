"""The configurable limits of a shard's log."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LogSettings:
    """The size and time limits of a log.

    Attributes:
        segment_bytes: The size at which a segment ends. Segments are larger if the log retains a lot of data.
        segment_s: The age at which a non-empty segment ends.
        vacant_s: The age at which an open ledger that has too few bookies ends, provided that a new ledger would get
            enough bookies.
        lacking_rack_s: How long an open ledger may span fewer racks than a new ledger would, before it ends.
        link_ahead: The fraction of `segment_bytes` at which the next ledger is created.
        segment_bytes_hard: The size to which a segment may grow while no next ledger can be linked. Appends then wait.
        default_retention_s: How long messages are retained if no retention is set, or there is no subscription.
        trim_open_bytes: The minimum size at which a fully acknowledged open segment is ended to free its space.
        max_in_flight_bytes: The maximum bytes of entries that are sent but not yet confirmed.
        entry_bytes: The maximum bytes of batches grouped into one entry. A larger batch gets its own entry.
        entries_before_grouping: The number of small entries in flight beyond which batches wait until they fill an
            entry.
        cursor_ledger_bytes: The minimum size at which a cursor ledger is rolled.
        cursor_ledger_snapshots: A cursor ledger is not rolled until it is this many times as large as its snapshot.
            Each roll copies the snapshot, so this keeps a large snapshot from being copied often.
        replay_bytes: The approximate maximum number of bytes that the shard's next owner reads to rebuild the producer
            table.
        replay_pause_s: The minimum interval between snapshots of the producer table. It takes precedence over
            `replay_bytes`.
        inline_bytes: The maximum size of cursor state that is stored in the shard record on a clean close.
        read_bytes: The size of one read from bookies.
        read_ahead_max: The number of reads in progress at which read-ahead stops.
        recovery_attempts: The number of attempts to recover a ledger when the log is opened, before LogUndecided is
            raised.
        retry_first_s: The delay after the first failed attempt. The delay doubles up to `retry_last_s`.
        compaction_keys: The number of keys after which a round of compaction leaves the remaining messages to the next.
        compaction_dirty_bytes: The minimum size of the uncompacted messages at which the policy's ratio starts a round.
        compaction_interval_s: The minimum interval between the rounds of a shard, unless an operator requests them.
    """

    segment_bytes: int = 64 << 20
    segment_s: float = 3600.0
    vacant_s: float = 60.0
    lacking_rack_s: float = 60.0
    link_ahead: float = 0.75
    segment_bytes_hard: int = 4 << 30
    default_retention_s: float = 7 * 24 * 3600.0
    trim_open_bytes: int = 16 << 20
    max_in_flight_bytes: int = 16 << 20
    entry_bytes: int = (1 << 20) - 4096
    entries_before_grouping: int = 2
    cursor_ledger_bytes: int = 4 << 20
    cursor_ledger_snapshots: int = 4
    replay_bytes: int = 1 << 20
    replay_pause_s: float = 0.25
    inline_bytes: int = 1024
    read_bytes: int = 1 << 20
    read_ahead_max: int = 4
    recovery_attempts: int = 3
    retry_first_s: float = 0.02
    retry_last_s: float = 2.0
    compaction_keys: int = 1_000_000
    compaction_dirty_bytes: int = 1 << 20
    compaction_interval_s: float = 10.0

    @property
    def segment_us(self) -> int:
        return int(self.segment_s * 1_000_000)

    @property
    def default_retention_us(self) -> int:
        return int(self.default_retention_s * 1_000_000)

    def __post_init__(self) -> None:
        for name in ("segment_bytes", "max_in_flight_bytes", "entry_bytes", "entries_before_grouping", "read_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"a log limit must be positive ({name}=`{getattr(self, name)}`)")
        if not 0 < self.link_ahead <= 1:
            raise ValueError(f"link_ahead must be greater than 0 and at most 1 (link_ahead=`{self.link_ahead}`)")
