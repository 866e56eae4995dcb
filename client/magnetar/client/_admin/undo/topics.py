"""The part of `client.admin.topics` that restores and erases topics."""

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from magnetar.client._admin.undo.changes import UndoableChange, undoable_change
from magnetar.client._core.names import full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument, MagnetarError, OperationRefused
from magnetar.v1 import undo_pb2 as pb
from magnetar.v1.archive_pb2 import ArchiveReport

ERASURE_POLL_S = 0.5
UNDO_TIME_S = 5.0
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)


@dataclass(frozen=True, slots=True)
class RestoredTopic:
    """The result of restoring a topic to an earlier time.

    Attributes:
        topic: The full name of the new topic, or with `in_place` that of the original.
        messages: The number of restored messages. It includes those that compaction had removed before the time.
        size_bytes: The stored size of the messages.
        subscriptions: The names of the restored subscriptions.
        scheduled_messages: The number of messages that wait in the restored schedule.
        unsettled_messages: The messages that were left out because their transactions had no outcome. A dry run does
            not count them, and includes them and aborted messages in `messages`.
        lost_messages: The number of messages that are known to be gone.
        problems: Up to 100 descriptions of what is gone. The restore is complete if there are none.
        in_place: Whether a subscription was restored in its own topic, without a copy.
        groups: The Kafka groups whose offsets were restored, up to 1,000.
        needed_disk_bytes: The disk space that all replicas of the copy need.
        free_disk_bytes: The disk space that restores could use when this one began, or None if it is not known.
        notices: What else could not be restored, and what is left to do.
        reset_settings: The former value of each setting of the policy that was reset, or None if it was inherited.
        merged_messages: With `merge`, the part of `messages` that was published after the deletion.
        repeated_messages: How many of those the subscriptions and Kafka groups receive again, added up.
    """

    topic: str
    messages: int
    size_bytes: int
    subscriptions: tuple[str, ...]
    scheduled_messages: int
    unsettled_messages: int
    lost_messages: int
    problems: tuple[str, ...]
    in_place: bool = False
    groups: tuple[str, ...] = ()
    needed_disk_bytes: int = field(default=0, compare=False)
    free_disk_bytes: int | None = field(default=None, compare=False)
    notices: tuple[str, ...] = field(default=(), compare=False)
    reset_settings: Mapping[str, str | None] = field(default_factory=dict, compare=False)
    merged_messages: int = 0
    repeated_messages: int = 0


class UndoPoint(NamedTuple):
    """What a destructive command needs in order to say how it is undone. See DescribeUndoResponse."""

    at: datetime
    kept_bytes_max: int
    merges: bool = False


@dataclass(frozen=True, slots=True)
class TopicErasure:
    """The state of an erasure.

    Attributes:
        topic: The full name of the topic.
        complete: Whether nothing of the topic is left on the bookies and in the object store of this cluster.
        waiting: The bookies, and the object store, while they are still at work.
        unreachable: What cannot be erased now, each with its remedy. The erasure continues when the cause is gone.
        copies: Other places that may have the messages, such as a peer. They are listed once nothing is `waiting`.
        existed: Whether `erase` found a topic to delete. Otherwise it erases only topics that were deleted before.
    """

    topic: str
    complete: bool
    waiting: tuple[str, ...] = ()
    unreachable: tuple[str, ...] = ()
    copies: tuple[str, ...] = ()
    existed: bool = False


