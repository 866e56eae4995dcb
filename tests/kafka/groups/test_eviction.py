"""Who has to leave when there is no room for all."""

import pytest

from magnetar.kafka.groups.eviction import crowded_out


@pytest.mark.parametrize(
    ("size", "others", "leaving"),
    [
        (4, {"a": 3, "b": 3}, []),
        (5, {"a": 3, "b": 3}, None),
        (2, {"a": 1, "b": 8}, ["b"]),
        (3, {"a": 3, "b": 3, "c": 3}, None),
        (2, {"a": 6, "b": 5, "c": 1}, ["a"]),
        (2, {"a": 9, "b": 9, "c": 1}, ["a", "b"]),
        (11, {}, None),
        (11, {"a": 12}, None),
    ],
)
def test_those_that_take_the_most_leave(size, others, leaving):
    assert crowded_out(size, others, 10) == leaving
