"""The dispatch task, with a log that refuses a read without suspending."""

import asyncio
from typing import cast

from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.span import Span
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.reader import Unacknowledged

START_OFFSET = 100


class TrimmedLog:
    """A log that is trimmed up to START_OFFSET; as the real one, it raises without suspending."""

    shard_id = 5
    end_offset = stable_offset = 200

    is_cache_crowded = False

    def __init__(self) -> None:
        self.on_end: list[object] = []
        self.reads = 0

    async def read(self, offset: int, *, max_bytes: int, tail: bool) -> Span:
        self.reads += 1
        assert self.reads < 1000, "the task repeats a read without waiting"
        raise OffsetTrimmed(offset, START_OFFSET)


async def test_a_reader_whose_position_was_trimmed_stops_and_does_not_block_the_broker() -> None:
    log = TrimmedLog()
    core = StreamDispatch(Unacknowledged(0))
    core.attach(1)
    core.credit(1, 10, 1000)
    overtaken: list[OffsetTrimmed] = []

    def trimmed(why: OffsetTrimmed) -> None:
        overtaken.append(why)
        task.stop()

    task = DispatchTask(
        cast(ManagedLog, log), core, lambda effect: None, trimmed, lambda start, end: None, lambda refused: None
    )
    task.start()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert [why.start_offset for why in overtaken] == [START_OFFSET]
    assert log.reads == 1
