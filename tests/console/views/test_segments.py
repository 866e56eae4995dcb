"""The segment map, without a cluster."""

import random
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from starlette.requests import Request

from magnetar.client import BookieDescription, SegmentDescription, ShardArchive, ShardDescription, TopicDescription
from magnetar.console.data.query_cache import Seen
from magnetar.console.rendering import rendered
from magnetar.console.views.segments import segment_map
from magnetar.console.views.topic import topic_page


def bookie(id: str, rack: str = "", state: str = "WRITABLE") -> BookieDescription:
    return BookieDescription(id, "", state, rack, 0, 0, 0, 0, "", "", False, 0)


def shard(id: int, ensembles: Sequence[Sequence[str]]) -> ShardDescription:
    """Returns a shard with one message in each segment. The last segment is open."""
    segments = tuple(
        SegmentDescription(n, n, 1, 100, "CLOSED" if n + 1 < len(ensembles) else "OPEN", tuple(bookies))
        for n, bookies in enumerate(ensembles)
    )
    return ShardDescription(id, (0, 65535), "OPEN", (), None, 0, len(segments), segments)


def test_replicas_are_drawn_by_rack_and_unavailable_ones_stand_out() -> None:
    bookies = [bookie("a", "west"), bookie("b", "east"), bookie("c", state="LOST"), bookie("d", "east")]
    drawn = segment_map("t/n/t", [shard(1, ["ac", ["b", ""], "ab"])], bookies)
    assert [(row.group, row.label, {round(b.x): b.kind for b in row.blocks}) for row in drawn.rows] == [
        ("rack east", "b", {8: "closed", 17: "writing"}),
        ("rack east", "d", {}),
        ("rack west", "a", {0: "closed", 17: "writing"}),
        ("rack unknown", "c", {0: "missing"}),
        ("other", "no bookie", {8: "missing"}),
    ]
    assert segment_map("t/n/t", [shard(1, [])], bookies) is None


def test_the_archive_has_the_evicted_and_the_uploaded_segments() -> None:
    whole = shard(1, ["a"] * 5)
    archive = ShardArchive(0, 3, 3, 300, 200, datetime(2026, 1, 1, tzinfo=UTC), None)
    local, archived = segment_map("t/n/t", [replace(whole, segments=whole.segments[2:], archive=archive)]).rows
    assert [round(block.x) for block in local.blocks] == [25, 33, 42]
    assert [(round(block.x), round(block.width)) for block in archived.blocks] == [(0, 24), (25, 7)]
    [only] = segment_map("t/n/t", [replace(whole, segments=(), archive=archive)]).rows
    assert (only.label, len(only.blocks), only.total) == ("archive", 1, "300 B")


def test_a_huge_topic_has_a_bounded_page_that_counts_every_drawn_replica() -> None:
    rng, names = random.Random(1), [f"bookie{number}" for number in range(300)]
    shards = [shard(id, [rng.sample(names, 3) for _ in range(1001 if id < 32 else 1)]) for id in range(1000)]
    bookies = [bookie(name, "<img>") for name in names]
    page = topic_page("t/n/t", Seen(TopicDescription("t/n/t", 1, tuple(shards), ())), Seen([]), bookies=bookies)
    assert sum(int(row.total.split()[0].replace(",", "")) for row in page.segments.rows) == 3 * 32 * 1001
    assert all(block.x + block.width <= 100 for row in page.segments.rows for block in row.blocks)
    html = rendered(Request({"type": "http", "path": "/", "headers": [], "query_string": b""}), page).body
    assert len(html) < 600_000
    assert b"Only the 32 largest of 1,000 shards" in html
    assert b"<img" not in html