class UndoCalls(AdminCalls):
    """A broker does the work while the client polls. The client's timeout applies to each poll, not to a whole call."""

    async def restore(
        self,
        topic: str,
        at: datetime,
        *,
        as_topic: str | None = None,
        accept_loss: bool = False,
        dry_run: bool = False,
        on_progress: Callable[[int, int], object] | None = None,
        subscription: str | None = None,
        hide_from_patterns: bool = False,
        on_wait: Callable[[str], object] | None = None,
        only: str | None = None,
        former_filter: bool = False,
        last_positions: bool = False,
        merge: bool = False,
    ) -> RestoredTopic:
        """Creates a topic with every message that `topic` held at a time or has received since.

        The new topic has the subscriptions and the scheduled messages of that time, and each former setting that drops
        none of its messages. It appears when it is complete. If the call is interrupted, repeat it to continue. Under
        its former name, it also has the offsets of Kafka groups and the sequences of named producers.

        The call waits while the disks are too full for the copy. `cancel_restore` ends it.

        Args:
            topic: The topic, which may have been deleted. Its messages are not changed.
            at: The time, with a time zone. `undo_time` returns one for a change that is about to be made.
            as_topic: The name of the new topic. By default it is the old name, which must be free without `merge`.
            accept_loss: Restores what is left if bookies have given up some of the deleted data.
            dry_run: Reports what can be restored and what is lost, and creates nothing.
            on_progress: Called with the bytes copied and their total. It must not block.
            subscription: Restores only this subscription, in `topic` itself. The messages that it cannot get there
                anymore are copied to `as_topic` or `TOPIC-SUBSCRIPTION-restored`, which is hidden from patterns.
            hide_from_patterns: Lets consumers find the new topic only by its name.
            on_wait: Called with the reason whenever the copy begins to wait. It must not block.
            only: Limits `subscription` to the shards, message ids or ranges that a seek or a skip covered, such as
                `"7,8:20,9:5-12"`. A range includes its last offset.
            former_filter: Gives `subscription` its filter of that time, and copies only what later filters dropped.
            last_positions: Also keeps the acknowledgements and cancellations between `at` and the deletion or the seek.
                Use it to undo either, because `undo_time` is about a second early.
            merge: Undoes a deletion although clients have created the topic again. The messages that it has received
                since follow the restored ones, and are delivered again. Its clients wait until the copy is complete.

        Returns:
            What was restored, and what was lost.

        Raises:
            TopicNotFound: No topic had this name at that time.
            SubscriptionNotFound: The topic did not have the subscription at that time.
            AlreadyExists: A topic has the new name, or an earlier restore has copied the subscription's lost messages.
            OperationRefused: The time is too long ago, data is lost, or the new name is in a replicated namespace.
        """
        _check_restore(at, subscription, only)
        request = pb.RestoreTopicAtRequest(
            job_id=os.urandom(16),
            topic=full_topic(topic if as_topic is None else as_topic),
            source_topic=full_topic(topic),
            at_us=(at - _EPOCH) // _MICROSECOND,
            accept_loss=accept_loss,
            dry_run=dry_run,
            subscription=subscription,
            hide_from_patterns=hide_from_patterns,
            only=only,
            former_filter=former_filter,
            last_positions=last_positions,
            merge=merge,
        )
        self._lifetime.check()
        return _restored(await self._poll_restore(request, on_progress, on_wait))

    async def _poll_restore(
        self,
        request: pb.RestoreTopicAtRequest,
        on_progress: Callable[[int, int], object] | None,
        on_wait: Callable[[str], object] | None,
    ) -> ArchiveReport:
        found = ArchiveReport()
        while not found.done:  # The broker delays each response, so no pause is needed.
            before, found = found, (await self._call("RestoreTopicAt", request, pb.RestoreTopicAtResponse)).report
            if on_progress is not None:
                on_progress(min(found.size_bytes, found.size_bytes_total), found.size_bytes_total)
            if on_wait is not None and found.waiting and found.waiting != before.waiting:
                on_wait(
                    f"waiting for {found.waiting}: add bookies, delete data, or run `magnetar topics cancel-restore "
                    f"{found.topic}`"
                )
        return found

    async def cancel_restore(self, topic: str, *, dry_run: bool = False) -> None:
        """Stops an unfinished restore, also one from an archive, and deletes what it has copied.

        Args:
            topic: The name of the new topic.
            dry_run: Only checks that the topic is being restored.

        Raises:
            TopicNotFound: No topic has this name.
            OperationRefused: The topic is not being restored, for example because its restore has finished.
        """
        request = pb.CancelRestoreRequest(topic=full_topic(topic), dry_run=dry_run)
        await self._call("CancelRestore", request, pb.CancelRestoreResponse)

    async def undoable(self, topic: str | None = None) -> list[UndoableChange]:
        """Returns up to 1,000 deletions, seeks, skips and changes of filters that `restore` can undo, newest first.

        Only topics for which the caller has the permission `view` or `admin` are included.

        Args:
            topic: The only topic to include. It may have been deleted.

        Raises:
            OperationRefused: The broker is too old.
        """
        request = pb.DescribeUndoRequest(topic=None if topic is None else full_topic(topic), changes=True)
        found = await self._ask("DescribeUndo", request, pb.DescribeUndoResponse)
        if not found.HasField("undoable"):
            raise OperationRefused("the broker's version cannot list what can be undone: upgrade it first")
        return [undoable_change(one) for one in found.undoable.changes]

    async def undo_time(self, topic: str | None = None) -> datetime | None:
        """Returns the time to pass to `restore` in order to undo the changes that follow this call.

        The time is by the cluster's clock. It is None if the deleted data of the topic, or of all topics, is not kept.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        return None if (point := await self._undo_point(topic)) is None else point.at

    async def _undo_point(self, topic: str | None) -> UndoPoint | None:
        request = pb.DescribeUndoRequest(topic=None if topic is None else full_topic(topic))
        found = await self._ask("DescribeUndo", request, pb.DescribeUndoResponse)
        at = _EPOCH + found.at_us * _MICROSECOND
        return UndoPoint(at, found.kept_bytes_max, found.merges) if found.at_us else None

    async def erase(
        self,
        topic: str,
        *,
        wait: bool = True,
        dry_run: bool = False,
        on_progress: Callable[[TopicErasure], object] | None = None,
    ) -> TopicErasure:
        """Deletes a topic, and removes the data of all deleted topics with its name from the disks and the archive.

        This cannot be undone. The erasure continues if the call is cancelled.

        Args:
            topic: The topic, which may already have been deleted.
            wait: Whether to wait until all running bookies and the object store are done.
            dry_run: Only checks that the topic can be erased, and lists its `copies`.
            on_progress: Called with each state while the call waits. It must not block.

        Returns:
            The state of the erasure. Check `complete` and `copies`.

        Raises:
            OperationRefused: The topic is replicated.
        """
        name = full_topic(topic)
        begun = await self._call("EraseTopic", pb.EraseTopicRequest(topic=name, dry_run=dry_run), pb.EraseTopicResponse)
        if dry_run:
            return TopicErasure(name, False, copies=tuple(begun.copies), existed=begun.existed)
        return replace(await self.erasure(name, wait=wait, on_progress=on_progress), existed=begun.existed)

    async def erasure(
        self, topic: str, *, wait: bool = False, on_progress: Callable[[TopicErasure], object] | None = None
    ) -> TopicErasure:
        """Returns the state of a topic's erasure. The arguments are those of `erase`.

        Raises:
            OperationRefused: No erasure of the topic was requested in the last week.
        """
        request = pb.DescribeErasureRequest(topic=full_topic(topic))
        while True:
            found = await self._call("DescribeErasure", request, pb.DescribeErasureResponse)
            left = tuple(found.waiting), tuple(found.unreachable)
            state = TopicErasure(request.topic, not any(left), *left, tuple(found.copies))
            if not wait or not state.waiting:
                return state
            if on_progress is not None:
                on_progress(state)
            await asyncio.sleep(ERASURE_POLL_S)


def _check_restore(at: datetime, subscription: str | None, only: str | None) -> None:
    if not isinstance(at, datetime) or at.utcoffset() is None:
        raise InvalidArgument(f"at must be a datetime with a time zone, such as datetime.now(UTC) (at=`{at!r:.60}`)")
    for name, text in (("subscription", subscription), ("only", only)):
        if text is not None and not (isinstance(text, str) and text):
            raise InvalidArgument(f"{name} must be a non-empty string or None ({name}=`{text!r:.60}`)")


def _restored(found: ArchiveReport) -> RestoredTopic:
    return RestoredTopic(
        found.topic,
        found.messages,
        found.size_bytes_total,
        tuple(found.subscriptions),
        found.scheduled_messages,
        found.unsettled_messages,
        found.lost_messages,
        tuple(found.problems),
        in_place=found.in_place,
        groups=tuple(found.groups),
        needed_disk_bytes=found.needed_disk_bytes,
        free_disk_bytes=found.free_disk_bytes if found.HasField("free_disk_bytes") else None,
        notices=tuple(found.notices),
        reset_settings={name: value or None for name, value in sorted(found.reset_settings.items())},
        merged_messages=found.merged_messages,
        repeated_messages=found.repeated_messages,
    )


async def undo_point_if_known(topics: UndoCalls, topic: str | None) -> UndoPoint | None:
    """Like `undo_time`, but never fails. A change may work while the metadata store is down."""
    with suppress(MagnetarError, TimeoutError):
        async with asyncio.timeout(UNDO_TIME_S):
            return await topics._undo_point(topic)
    return None


async def describe_former_shards(topics: UndoCalls, topic: str, shards: Iterable[int]) -> pb.DescribeUndoResponse:
    """Asks what became of shards that a deleted topic had."""
    request = pb.DescribeUndoRequest(topic=full_topic(topic), former_shards=shards)
    return await topics._ask("DescribeUndo", request, pb.DescribeUndoResponse)


async def connected_producers(topics: UndoCalls, topic: str) -> tuple[int, list[str]]:
    """Returns the number of a topic's connected producers and the names of some."""
    request = pb.DescribeUndoRequest(topic=full_topic(topic), producers=True)
    found = await topics._ask("DescribeUndo", request, pb.DescribeUndoResponse)
    return found.producers, list(found.producer_names)
