"""The format of the state topic, and the state in memory."""

import json
import random

import pytest

from magnetar.client._producer.validation import MESSAGE_BYTES_MAX
from magnetar.client.message_id import MessageId
from magnetar.pipelines._model.functions import InputRow, StepResult
from magnetar.pipelines._state import checkpoint
from magnetar.pipelines._state import store as states
from magnetar.pipelines._state.checkpoint import (
    BEGIN,
    COMMIT,
    CommitAssembly,
    StateRow,
    StateUnreadable,
    decode_part,
    encode,
)
from magnetar.pipelines._state.outbox import add_results, confirm, dead_letter, unconfirmed
from magnetar.pipelines._state.spill_file import StateFull
from magnetar.pipelines._state.store import PipelineState, names_in
from magnetar.pipelines._state.summary import StateSummary

CHANGES = [
    ("state/count", '"a"', StateRow(b"1")),
    ("state/count", "7", None),
    ("result/public/default/y", "12", StateRow(b"{}", b"\xff", -5, '{"a":"b"}')),
]


def test_a_commit_is_read_as_it_was_written_also_in_several_parts(monkeypatch):
    for size_max, parts in ((1 << 20, 1), (1, 3)):
        monkeypatch.setattr(checkpoint, "PART_BYTES_MAX", size_max)
        messages = encode(COMMIT, "mark", 5, 17, CHANGES)
        assert len(messages) == parts
        assembly = CommitAssembly()
        *before, whole = [assembly.add(decode_part(message)) for message in messages]
        assert (before, whole) == ([None] * (parts - 1), CHANGES)
        assert decode_part(messages[0])._replace(changes=()) == (COMMIT, "mark", 5, 0, parts, 17, (), None)


def test_a_commit_without_its_last_part_does_not_count(monkeypatch):
    monkeypatch.setattr(checkpoint, "PART_BYTES_MAX", 1)
    first, second, third = map(decode_part, encode(COMMIT, "old", 5, 0, CHANGES))
    repeated = list(map(decode_part, encode(COMMIT, "new", 5, 0, CHANGES)))
    assembly = CommitAssembly()
    assert [assembly.add(part) for part in (first, second, *repeated)] == [None] * 4 + [CHANGES]
    assert [assembly.add(part) for part in (second, third)] == [None, None]


def test_what_is_no_commit_and_what_a_newer_version_wrote_is_refused(monkeypatch):
    with pytest.raises(StateUnreadable, match="not a commit"):
        decode_part(b"{}")
    monkeypatch.setattr(checkpoint, "FORMAT", 2)
    [newer] = encode(BEGIN, "mark", 0, 0, [])
    monkeypatch.setattr(checkpoint, "FORMAT", 1)
    with pytest.raises(StateUnreadable, match="newer version"):
        decode_part(newer)


@pytest.mark.parametrize("memory_bytes", [0, 1000, 1 << 30])
def test_a_log_that_grows_is_shortened_and_its_rest_has_the_whole_state(monkeypatch, memory_bytes):
    """Rows that never change are written again, so that what comes before them can be deleted. What is larger than the
    memory is in a file."""
    monkeypatch.setattr(states, "MEMORY_BYTES_MAX", memory_bytes)
    monkeypatch.setattr(states, "LOG_BYTES_MIN", 2_000)
    state, log = PipelineState(), []
    for key in range(10):
        state.put("state/s", f"quiet{key}", StateRow(b"x" * 20))
    for offset in range(300):
        state.put("state/s", f"busy{offset % 3}", StateRow(b"%d" % offset))
        state.put("state/s", f"short{offset}", StateRow(b""))
        if offset:
            state.put("state/s", f"short{offset - 1}", None)
        changes = state.take_changes()
        size = sum(row.size_bytes for _, _, row in changes if row)
        log.append((changes, offset, size))
        state.committed(changes, offset, size)
    assert state.oldest > 250
    assert not state.has_changed
    again = PipelineState()
    for changes, offset, size in log[state.oldest :]:
        again.replay(changes, offset, size)
    assert dict(again.rows("state/s")) == dict(state.rows("state/s"))
    assert len(again.rows("state/s")) == 14
    assert (again.oldest, again.living_bytes) == (state.oldest, state.living_bytes)


def test_commits_of_few_rows_shorten_the_log_too(monkeypatch):
    """A large table that never changes, and then positions alone: each start reads the whole log."""
    monkeypatch.setattr(states, "LOG_BYTES_MIN", 10_000)
    state, lengths = PipelineState(), []
    for key in range(500):
        state.put("table/t", str(key), StateRow(b"x" * 100))
    for offset in range(400):
        state.put("position/t", "0", StateRow(b"%d" % offset))
        changes = state.take_changes()
        messages = encode(COMMIT, "mark", offset, state.oldest, changes, StateSummary.of(state, changes)._asdict())
        state.committed(changes, offset, sum(map(len, messages)))
        lengths.append(state._log_bytes)
    assert max(lengths) < 4 * state.living_bytes


