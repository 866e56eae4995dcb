"""Makes a small schedule free its disk space."""

import asyncio

import pytest

from magnetar.managed_log.cursors.schedule_outbox import OutgoingList
from magnetar.managed_log.segments.gaps import gaps_in
from magnetar.shard.scheduling import finished_messages
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.shard import ServedShard
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION
from testing.broker_world import PATIENCE_S


async def rewrite(shard: ServedShard, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Waits for the first rewrite of the shard, and returns the removed offsets."""
    with monkeypatch.context() as patch:
        patch.setattr(finished_messages, "SPARSE", 1)
        patch.setattr(finished_messages, "SPARSE_BYTES_MIN", 0)
        async with asyncio.timeout(PATIENCE_S):
            while not shard.log.record.compaction.compacted_to:
                await shard.log.trim()
                await asyncio.sleep(0.01)
    entries = [await shard.log.read_entry(offset) for offset in range(shard.log.start_offset, shard.log.end_offset)]
    return sorted({offset for gap in gaps_in(entries) for offset in range(*gap)})


async def resume_move(shard: ServedShard, offsets: list[int]) -> None:
    """Restarts the scheduler with the list that an older version stores before it moves messages."""
    task = shard.work.find(SchedulerTask)
    task.stop()
    await shard.log.set_outgoing(SCHEDULE_SUBSCRIPTION, (), OutgoingList(1, tuple(offsets), to_itself=True))
    task.start()
