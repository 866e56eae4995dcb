"""Logging never blocks a server, and repeated warnings are counted instead of written."""

import os
import threading

import pytest
import structlog
from structlog.testing import capture_logs

from magnetar.node.logs import REPEATS_MAX, LineWriter, RepeatLimit


@pytest.mark.parametrize("is_blocking", [True, False])
def test_lines_are_dropped_and_counted_while_the_pipe_is_not_read(is_blocking):
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    writer, lines = LineWriter(writing, queued_bytes_max=200_000), [f"{number:0999}" for number in range(1000)]
    for line in lines:
        writer.msg(line)
    assert not writer.flush(0.01)
    assert writer.dropped > 600

    received = []
    with os.fdopen(reading) as pipe, capture_logs() as logged:
        reader = threading.Thread(target=lambda: received.extend(pipe.read().splitlines()))
        reader.start()
        assert writer.flush(60)
        os.close(writing)
        reader.join()
    assert len(received) == len(lines) - writer.dropped
    assert received == sorted(set(received) & set(lines))
    assert [entry["lines"] for entry in logged] == [writer.dropped]


def test_a_closed_pipe_does_not_stop_the_writer():
    reading, writing = os.pipe()
    os.close(reading)
    writer = LineWriter(writing)
    for _ in range(2):
        writer.msg("nobody reads this")
        assert writer.flush(60)
    os.close(writing)


def written(limit, level, event, times):
    count = 0
    for _ in range(times):
        try:
            limit(None, level, {"event": event})
            count += 1
        except structlog.DropEvent:
            pass
    return count


def test_a_repeated_warning_is_omitted_and_counted_without_hiding_other_lines():
    limit = RepeatLimit()
    assert written(limit, "warning", "bad handshake", 500) == REPEATS_MAX
    assert written(limit, "error", "disk failed", 1) == 1
    assert written(limit, "warning", "access", 500) == 500
    with capture_logs() as logged:
        limit.end_window()
    assert [(entry["repeated"], entry["lines"]) for entry in logged] == [("bad handshake", 500 - REPEATS_MAX)]
    assert written(limit, "warning", "bad handshake", 1) == 1


def test_the_lines_of_a_library_are_counted_together_although_their_text_varies():
    limit = RepeatLimit()
    for number in range(REPEATS_MAX):
        limit(None, "error", {"event": f"Exception in callback {number}", "logger": "asyncio"})
    with pytest.raises(structlog.DropEvent):
        limit(None, "error", {"event": "Exception in another callback", "logger": "asyncio"})
