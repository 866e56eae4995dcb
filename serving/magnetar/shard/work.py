"""The work that features attach to a served shard, such as its scheduler or its link to a peer cluster."""

from typing import TypeVar, cast


class ShardWork:
    """What one feature does for one shard. Nothing here is called for each message."""

    @property
    def is_needed(self) -> bool:
        """Whether the shard must stay open."""
        return False

    @property
    def wakes_at(self) -> int:
        """The time in microseconds at which the shard, once closed as idle, must be open again, or 0 for never."""
        return 0

    def stop(self) -> None:
        """Called when the shard begins to close, and again when it is released."""


W = TypeVar("W", bound=ShardWork)


class AttachedWork(dict[type[ShardWork], ShardWork]):
    """The work of one shard, by class. Stopped work stays attached, so that its last state can be read."""

    __slots__ = ()

    def attach(self, work: ShardWork) -> None:
        """Adds the work. Earlier work of the same class is stopped and removed."""
        self.detach(type(work))
        self[type(work)] = work

    def detach(self, kind: type[ShardWork]) -> None:
        """Stops and removes the work of this class, if there is any."""
        if (work := self.pop(kind, None)) is not None:
            work.stop()

    def find(self, kind: type[W]) -> W | None:
        return cast("W | None", self.get(kind))

    def stop(self) -> None:
        for work in self.values():
            work.stop()
