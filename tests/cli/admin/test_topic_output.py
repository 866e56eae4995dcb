"""What `magnetar topics describe` prints for people."""

from datetime import UTC, datetime

import pytest

from magnetar.cli.admin.topics import show
from magnetar.client import CutPart, PastCut, ShardDescription, TopicDescription


def test_a_shard_that_stores_no_messages_is_shown_with_the_reason(capsys: pytest.CaptureFixture[str]) -> None:
    stores = ShardDescription(3, (0, 32767), "OPEN", (), "broker0", 0, 9, ())
    stalled = ShardDescription(
        4, (32768, 65535), "OPEN", (), "broker1", 0, 9, (), "fewer than 2 of the ledger's bookies respond"
    )
    show(TopicDescription("public/default/t", 1, (stores, stalled), ()), segments=False)
    lines = capsys.readouterr().out.splitlines()
    assert lines[-2:] == ["", "shard 4 cannot store messages: fewer than 2 of the ledger's bookies respond"]
    assert not any("shard 3" in line for line in lines)


def test_past_splits_and_merges_are_shown_with_their_reasons(capsys: pytest.CaptureFixture[str]) -> None:
    old, *new = (CutPart(shard, (0, 9), None) for shard in (3, 7, 8))
    when = datetime(2026, 3, 1, 12, tzinfo=UTC)
    split = PastCut(when, "split", "an operator asked", (old,), tuple(new))
    merge = PastCut(when, "merge", "both were quiet", tuple(new), (CutPart(9, (0, 9), None),))
    show(TopicDescription("public/default/t", 3, (), (), (split, merge)), segments=False)
    lines = capsys.readouterr().out.splitlines()
    assert lines[-2].endswith("3 split into 7 + 8   an operator asked")
    assert lines[-1].endswith("7 + 8 merged into 9  both were quiet")


def test_partitions_are_shown_by_their_numbers(capsys: pytest.CaptureFixture[str]) -> None:
    shards = tuple(ShardDescription(shard, (0, 9), "OPEN", (), "b", 0, 9, ()) for shard in (7, 8, 9))
    show(TopicDescription("public/default/t", 1, shards, (), partitions=(7, 9, 8)), segments=False)
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[-3:]]
    assert [(row[0], row[row.index("b") + 1]) for row in rows] == [("7", "0"), ("9", "1"), ("8", "2")]
