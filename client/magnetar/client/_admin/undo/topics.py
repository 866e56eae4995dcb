"""The part of `client.admin.topics` that restores and erases topics."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from magnetar.client._compat import keep_compatible
from magnetar.client._core.names import full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument, MagnetarError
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
        topic: The full name of the new topic.
        messages: The number of restored messages. It includes those that compaction had removed before the time.
        size_bytes: The stored size of the messages.
        subscriptions: The names of the restored subscriptions.
        scheduled_messages: The number of messages that wait in the restored schedule.
        unsettled_messages: The messages that were left out because their transactions had no outcome. A dry run does
            not count them, and includes them and aborted messages in `messages`.
        lost_messages: The number of messages that are known to be gone.
        problems: Up to 100 descriptions of what is gone. The restore is complete if there are none.
    """

    topic: str
    messages: int
    size_bytes: int
    subscriptions: tuple[str, ...]
    scheduled_messages: int
    unsettled_messages: int
    lost_messages: int
    problems: tuple[str, ...]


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
    ) -> RestoredTopic:
        """Creates a topic with every message that `topic` held at a time or has received since.

        The new topic has the subscriptions and the scheduled messages of that time, and keeps all messages until its
        policy is changed. It appears when it is complete. If the call is interrupted, repeat it to continue.

        Args:
            topic: The topic, which may have been deleted. It is not changed.
            at: The time, with a time zone. `undo_time` returns one for a change that is about to be made.
            as_topic: The name of the new topic. By default it is the old name, which must then be free.
            accept_loss: Restores what is left if bookies have given up some of the deleted data.
            dry_run: Reports what can be restored and what is lost, and creates nothing.
            on_progress: Called with the bytes copied and their total. It must not block.

        Returns:
            What was restored, and what was lost.

        Raises:
            TopicNotFound: No topic had this name at that time.
            AlreadyExists: A topic has the new name.
            OrderRefused: The time is too long ago, data is lost, or the new name is in a replicated namespace.
        """
        if not isinstance(at, datetime) or at.utcoffset() is None:
            raise InvalidArgument(
                f"at must be a datetime with a time zone, such as datetime.now(UTC) (at=`{at!r:.60}`)"
            )
        request = pb.RestoreTopicAtRequest(
            job_id=os.urandom(16),
            topic=full_topic(topic if as_topic is None else as_topic),
            source_topic=full_topic(topic),
            at_us=(at - _EPOCH) // _MICROSECOND,
            accept_loss=accept_loss,
            dry_run=dry_run,
        )
        found = ArchiveReport()
        while not found.done:  # The broker delays each response, so no pause is needed.
            found = (await self._call("RestoreTopicAt", request, pb.RestoreTopicAtResponse)).report
            if on_progress is not None:
                on_progress(min(found.size_bytes, found.size_bytes_total), found.size_bytes_total)
        return RestoredTopic(
            found.topic,
            found.messages,
            found.size_bytes_total,
            tuple(found.subscriptions),
            found.scheduled_messages,
            found.unsettled_messages,
            found.lost_messages,
            tuple(found.problems),
        )

    async def undo_time(self, topic: str | None = None) -> datetime | None:
        """Returns the time to pass to `restore` in order to undo the changes that follow this call.

        The time is by the cluster's clock. It is None if the deleted data of the topic, or of all topics, is not kept.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        request = pb.DescribeUndoRequest(topic=None if topic is None else full_topic(topic))
        at_us = (await self._ask("DescribeUndo", request, pb.DescribeUndoResponse)).at_us
        return _EPOCH + at_us * _MICROSECOND if at_us else None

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
            OrderRefused: The topic is replicated, or the cluster's feature level is too low.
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
            OrderRefused: No erasure of the topic was requested in the last week.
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


async def undo_time_if_known(topics: UndoCalls, topic: str | None) -> datetime | None:
    """Like `undo_time`, but never fails. A change may work on an older broker, or while the metadata store is down."""
    with suppress(MagnetarError, TimeoutError):
        async with asyncio.timeout(UNDO_TIME_S):
            return await topics.undo_time(topic)
    return None


keep_compatible(__name__)
