"""Generated partitions are compared with copies whose true relation to them is known."""

from random import Random

import pytest

from magnetar.cli.kafka.compacted import align_compacted
from magnetar.cli.kafka.contents import Bounds, Record, Tally, align


def records(text: str) -> list[Record]:
    """Each word is a key and a value, or only a key for a tombstone. A dot is an offset without a message."""
    words = enumerate(word.encode() for word in text.split())
    return [Record(offset, word[:1], word, 0, 1, len(word) == 1) for offset, word in words if word != b"."]


def compared(old: str, new: str, *, deleted: int = 0, compacted: bool = False, with_aborted: str = ""):
    end, old_end = len(new.split()), len(old.split())
    arguments = iter(records(old)), iter(records(new)), deleted, Bounds(0, end, end), range(old_end + 1)
    if compacted:
        return align_compacted(*arguments, old_end=old_end, with_aborted=iter(records(with_aborted or old)))
    return align(*arguments)


def problems(found) -> dict[str, int]:
    return {name: getattr(found, name).first for name in ("uncopied", "lost", "extra") if getattr(found, name)}


@pytest.mark.parametrize(
    ("old", "new", "deleted", "expected"),
    [
        ("a1 . b1 .", "a1 b1", 0, {}),
        ("a1 a1 a1", "a1 a1", 0, {"uncopied": 2}),
        ("a1 b1 c1", "a1 c1", 0, {"lost": 1}),
        ("a1 b1", "a1 b2", 0, {"lost": 1}),
        ("a1 b1", ". b1", 0, {"lost": 0}),
        ("a1 b1", ". .", 0, {"lost": 0}),
        (". . b1", "a1 b1", 0, {"extra": 0}),
        (". . b1", "a1 b1", 2, {}),
        (". . b1", "a1", 2, {"uncopied": 2}),
        (". a1 b1", "a1 a1 b1", 1, {}),
        (". . b1 c1", "c1", 2, {"lost": 2}),
        (". . b1 c1", "b2 c1", 2, {"lost": 2}),
        ("a1 b1 c1", "a1 b1 a1 b1 c1", 0, {"extra": 2}),
        (". . a1 c1", "a1 b1 a1 c1", 2, {}),
        (". . a1 c1", "a1 b1 c1", 2, {"extra": 1}),
        ("", "a1", 0, {"extra": 0}),
    ],
)
def test_lag_and_retention_are_told_from_lost_and_extra_messages(old, new, deleted, expected):
    assert problems(compared(old, new, deleted=deleted)) == expected


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (". . c1", "a1 c1", {"extra": 0}),  # The tombstone expired before it was copied.
        (". a c1", "a1 c1", {"lost": 1, "extra": 0}),
        ("a1 a2 c1", "a1 . c1", {"lost": 1}),
        (". a1 a2 c1", "a2 c1", {"lost": 1}),
        (". a1 a2 c1", "a2 a1 c1", {"lost": 2}),
        ("a1 . c1", "a1 a2 c1", {"extra": 1}),
        (". a2 b1 c1", "a1 a2 b1 b1 c1", {"extra": 2}),  # MirrorMaker repeated a message.
    ],
)
def test_compaction_does_not_excuse_a_wrong_value(old, new, expected):
    assert problems(compared(old, new, compacted=True)) == expected


def test_an_aborted_message_is_not_mistaken_for_a_compacted_one():
    assert compared(". a2", "a1 a2", compacted=True, with_aborted="a1 a2").extra == Tally(1, 0)


def test_independent_compaction_is_no_difference_and_no_group_skips_a_message():
    rng = Random(0)

    def compact(words: list[str]) -> list[str]:
        horizon = rng.randrange(len(words))
        last = {word[0]: offset for offset, word in enumerate(words[:horizon])}
        return [word if offset >= last.get(word[0], 0) else "." for offset, word in enumerate(words)]

    for _ in range(150):
        words = compact([f"{rng.choice('abcd')}{number}" for number in range(12)])
        copies, behind = [word for word in words if word != "."], rng.choice([0, 0, 1])
        old, new = compact(words), compact(copies[: len(copies) - behind])
        found = compared(" ".join(old), " ".join(new), compacted=True)
        assert list(problems(found)) == ["uncopied"] * behind, (old, new)
        for offset in range(0 if behind else 13):
            for position in found.positions[offset]:
                assert set(new[position:]) & set(old) - {"."} == set(old[offset:]) & set(new) - {"."}
