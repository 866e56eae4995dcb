"""What `magnetar topics split` and `merge` print, and what Ctrl-C does."""

import asyncio
import json

import pytest

from magnetar.cli.admin.reshard import _with_interrupt_note, show
from magnetar.cli.admin.topics import lineage
from magnetar.cli.framework.command import Output
from magnetar.client import CutDescription, CutPart, ShardDescription

SPLIT = CutDescription(
    "public/default/t",
    (CutPart(3, (0, 65535), 1.0),),
    (CutPart(7, (0, 20479), 0.52), CutPart(8, (20480, 65535), 0.48)),
    0.0214,
    ("shard 8 moves to broker b2",),
)


def test_a_split_shows_its_parts_and_the_pause(capsys: pytest.CaptureFixture[str]) -> None:
    show(SPLIT, "split", False, Output.table)
    shown = capsys.readouterr()
    assert [line.split() for line in shown.out.splitlines()] == [
        ["shard", "slots", "traffic"],
        ["7", "0-20479", "52%"],
        ["8", "20480-65535", "48%"],
    ]
    assert shown.err.splitlines() == [
        "public/default/t: shard 3 is split into 2 shards; publishing paused for 21 ms",
        "shard 8 moves to broker b2",
    ]


def test_a_dry_run_of_a_merge_says_would(capsys: pytest.CaptureFixture[str]) -> None:
    planned = CutDescription("public/default/t", SPLIT.children, (CutPart(None, (0, 65535), None),), 0.0)
    show(planned, "merged", True, Output.table)
    shown = capsys.readouterr()
    assert shown.out.splitlines()[1].split() == ["new", "0-65535", "-"]
    assert shown.err == "public/default/t: shards 7 + 8 would be merged into 1 shard\n"


def test_programs_get_the_documented_fields(capsys: pytest.CaptureFixture[str]) -> None:
    show(SPLIT, "split", False, Output.json)
    printed = json.loads(capsys.readouterr().out)
    assert printed["children"][0] == {"shard": 7, "slots": [0, 20479], "share": 0.52}
    assert (printed["paused_s"], printed["dry_run"]) == (0.0214, False)


async def test_ctrl_c_says_that_it_does_not_stop_the_split(capsys: pytest.CaptureFixture[str]) -> None:
    async def interrupted(client: object) -> CutDescription:
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await _with_interrupt_note(interrupted, "split", "t")(None)
    assert "`magnetar topics describe t` shows whether it completed" in capsys.readouterr().err


def test_the_lineage_of_a_shard_names_both_directions() -> None:
    def shard(number: int, *parents: int) -> ShardDescription:
        return ShardDescription(number, (0, 0), "OPEN", parents, None, 0, 0, ())

    shards = [shard(1), shard(2, 1), shard(3, 1), shard(4, 2, 3)]
    assert [lineage(one, shards) for one in shards] == [
        "split into 2 + 3",
        "split from 1, merged into 4",
        "split from 1, merged into 4",
        "merged from 2 + 3",
    ]
