"""Which shards a stream consumer has, and what of that its user does not know yet. Pure."""

from __future__ import annotations


class ShardAssignment:
    """
    _known  those that `on_shards` has reported as gained
    _left   of these, the ones that another consumer got, or may have got, since
    _new    those that came since, maybe back
    """

    def __init__(self) -> None:
        self._known: set[int] = set()
        self._left: set[int] = set()
        self._new: set[int] = set()
        self._is_over = False

    def gain(self, shard_id: int) -> None:
        """This consumer is the active one there. It may be known."""
        if not self._is_over and (shard_id not in self._known or shard_id in self._left):
            self._new.add(shard_id)

    def lose(self, shard_id: int) -> None:
        """Another consumer gets the shard, or may have got it. This one may never have had it."""
        self._new.discard(shard_id)
        if shard_id in self._known:
            self._left.add(shard_id)

    def lose_all(self) -> None:
        """The consumer is being closed: it loses its shards, and gains no others."""
        self._is_over = True
        self._left, self._new = set(self._known), set()

    def is_leaving(self, shard_id: int) -> bool:
        """The user does not know yet that another consumer gets it."""
        return shard_id in self._left

    @property
    def has_changed(self) -> bool:
        """The user does not know the present state."""
        return bool(self._new or self._left)

    def take_changes(self) -> tuple[list[int], list[int]]:
        """The shards gained and released since the last call. Those in both were with another consumer meanwhile."""
        gained, released = sorted(self._new), sorted(self._left)
        self._known -= self._left
        self._known |= self._new
        self._left, self._new = set(), set()
        return gained, released
