"""What the console remembers, and the pictures that it makes of it."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from math import isnan
from pathlib import Path
from types import SimpleNamespace

import pytest

from magnetar.client import ClusterTraffic, CutPart, PastCut, SubscriptionBehind, TopicDescription, TopicTraffic
from magnetar.console.data.history import CLUSTER, COARSE, FINE, HOURS, SERIES_MAX, TREND_POINTS, TrafficHistory
from magnetar.console.data.saved_history import BYTES_MAX, FILE, decoded, encoded, read_history, write_history
from magnetar.console.widgets.chart import HEIGHT, WIDTH, chart
from magnetar.console.widgets.shard_map import BOXES_MAX, shard_map

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def traffic(rate: float, topics: int = 0, waiting: int = 0) -> ClusterTraffic:
    return ClusterTraffic(
        1.0,
        rate,
        2 * rate,
        tuple(TopicTraffic(f"t{number}", 1.0, rate, 0.0) for number in range(topics)),
        (SubscriptionBehind("t", "s", waiting, 10, 1.0, 0),) if waiting else (),
        (),
    )


def known(values: list[float]) -> list[float]:
    return [value for value in values if not isnan(value)]


def test_both_resolutions_end_now_and_gaps_stay_gaps() -> None:
    history = TrafficHistory()
    for step in (0, 1, 2, 5, 6):
        history.add(1000.0 + step * FINE.step_s, traffic(step + 1))
    received, delivered = history.series(CLUSTER, 1000.0 + 7 * FINE.step_s, FINE)
    assert [None if isnan(value) else value for value in received[-8:]] == [1, 2, 3, None, None, 6, 7, None]
    assert (len(received), known(delivered)) == (FINE.points, [2, 4, 6, 12, 14])
    assert known(history.series(CLUSTER, 1000.0, COARSE)[0]) == [7], "the largest value of five minutes"
    assert known(history.series(CLUSTER, 1000.0 + 3 * 7200, FINE)[0]) == [], "older than two hours"
    history.add(1000.0 + 3 * 7200, traffic(9))
    assert known(history.series(CLUSTER, 1000.0 + 3 * 7200, FINE)[0]) == [9]


def test_a_line_drops_to_zero_when_its_topic_is_known_to_be_idle() -> None:
    history = TrafficHistory()
    history.add(0.0, traffic(5.0, topics=1))
    history.add(10.0, replace(traffic(0.0), silent=("broker1",)))
    history.add(20.0, traffic(0.0))
    assert str(history.series("t0", 20.0, FINE)[0][-3:]) == "[5.0, nan, 0.0]"


def test_memory_is_bounded_and_the_cluster_stays() -> None:
    history = TrafficHistory()
    history.add(0.0, traffic(1.0, topics=SERIES_MAX + 50))
    assert len(history.series_of) == SERIES_MAX
    assert known(history.series(CLUSTER, 0.0, FINE)[0]) == [1.0]


@pytest.mark.slow
def test_a_restart_keeps_five_weeks_also_of_ten_thousand_topics(tmp_path: Path) -> None:
    history = TrafficHistory()
    start_s = 1000.0 * HOURS.step_s
    for topic in range(0, 10_000, 200):
        found = traffic(3.0, topics=200, waiting=7)
        topics = tuple(replace(one, topic=f"t{topic + number}") for number, one in enumerate(found.topics))
        history.add(start_s, replace(found, topics=topics))
    history.see_servers(NOW, [SimpleNamespace(id="b0", state="SERVING")], [])
    data = encoded(history)
    assert len(history.series_of) == SERIES_MAX
    assert len(data) < BYTES_MAX
    write_history(tmp_path, data)
    later = read_history(tmp_path)
    later.see_servers(NOW, [], [])
    assert [event.text for event in later.events] == ["broker b0 left"], "while no console ran"
    for key in (CLUSTER, "t9999", ("t", "s")):
        for resolution in (FINE, COARSE, HOURS):
            assert str(later.series(key, start_s, resolution)) == str(history.series(key, start_s, resolution))
    later.add(start_s + 34 * 86400, traffic(5.0))
    assert known(later.series(CLUSTER, start_s + 34 * 86400, HOURS)[0]) == [3.0, 5.0]
    later.add(start_s - 40 * 86400, traffic(9.0))
    assert known(later.series(CLUSTER, start_s - 40 * 86400, HOURS)[0]) == [9.0], "the clock was set back"


def test_a_history_that_cannot_be_read_starts_over(tmp_path: Path) -> None:
    history = TrafficHistory()
    history.add(0.0, traffic(1.0))
    data = encoded(history)
    assert len(decoded(data).series_of) == 1
    for damaged in (b"", data[:-9], data[: len(data) // 2], data.replace(b"history 1", b"history 2"), b"x" * 99):
        (tmp_path / FILE).write_bytes(damaged)
        assert len(read_history(tmp_path).series_of) == 0


def test_a_backlog_has_a_trend_when_it_was_seen_for_some_minutes() -> None:
    history = TrafficHistory()
    for step in range(TREND_POINTS):
        assert step > 5 or history.growth_per_s("t", "s", step * FINE.step_s) is None
        history.add(step * FINE.step_s, traffic(1.0, waiting=100 + 50 * step))
    assert history.growth_per_s("t", "s", (TREND_POINTS - 1) * FINE.step_s) == 5.0


def test_changes_of_servers_become_events() -> None:
    def servers(**states: str) -> list[SimpleNamespace]:
        return [SimpleNamespace(id=id, state=state) for id, state in states.items()]

    history = TrafficHistory()
    history.see_servers(NOW, servers(b0="SERVING", b1="SERVING"), servers(k="WRITABLE"))
    history.see_servers(NOW, servers(b0="DRAINING", b2="SERVING"), servers(k="READ_ONLY"))
    assert [event.text for event in history.events] == [
        "bookie k is read-only", "broker b0 is draining", "broker b1 left", "broker b2 joined",
    ]  # fmt: skip


def test_a_chart_begins_at_zero_and_has_gaps() -> None:
    gap = float("nan")
    drawn = chart("Traffic", [("in", [gap, 5.0, 10.0, gap, 0.0])], str, NOW.timestamp() + 90, 60)
    assert drawn is not None
    assert drawn.lines[0].path == f"M250 {HEIGHT // 2}L500 0M{WIDTH} {HEIGHT}"
    assert (drawn.values, drawn.lines[0].last) == (["10", "8", "6", "4", "2", "0"], "0.0")
    assert drawn.times == [(12.5, "23:58"), (37.5, "23:59"), (62.5, "01 Jan"), (87.5, "00:01")]
    for largest, top in ((0.0, "1"), (0.3, "1"), (42_500.0, "50000"), (51.0, "60")):
        assert chart("Traffic", [("in", [0.0, largest])], str, 100, 10).values[0] == top
    assert chart("Traffic", [("in", [gap, 1.0])], str, 100, 10) is None


def part(shard: int, first: int, last: int) -> CutPart:
    return CutPart(shard, (first, last), None)


def test_the_map_has_each_shard_once_with_its_life() -> None:
    whole, low, high = part(1, 0, 65535), part(2, 0, 32767), part(3, 32768, 65535)
    cuts = (
        PastCut(NOW, "split", "", (whole,), (low, high)),
        PastCut(NOW + timedelta(hours=1), "merge", "", (low, high), (part(4, 0, 65535),)),
    )
    shards = tuple(SimpleNamespace(shard=id, slots=slots, state=state) for id, slots, state in (
        (4, (0, 65535), "OPEN"), (3, (32768, 65535), "SEALED"),
    ))  # fmt: skip
    drawn = shard_map(TopicDescription("t", 3, shards, (), cuts))
    assert drawn is not None
    assert [(box.shard, box.kind, round(box.x), round(box.width), round(box.y)) for box in drawn.boxes] == [
        (1, "gone", 1, 398, 1), (2, "gone", 401, 398, 1), (3, "sealed", 401, 398, 121), (4, "open", 801, 398, 1),
    ]  # fmt: skip
    assert drawn.times == [(400.0, "00:00"), (800.0, "01:00")]
    assert shard_map(TopicDescription("t", 3, shards, ())) is None
    many = tuple(SimpleNamespace(shard=10 + id, slots=(0, 1), state="OPEN") for id in range(BOXES_MAX))
    assert shard_map(TopicDescription("t", 3, many, (), cuts)) is None
