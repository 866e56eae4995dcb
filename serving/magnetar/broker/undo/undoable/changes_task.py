"""Reads the history of the metadata, and lists the changes in the undo window (see `changes.py`)."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from heapq import nlargest
from itertools import chain

from magnetar.broker.undo.later_topics import can_merge
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore import Timed, next_life
from magnetar.broker.undo.schedules import by_creation
from magnetar.broker.undo.undoable.changes import deletions, subscription_changes, time_before
from magnetar.catalog.internal_topics import is_internal
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import SubscriptionRecord, TopicRecord
from magnetar.metadata.model.undo import Fate, UndoSettings
from magnetar.v1 import undo_pb2 as pb
from magnetar.wire.names import SCHEDULE_SUFFIX, is_hidden

LISTED_MAX = 1_000

type Topics = Mapping[str, Sequence[Timed[TopicRecord]]]


async def undoable_changes(
    parts: UndoParts, topic: str, settings: UndoSettings, reach_s: float, is_visible: Callable[[str], bool]
) -> pb.UndoableChanges:
    """Lists the newest changes of one topic, or of all visible topics. It raises the errors of `History`."""
    common, history = parts.common, await parts.history(None)
    now_us, period_us = common.now_us(), settings.period_s * 1_000_000
    from_us = max(now_us - period_us, settings.since_us, history.from_us)
    records, found = ClusterRecords(common.metadata, common.keyspace), list[pb.UndoableChange]()

    def is_listed(name: str) -> bool:
        return not is_internal(name) and not name.endswith(SCHEDULE_SUFFIX) and is_visible(name)

    topics = {name: one for name, one in (await history.topics_since(topic, from_us)).items() if is_listed(name)}
    changes = chain(_of_topics(topics), _of_subscriptions(topics, await history.subscriptions_since(topic, from_us)))
    for record, change in nlargest(LISTED_MAX, changes, key=lambda one: one[1].time_us):
        if change.time_us > from_us and await _is_kept(records, record, is_deleted=not change.subscription):
            subscriptions = () if change.subscription else await history.subscriptions(record.topic, change.time_us - 1)
            earlier_us = [change.at_us, from_us, *(one.created_us for one in subscriptions)]
            change.topic, change.at_us = record.topic, time_before(change.time_us, earlier_us)
            change.until_us = change.at_us + period_us
            change.is_within_reach = change.time_us >= now_us - reach_s * 1e6
            found.append(change)
    return pb.UndoableChanges(changes=found)


def _of_topics(topics: Topics) -> Iterator[tuple[TopicRecord, pb.UndoableChange]]:
    for name, versions in topics.items():
        for _, created_us, end_us, record in deletions(versions):
            yield record, pb.UndoableChange(kind="delete", time_us=end_us, at_us=created_us + 1, merges=can_merge(name))


def _of_subscriptions(
    topics: Topics, subscriptions: Mapping[tuple[str, str], Sequence[Timed[SubscriptionRecord]]]
) -> Iterator[tuple[TopicRecord, pb.UndoableChange]]:
    """Leaves out the subscriptions of a deleted topic, which return with it."""
    for (topic, name), versions in subscriptions.items():
        changes = subscription_changes(versions) if topic in topics and not is_hidden(name) else []
        life = next_life([*by_creation(topics[topic])][-1], 0) if changes else None
        if life is not None and life.end_us is None:
            for kind, time_us, at_us, only in (one for one in changes if one.time_us > life.at_us + 1):
                change = pb.UndoableChange(kind=kind, subscription=name, time_us=time_us, only=only)
                change.at_us = max(at_us, life.at_us + 1)
                yield life.record, change


async def _is_kept(records: ClusterRecords, record: TopicRecord, *, is_deleted: bool) -> bool:
    erasure = await records.erasure(record.topic) if is_deleted else None
    return await records.fate(record) is Fate.UNDO and (erasure is None or record.created_us > erasure.until_us)
