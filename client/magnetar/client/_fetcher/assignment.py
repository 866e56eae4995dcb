"""Tracks a stream consumer's shard assignment, and the changes not yet reported to the application.

Pure: this module does no I/O.
"""


class ShardAssignment:
    """Collects the shards that were gained and lost between calls of `on_shards`.

    Attributes:
        _known: The shards that were reported to `on_shards` as gained.
        _left: The shards in `_known` that have since moved, or may have moved, to another consumer.
        _new: The shards that were gained or regained since the last report.
    """

    def __init__(self) -> None:
        self._known: set[int] = set()
        self._left: set[int] = set()
        self._new: set[int] = set()
        self._is_over = False

    def gain(self, shard_id: int) -> None:
        """Records that this consumer is the shard's active consumer. The application may already know."""
        if not self._is_over and (shard_id not in self._known or shard_id in self._left):
            self._new.add(shard_id)

    def lose(self, shard_id: int) -> None:
        """Records that another consumer gets or may have got the shard.

        This may also be called for a shard that this consumer never had.
        """
        self._new.discard(shard_id)
        if shard_id in self._known:
            self._left.add(shard_id)

    def lose_all(self) -> None:
        """Records that the consumer is closing: it loses all its shards and gains no more."""
        self._is_over = True
        self._left, self._new = set(self._known), set()

    def is_leaving(self, shard_id: int) -> bool:
        """Returns whether this consumer has lost the shard, but the application has not been told yet."""
        return shard_id in self._left

    @property
    def has_changed(self) -> bool:
        """Whether there are changes that the application has not been told about."""
        return bool(self._new or self._left)

    def take_changes(self) -> tuple[list[int], list[int]]:
        """Returns the shards that were gained and released since the last call.

        A shard that is in both lists was with another consumer in the meantime.
        """
        gained, released = sorted(self._new), sorted(self._left)
        self._known -= self._left
        self._known |= self._new
        self._left, self._new = set(), set()
        return gained, released
