"""A table in the log of a shard: it survives its owner, and its log does not grow with the number of changes."""

import asyncio

import pytest

from magnetar.catalog.internal_topics import KAFKA_GROUPS, TABLE_SUBSCRIPTION
from magnetar.node.rpc import RpcError
from magnetar.shard import state_table
from magnetar.shard.state_table import StateLog
from testing.broker_world import PATIENCE_S, eventually


async def opened(broker, **settings):
    record = await broker.topics.get_or_create_internal(KAFKA_GROUPS, 1)
    shard = await broker.served.open(record.shards[0].shard_id, preferred_or_not=True)
    state = StateLog(shard, broker.next_opening, **settings)
    await state.load()
    return state


async def test_the_next_owner_finds_the_table_as_it_was(cluster, broker):
    state = await opened(broker)
    await state.put({b"a": b"1", b"b": b"2", b"c": b""})
    last = state.put({b"a": b"3"}), state.put({b"b": None, b"d": b"4"})
    assert state.table[b"a"] == b"1", "a value that may be lost is not shown"
    await asyncio.gather(*last)
    assert state.table == {b"a": b"3", b"c": b"", b"d": b"4"}
    second = await cluster.start_broker("broker1")
    cluster.brokers.remove(broker)
    await broker.stop()
    found = await opened(second)
    assert found.table == state.table
    await found.put({b"a": b"5"})
    assert found.table[b"a"] == b"5"


async def test_old_changes_are_freed_and_every_value_stays(broker):
    state = await opened(broker, rewrite_bytes_min=10_000)
    await state.put({b"%d" % number: b"first" for number in range(100)})
    for round in range(100):
        # Some keys change while they are being written again.
        await asyncio.gather(*(state.put({b"%d" % key: b"%d" % round}) for key in range(round % 10, 100, 10)))
    await state.put({b"%d" % key: None for key in range(50)})
    cursor = state.shard.log.cursors[TABLE_SUBSCRIPTION]
    assert cursor.floor > 500, "most changes are not needed"
    assert state.table == {b"%d" % key: b"%d" % (90 + key % 10) for key in range(50, 100)}
    assert (await opened(broker)).table == state.table


async def test_a_full_table_takes_changes_of_what_it_has(broker, monkeypatch):
    """One client with many groups does not keep others from committing."""
    state = await opened(broker)
    await state.put({b"a": b"1", b"b": bytes(100)})
    with monkeypatch.context() as few:
        few.setattr(state_table, "KEYS_MAX", 2)
        with pytest.raises(RpcError, match="full"):
            state.put({b"c": b""})
    monkeypatch.setattr(state_table, "TABLE_BYTES_MAX", 50)
    with pytest.raises(RpcError, match="full"):
        state.put({b"a": b"2", b"c": b""})
    await state.put({b"a": b"22"})
    monkeypatch.setattr(state_table, "RESERVE_BYTES", 50)
    with pytest.raises(RpcError, match="full"):
        state.put({b"a": b"333"})
    await state.put({b"a": b"44", b"b": bytes(99)})
    assert state.table == {b"a": b"44", b"b": bytes(99)}


async def test_a_full_table_takes_deletions_and_its_log_is_still_rewritten(broker, monkeypatch):
    state = await opened(broker, rewrite_bytes_min=1_000)
    await state.put({b"%d" % number: b"x" * 10 for number in range(100)})
    monkeypatch.setattr(state_table, "TABLE_BYTES_MAX", 100)
    with pytest.raises(RpcError, match="full"):
        state.put({b"a": b"1"})
    for number in range(50):
        await state.put({b"%d" % number: None})
    assert state.shard.log.cursors[TABLE_SUBSCRIPTION].floor > 0
    assert (await opened(broker)).table.keys() == {b"%d" % number for number in range(50, 100)}


@pytest.mark.parametrize("limit", ["WAITING_MAX", "WAITING_BYTES_MAX"])
async def test_changes_have_bounded_memory_while_bookies_do_not_answer(broker, monkeypatch, limit):
    """Clients repeat them every few seconds."""
    state = await opened(broker)
    monkeypatch.setattr(state_table, limit, 1)
    change = state.put({b"a": b"1"})
    with pytest.raises(RpcError, match="not stored yet"):
        state.put({b"a": b"2"})
    await change
    await state.put({b"a": b"3"})
    assert state.table == {b"a": b"3"}


async def test_a_change_that_is_not_stored_when_the_shard_is_lost_is_refused(broker):
    state = await opened(broker)
    await state.put({b"a": b"1"})
    change = state.put({b"a": b"2"})
    state.shard.log.ownership.abandon("lost")
    state.shard.release("lost")
    with pytest.raises(RpcError):
        await change
    with pytest.raises(RpcError):
        state.put({b"a": b"3"})
    assert state.table == {b"a": b"1"}


async def test_the_shard_becomes_idle_between_changes(broker):
    state = await opened(broker)
    change = state.put({b"a": b"1"})
    assert state.shard.in_use
    await change
    assert not state.shard.in_use


async def test_a_change_that_fits_into_no_entry_is_refused_and_holds_up_no_other(broker):
    state = await opened(broker)
    with pytest.raises(RpcError, match="change to the state table is too large"):
        state.put({b"a": bytes(state_table.CHANGE_BYTES_MAX)})
    almost = bytes(state_table.CHANGE_BYTES_MAX - 100)
    async with asyncio.timeout(PATIENCE_S):
        await state.put({b"a": almost})
        await state.put({b"b": b"1"})
    assert state.table == {b"a": almost, b"b": b"1"}


async def test_an_old_value_is_kept_until_its_change_is_stored(broker):
    """Else a crash in between would lose both."""
    state = await opened(broker)
    await state.put({b"a": b"1"})
    begin, cursor = state.shard.log.end_offset, state.shard.log.cursors[TABLE_SUBSCRIPTION]
    change = state.put({b"a": b"2"})
    state._rewrite([b"a"], begin)
    assert cursor.floor < begin
    await change
    await eventually(lambda: cursor.floor == begin)
