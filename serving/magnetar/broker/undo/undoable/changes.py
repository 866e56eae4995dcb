"""Derives the changes that a restore can undo from the versions of the records of topics and subscriptions.

Each change has the time to restore. It lies a little before the change, because clocks differ, but not before the
creation of anything that the restore has to bring back.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from magnetar.broker.undo.backlog import RESTORED_MARK
from magnetar.broker.undo.restore import MARGIN_US, Life, Timed, next_life
from magnetar.broker.undo.schedules import by_creation
from magnetar.metadata.model.records import SubscriptionRecord, TopicRecord
from magnetar.metadata.model.undo import is_replaced


class Change(NamedTuple):
    """A change of a subscription. `kind` and `only` are those of the message `UndoableChange`."""

    kind: str
    time_us: int
    at_us: int
    only: str = ""


def deletions(versions: Sequence[Timed[TopicRecord]]) -> list[Life]:
    """Returns the deleted topics that have had one name, except those that a restore has brought back under it."""
    found: list[Life] = []
    for own in by_creation(versions):
        if (life := next_life(own, 0)) is None:
            continue
        for record in (one.record for one in own if one.record is not None and not is_replaced(one.record)):
            source, _, time = record.restoring.partition("#")[0].rpartition("@")
            if source == record.topic:
                at_us = int("".join(filter(str.isdecimal, time)))
                found = [one for one in found if (one.end_us or 0) <= at_us]
        is_merged = any(one.record is not None and is_replaced(one.record) for one in own)
        if life.end_us is not None and not is_merged:
            found.append(life)
    return found


def time_before(time_us: int, earlier_us: Iterable[int]) -> int:
    """Returns the time to restore in order to undo a change. It follows the earlier events."""
    return min(time_us - 1, max([time_us - MARGIN_US, *earlier_us]))


def subscription_changes(versions: Sequence[Timed[SubscriptionRecord]]) -> list[Change]:
    """Returns the changes of the subscriptions that have had one name, oldest first."""
    found: list[Change] = []
    for earlier, later in pairwise(versions):
        old, new, time_us = earlier.record, later.record, later.time_us
        if old is not None:
            at_us = time_before(time_us, [old.created_us, *(one.time_us for one in found[-1:])])
            if new is None or new.subscription_id != old.subscription_id:
                # The earlier changes can now be undone only together with the deletion.
                found = [*(one for one in found if one.kind == "delete"), Change("delete", time_us, at_us)]
            else:
                found += (Change(kind, time_us, at_us, only) for kind, only in _differences(old, new))
        is_created = new is not None and (old is None or old.subscription_id != new.subscription_id)
        if is_created and new is not None and any(mark.startswith(RESTORED_MARK) for mark in new.seek_marks):
            found = found[:-1]
    return found


def _differences(old: SubscriptionRecord, new: SubscriptionRecord) -> Iterator[tuple[str, str]]:
    if new.seeks != old.seeks:
        yield "seek", ""
    if new.last_move is not None and new.last_move != old.last_move:
        yield "seek" if new.last_move.is_seek else "skip", new.last_move.only
    if new.where != old.where:
        yield "filter", ""
