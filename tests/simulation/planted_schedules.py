"""Planted bugs in scheduled messages. See `planted.py`."""

from collections.abc import Callable, Sequence

from magnetar.broker.topics.schedules import Schedules
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.managed_log.cursors.schedule_outbox import OutgoingList
from magnetar.shard.scheduling.scheduled_batch import ScheduledBatch
from magnetar.shard.scheduling.scheduler import ScheduledMessage, Scheduler
from magnetar.shard.scheduling.scheduler_task import SchedulerTask

EARLY_US = 500_000


def list_published_before_it_is_stored() -> None:
    """The next owner does not know which of its messages have which numbers."""

    async def planted(self: SchedulerTask, messages: Sequence[ScheduledMessage]) -> None:
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        offsets = [message.offset for message in messages]
        if messages:
            listed = cursor.outgoing.followed_by(offsets, self._now_us())
            await self._publish_stored(listed, messages)

    SchedulerTask._publish = planted  # type: ignore[method-assign]


def new_owner_numbers_the_list_again() -> None:
    publish_again = SchedulerTask._publish_again

    async def planted(self: SchedulerTask, outgoing: OutgoingList) -> None:
        await publish_again(self, outgoing.followed_by(outgoing.offsets, self._now_us()))

    SchedulerTask._publish_again = planted  # type: ignore[method-assign]


def schedule_that_waits_for_a_client() -> None:
    async def planted(self: Schedules) -> None:
        """After a clean stop of all brokers, none of them opens a schedule by itself."""

    Schedules.open_unowned = planted  # type: ignore[method-assign]


def published_a_moment_before_its_time() -> None:
    """What is due soon after it was read is not delayed."""
    delays, messages = Scheduler.delays, ScheduledBatch.messages
    Scheduler.delays = lambda self, due_times, now_us: delays(self, due_times, now_us + EARLY_US)
    ScheduledBatch.messages = lambda self, now_us: messages(self, now_us + EARLY_US)


PLANTS: dict[str, Callable[[], None]] = {
    "published a moment before its time": published_a_moment_before_its_time,
    "list published before it is stored": list_published_before_it_is_stored,
    "new owner numbers the list again": new_owner_numbers_the_list_again,
    "schedule that waits for a client": schedule_that_waits_for_a_client,
}
