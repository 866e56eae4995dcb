"""The errors that a log raises. All are subclasses of LogError.

- LogReleased: This broker does not own the shard. Send the request to the owner.
- OffsetTrimmed: The offset is below the start of the log. Continue at the start.
- ReadFailed: The entries cannot be read at the moment. Retry.
- LogUndecided: The state of the log is unknown. Open the log again later.
- LogDamaged: The stored log contradicts its metadata. An operator has to investigate.
"""

from dataclasses import dataclass

from magnetar.metadata.model.records import Owner


@dataclass(frozen=True, slots=True)
class Released:
    """The reason why a log was released. `owner` is the broker that claimed the shard, or None if it is not known."""

    owner: Owner | None
    reason: str


class LogError(Exception):
    """The base class of the errors that a log raises."""


class LogReleased(LogError):
    """This broker does not own the shard. The outcome of changes that were not yet confirmed is unknown."""

    def __init__(self, shard_id: int, released: Released) -> None:
        owner = released.owner.broker_id if released.owner else ""
        super().__init__(
            f"this broker no longer serves the shard (shard=`{shard_id}` reason=`{released.reason}` owner=`{owner}`)"
        )
        self.released = released


class OffsetTrimmed(LogError):
    """The offset is below the start of the log."""

    def __init__(self, offset: int, start_offset: int) -> None:
        super().__init__(f"messages were trimmed (offset=`{offset}` start_offset=`{start_offset}`)")
        self.start_offset = start_offset


class ReadFailed(LogError):
    """The entries cannot be read at the moment. Try again."""


class TierUnavailable(ReadFailed):
    """The entries are only in the object store, which cannot be read at the moment."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"archived messages cannot be read: check the object store (cause=`{cause}`)")


class ArchiveDamaged(ReadFailed):
    """An object of the archive is missing or damaged. A retry succeeds only after an operator has replaced it."""


class UploadBlocked(LogError):
    """An upload to the object store has to wait. The error message gives the reason."""


class CompactionBlocked(LogError):
    """A round of compaction cannot continue. The error message gives the reason."""


class CompactionWaits(CompactionBlocked):
    """A round of compaction must wait for a transaction, a subscription or a move of a shard. This is not a failure."""


class LogDamaged(LogError):
    """The stored entries contradict the records. This indicates a bug or corrupt data."""


class LogUndecided(LogError):
    """Too few bookies responded to determine where the log ends, or the outcome of a change is unknown."""
