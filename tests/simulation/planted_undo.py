"""Planted bugs in the restore of a deleted topic. See `planted.py`."""

from collections.abc import Callable

from magnetar.broker.undo import restore_task
from magnetar.broker.undo.groups import GroupOffsets


async def _nothing(*_: object, **__: object) -> None:
    return None


def undo_without_group_offsets() -> None:
    GroupOffsets.restore = _nothing


def undo_without_producers() -> None:
    restore_task.restored_producers = _nothing


PLANTS: dict[str, Callable[[], None]] = {
    "undo without the offsets of groups": undo_without_group_offsets,
    "undo without the state of producers": undo_without_producers,
}