def test_rows_in_a_file_are_those_that_memory_would_have(monkeypatch):
    """Rows of other spaces stay in memory."""
    small, large = PipelineState(), PipelineState()
    monkeypatch.setattr(states, "MEMORY_BYTES_MAX", 500)
    draws = random.Random(5)
    for turn in range(300):
        space = draws.choice(["state/a", "table/b", "counts"])
        value = draws.choice([None, StateRow(b"%d" % turn), StateRow(b"v", b"\xff", turn, "{}")])
        for state, memory in ((small, 1 << 30), (large, 500)):
            monkeypatch.setattr(states, "MEMORY_BYTES_MAX", memory)
            state.put(space, f"k{turn * 7 % 40}", value)
            if turn % 10 == 9:
                state.committed(state.take_changes(), turn, 1)
    assert large._file is not None
    assert small._file is None
    for space in ("state/a", "table/b", "counts"):
        assert dict(large.rows(space)) == dict(small.rows(space))
        assert len(large.rows(space)) == len(small.rows(space)) > 0
    assert (large.living_bytes, large.oldest, set(large.spaces)) == (
        small.living_bytes,
        small.oldest,
        set(small.spaces),
    )
    for key in [*large.rows("table/b")]:
        large.put("table/b", key, None)
    assert "table/b" not in large.spaces


@pytest.mark.parametrize("memory_bytes", [0, 1 << 30])
def test_a_reset_empties_what_functions_and_windows_have_and_keeps_tables(monkeypatch, memory_bytes):
    monkeypatch.setattr(states, "MEMORY_BYTES_MAX", memory_bytes)
    state = PipelineState()
    rows = {space: StateRow(b"5") for space in ("pipeline", "position/t", "state/s", "windows/w", "table/t", "columns")}
    state.replay([(space, "generation", row) for space, row in rows.items()], 10, 100)
    state.put("pipeline", "life", StateRow(b"abc"))
    changes = state.take_changes()
    summary = StateSummary.decode(json.loads(json.dumps(StateSummary.of(state, changes)._asdict())))
    assert (summary.state_bytes, summary.columns) == (state.living_bytes, [["columns", "generation", 10]])
    state.committed(changes, 20, 100)
    state.replay([("state/s", "new", rows["state/s"])], 30, 100, is_reset=True)
    assert sorted(state.spaces) == ["columns", "pipeline", "state/s", "table/t"]
    assert [*state.rows("state/s")] == ["new"]
    assert state.living_bytes == summary.kept_bytes + rows["state/s"].size_bytes
    after = summary.after_reset(20, start := StateRow(b"later"))
    assert names_in(after.state(), "p") == ("abc", "p.abc.6")
    assert after.state_bytes == summary.kept_bytes + start.size_bytes
    state.replay([(space, "generation", None) for space in ("columns", "pipeline", "table/t")], 40, 100)
    assert state.oldest == 20


def test_a_state_has_a_limit(monkeypatch):
    monkeypatch.setattr(states, "STATE_BYTES_MAX", 1000)
    with pytest.raises(StateFull, match="limited to 10 GB"):
        PipelineState().put("state/s", "k", StateRow(b"x" * 1000))


@pytest.mark.parametrize(
    "row", [StateRow(b"v" * MESSAGE_BYTES_MAX, b"k"), StateRow(b"v", b"k" * MESSAGE_BYTES_MAX, 7), StateRow(b"v")]
)
def test_a_row_of_any_size_has_its_place_in_commits(row):
    """Rows of tables are as large as messages, and have their key twice."""
    changes = [CHANGES[0], ("table/t", "k" * (MESSAGE_BYTES_MAX // 2), row), CHANGES[1]]
    messages = encode(COMMIT, "mark", 5, 17, changes)
    assert max(map(len, messages)) < MESSAGE_BYTES_MAX
    assembly = CommitAssembly()
    assert [assembly.add(decode_part(message)) for message in messages][-1] == changes


def test_a_dead_letter_of_the_largest_row_is_a_message_again():
    row = InputRow(b"x" * (MESSAGE_BYTES_MAX - 100), "key", properties={"a": "b"})
    for one, added in ((row, False), (row._replace(payload=b"{"), True)):
        letter = dead_letter(one, MessageId(1, 2), topic="t", subscription="s", reason="r", time="now")
        assert (letter.payload, len(letter.properties) > 1) == (one.payload, added)


def test_results_are_numbered_without_gaps_and_kept_until_they_have_arrived():
    state = PipelineState()
    results = [StepResult(b"%d" % n, f"key{n % 3}", None) for n in range(9)]
    add_results(state, "y", results[:6])
    add_results(state, "y", results[6:])
    waiting = unconfirmed(state, "y")
    assert [number for number, _ in waiting] == list(range(1, 10))
    for key in range(3):
        of_key = [row.value for _, row in waiting if row.message_key == b"key%d" % key]
        assert of_key == [b"%d" % n for n in range(key, 9, 3)]
    keys = [row.message_key for _, row in waiting[:6]]
    assert keys == sorted(keys, key=keys.index)  # Neighbours go to one shard, in one batch.
    confirm(state, "y", range(1, 10))
    assert unconfirmed(state, "y") == []
    add_results(state, "y", results[:1])
    assert [number for number, _ in unconfirmed(state, "y")] == [10]
