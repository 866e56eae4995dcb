"""Where the messages are that a subscription has not acknowledged, and which of them an operator skips."""

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.metadata.model.records import SubscriptionType
from magnetar.shard.dispatch.offset_set import CHUNK, OffsetSet
from magnetar.shard.subscriptions.unacknowledged import DeliveryState, divide_by_backlog, end_of, located

END = 3 * CHUNK


def table() -> CursorTable:
    """Not acknowledged: 5, 7, and from 10 on all but the second chunk. 7 and 12 are delayed."""
    table = CursorTable()
    table.create("s", 1, SubscriptionType.QUEUE, 0)
    table.ack("s", 0, [(0, 5), (6, 7), (8, 10), (CHUNK, 2 * CHUNK)])
    table.redeliver("s", CursorRedelivery(BitMap64([7, 12]), 1, 10**15))
    return table


def test_each_message_is_in_one_place() -> None:
    cursor = table().cursor("s")
    held = dict(OffsetSet([(5, 6), (7, 8), (10, 12), (2 * CHUNK, 2 * CHUNK + 1)]).pieces())

    def offsets(wanted: DeliveryState | None, first: int = 0) -> list[int]:
        groups = located(
            cursor, cursor.returned.delayed_beyond(0), lambda start: [("a", held.get(start, 0))], first, END, wanted
        )
        return [one.offset for group in groups for one in group]

    assert offsets(DeliveryState.DELAYED) == [7, 12]
    assert offsets(DeliveryState.PENDING) == [5, 10, 11, 2 * CHUNK]
    assert offsets(DeliveryState.WAITING)[:2] == [13, 14]
    every = offsets(None)
    assert every == [5, 7, *range(10, CHUNK), *range(2 * CHUNK, END)]
    assert sorted(offset for state in DeliveryState for offset in offsets(state)) == every
    assert offsets(None, 12)[0] == 12


def test_so_many_messages_end_where_as_many_are_not_acknowledged() -> None:
    cursor = table().cursor("s")
    assert [end_of(cursor, count, END) for count in (1, 2, 3)] == [6, 8, 11]
    assert end_of(cursor, CHUNK - 8, END) == CHUNK
    assert end_of(cursor, CHUNK - 7, END) == 2 * CHUNK + 1
    assert end_of(cursor, 10**9, END) == END


def test_shards_share_a_number_by_their_backlogs() -> None:
    assert divide_by_backlog(8, {1: 300, 2: 100, 3: 0}) == {1: 6, 2: 2, 3: 0}
    assert divide_by_backlog(500, {1: 300, 2: 100}) == {1: 300, 2: 100}
    assert divide_by_backlog(1, {}) == {}
    for count in range(1, 60):
        backlogs = {1: 1, 2: 50, 3: 9}
        found = divide_by_backlog(count, backlogs)
        assert sum(found.values()) == count
        assert all(found[shard] <= backlogs[shard] for shard in backlogs)
