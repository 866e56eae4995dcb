"""Where readers and new subscriptions begin, and what the client says about use that surprises."""

import logging
import socket
from typing import Any

import pytest

from magnetar.client import (
    EARLIEST,
    After,
    Batching,
    Client,
    ClusterUnavailable,
    InvalidArgument,
    MessageId,
    connect,
    sync,
)
from magnetar.client._consumer.start_offsets import check_message, check_offsets, first_in_each
from magnetar.client.positions import first_offsets, start_position

SPLIT = {1: (), 2: (), 3: (1,), 4: (1,), 5: (3, 4)}
"""Shard 1 was split into 3 and 4, which were merged into 5. Shard 2 has other keys."""


def test_a_position_behind_a_message_is_the_next_offset() -> None:
    assert start_position(After(MessageId(3, 7))).offset == 8
    assert first_offsets(After(MessageId(3, 7))) == {3: 8}
    assert first_offsets(EARLIEST) is None
    with pytest.raises(InvalidArgument, match="no offset"):
        start_position(After(MessageId(3, None)))
    for wrong in ({"a": 1}, {1: -1}, {1: None}):
        with pytest.raises(InvalidArgument, match="shard id: offset"):
            first_offsets(wrong)  # type: ignore[arg-type]


def test_what_comes_before_a_named_shard_is_behind_the_start() -> None:
    assert first_in_each({3: 10}, SPLIT) == {1: None, 2: 0, 3: 10, 4: 0, 5: 0}
    assert first_in_each({5: 10, 2: 3}, SPLIT) == {1: None, 2: 3, 3: None, 4: None, 5: 10}


def test_a_start_must_be_in_the_topic_and_say_where_each_key_begins() -> None:
    with pytest.raises(InvalidArgument, match="a shard that this topic does not have"):
        check_offsets("t", {9: 1}, SPLIT, resharded=False)
    check_offsets("t", {9: 1}, SPLIT, resharded=True)  # It may have been split, and deleted since.
    with pytest.raises(InvalidArgument, match="pass an offset for each"):
        check_message("t", 2, SPLIT)
    check_message("t", 3, {1: (), 3: (1,)})


async def test_a_scope_of_the_wrong_kind_is_explained(client: Client) -> None:
    for wrong in (client, client.producer("t"), client.reader("t")):
        with pytest.raises(InvalidArgument, match="`async with` instead of `with`"), wrong:
            pass
    with pytest.raises(InvalidArgument, match="`async for` instead"):
        list(client.reader("t"))
    with pytest.raises(InvalidArgument, match="`with` instead of `async with`"):
        async with sync.connect("localhost:1"):  # type: ignore[attr-defined]
            pass


async def test_impossible_options_are_refused_with_an_example(client: Client) -> None:
    wrong: Any = {"linger": 1}
    with pytest.raises(InvalidArgument, match=r"Batching\(linger="):
        client.producer("t", batching=wrong)
    assert client.producer("t", batching=Batching(linger=1))
    for timeout in (0, -1, 1e9):
        with pytest.raises(InvalidArgument, match="timeout must be"):
            client.reader("t", timeout=timeout)


async def test_a_producer_has_a_timeout_of_its_own() -> None:
    with socket.socket() as refusing:  # Bound, and not listening.
        refusing.bind(("127.0.0.1", 0))
        await check_timeouts(connect(f"127.0.0.1:{refusing.getsockname()[1]}", timeout=600))


async def check_timeouts(client: Client) -> None:
    async with client:
        with pytest.raises(ClusterUnavailable):
            async with client.producer("t", timeout=0.05):
                pass
        with pytest.raises(ClusterUnavailable):
            async with client.queue_consumer("t", subscription="s", timeout=0.05):
                pass


async def test_a_topic_that_may_be_a_typo_is_logged(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "magnetar.client")
    async with client.producer("orders"):
        pass
    assert "a new topic is created: topic=`public/default/orders`" in caplog.text
    caplog.clear()
    async with client.producer("orders"):
        pass
    assert "new topic" not in caplog.text
