"""The states of a broker's shards: what follows what, and what becomes of tasks that end late or fail."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from magnetar.placement.shard_table import BUSY, NEVER_US, TRANSITIONS, ServingState, ShardRow, ShardTable

OPENING, SERVING, CLOSING, IDLE, DELETING = ServingState


@pytest.fixture
async def table() -> AsyncIterator[ShardTable]:
    table = ShardTable()
    yield table
    table.check()
    for task in table.tasks():
        task.cancel()


class Shard:
    shard_id = 1
    topic = "orders"


def become(table: ShardTable, state: ServingState) -> None:
    if state in BUSY:
        work = asyncio.sleep(3600)
        try:
            table.begin(1, state, work)
        except AssertionError:
            work.close()
            raise
    elif state is SERVING:
        table.become_served(Shard())  # type: ignore[arg-type]
    else:
        table.become_idle(1, revisit_us=0, unused_epoch=0)


PATHS: dict[ServingState | None, list[ServingState]] = {
    None: [], OPENING: [OPENING], SERVING: [OPENING, SERVING], CLOSING: [CLOSING], IDLE: [IDLE], DELETING: [DELETING],
}  # fmt: skip


@pytest.mark.parametrize("before", PATHS)
@pytest.mark.parametrize("after", ServingState)
async def test_only_the_transitions_of_the_table_are_made(
    table: ShardTable, before: ServingState | None, after: ServingState
) -> None:
    for state in PATHS[before]:
        become(table, state)
    assert table.state(1) is before
    if after in TRANSITIONS[before]:
        become(table, after)
        assert table.state(1) is after
    else:
        with pytest.raises(AssertionError, match="no transition"):
            become(table, after)
        assert table.state(1) is before


async def test_failed_work_leaves_no_slot_and_raises_in_its_callers(table: ShardTable) -> None:
    async def fail() -> None:
        raise KeyError("shard")

    task = table.begin(1, OPENING, fail())
    await table.wait_while_busy(1)
    assert table.state(1) is None
    with pytest.raises(KeyError, match="shard"):
        await task


async def test_a_task_whose_end_is_noticed_late_does_not_remove_the_next_state(table: ShardTable) -> None:
    async def close() -> None:
        table.become_idle(1, revisit_us=0, unused_epoch=0)
        # As a request does that runs before the end of this task is noticed.
        table.begin(1, OPENING, asyncio.sleep(3600))

    closing = table.begin(1, CLOSING, close())
    await asyncio.wait({closing})
    assert table.state(1) is OPENING


async def test_waiting_for_a_busy_shard_includes_work_that_follows_at_once(table: ShardTable) -> None:
    opened = asyncio.Event()

    async def close() -> None:
        table.become_idle(1, revisit_us=0, unused_epoch=0)
        table.begin(1, OPENING, open_shard())

    async def open_shard() -> None:
        await opened.wait()
        table.become_served(Shard())  # type: ignore[arg-type]

    table.begin(1, CLOSING, close())
    waiting = asyncio.create_task(table.wait_while_busy(1))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not waiting.done()
    opened.set()
    await waiting
    assert table.state(1) is SERVING


async def test_only_idle_shards_are_forgotten_and_only_served_ones_listed(table: ShardTable) -> None:
    become(table, OPENING)
    become(table, SERVING)
    table.become_idle(2, revisit_us=5, unused_epoch=7)
    table.become_idle(3, revisit_us=50, unused_epoch=0)
    table.begin(4, OPENING, asyncio.sleep(3600))
    assert (table.idle, table.idle_count, list(table.due(10)), table.unused_epoch(2)) == ([2, 3], 2, [2], 7)
    table.forget_idle([2, 4, 9])
    assert (table.idle, table.state(4)) == ([3], OPENING)
    table.forget_idle()
    assert (table.idle, table.state(4)) == ([], OPENING)
    [shard] = table
    assert (len(table), table.of_topic("orders"), table.get(1)) == (1, [shard], shard)
    assert table.remove(shard)
    assert not table.remove(shard)
    assert (len(table), table.of_topic("orders"), table.get(1)) == (0, [], None)


async def test_idle_shards_with_messages_are_looked_at_when_a_policy_changes(table: ShardTable) -> None:
    for shard_id, revisit_us in ((1, 50), (2, NEVER_US), (3, 60), (4, NEVER_US)):
        table.become_idle(shard_id, revisit_us, unused_epoch=7)
    assert list(table.due(10)) == []
    table.revisit([2, 9])
    assert list(table.due(10)) == [2]
    table.revisit()
    assert sorted(table.due(10)) == [1, 2, 3]
    assert table.unused_epoch(3) == 7


async def test_idle_shards_are_not_searched_before_one_of_them_is_due(table: ShardTable) -> None:
    class Rows(dict[int, ShardRow]):
        searches = 0

        def items(self) -> Any:
            self.searches += 1
            return super().items()

    rows = table._rows = Rows()
    table.become_idle(1, revisit_us=100, unused_epoch=0, wakes_at_us=50)
    table.become_idle(2, revisit_us=200, unused_epoch=0)
    assert (table.due(99), table.waking(49), rows.searches) == ([], [], 0)
    assert (table.due(100), table.waking(50)) == ([1], [1])
    table.forget_idle([1])
    assert (table.due(150), table.waking(150)) == ([], [])
    rows.searches = 0
    assert (table.due(199), table.waking(199), rows.searches) == ([], [], 0)
    table.revisit([2])
    assert table.due(199) == [2]
