"""Sizes and rates as people type them."""

import pytest
import typer

from magnetar.cli.framework.quantities import (
    human_period,
    human_rate,
    parse_period,
    parse_rate,
    parse_size,
    parse_traffic,
)
from magnetar.pipelines._model.durations import microseconds


@pytest.mark.parametrize(
    ("text", "bytes_per_s"),
    [
        ("50MB/s", 50_000_000),
        ("50 MB/s", 50_000_000),
        ("1.5GiB/s", 3 << 29),
        ("800kB/s", 800_000),
        ("800 KBps", 800_000),
        ("1000", 1000),
        ("1000 B/s", 1000),
    ],
)
def test_a_rate_is_bytes_a_second(text: str, bytes_per_s: int) -> None:
    assert parse_rate(text) == bytes_per_s


@pytest.mark.parametrize("text", ["", "fast", "-5MB/s", "5MB/m", "MB/s", "5 5MB/s", "1e9", "٥MB/s", "9" * 40, "inf"])
def test_an_invalid_rate_is_refused(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="is not a rate"):
        parse_rate(text)


@pytest.mark.parametrize("text", ["0", "0MB/s", "0.0kB/s", "0.1 B/s"])
def test_a_rate_of_zero_is_refused_with_what_to_do_instead(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="above zero, or pause"):
        parse_rate(text)


def test_a_small_rate_needs_a_unit() -> None:
    with pytest.raises(typer.BadParameter, match="name the unit, such as 50MB/s"):
        parse_rate("50")
    assert parse_rate("50 B/s") == 50


def test_sizes_may_be_zero() -> None:
    assert [parse_size(text) for text in ("0", "10GB", "2 GiB", "7b")] == [0, 10**10, 2 << 30, 7]


def test_a_rate_is_shown_as_it_is_typed() -> None:
    shown = [human_rate(rate) for rate in (50_000_000, 1_500_000_000, 800_000, 12)]
    assert shown == ["50.0 MB/s", "1.5 GB/s", "800.0 kB/s", "12 B/s"]


@pytest.mark.parametrize(("text", "seconds"), [("90s", 90), ("1.5h", 5400), ("30 m", 1800), ("7d", 604800), ("0", 0)])
def test_a_period_has_a_unit(text: str, seconds: float) -> None:
    assert parse_period(text) == seconds
    assert parse_period(human_period(seconds)) == seconds


def test_a_period_is_a_hundred_years_at_most() -> None:
    assert parse_period("36500d") == 36500 * 86400
    with pytest.raises(typer.BadParameter, match="at most 36500d"):
        parse_period("36501d")


@pytest.mark.parametrize("text", ["", "7", "-1d", "1y", "d", "1e9d", "٣d"])
def test_what_is_no_period_is_refused(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="is not a period: use one such as 90s"):
        parse_period(text)


def test_no_traffic_to_split_above_is_refused_with_its_own_remedy() -> None:
    assert parse_traffic("16MB/s") == 16_000_000
    with pytest.raises(typer.BadParameter, match="above zero, or set auto to off"):
        parse_traffic("0MB/s")


@pytest.mark.parametrize(("text", "seconds"), [("1m", 60), ("1 minute", 60), ("1.5 hours", 5400), ("2w", 1_209_600)])
def test_options_and_pipelines_accept_the_same_durations(text: str, seconds: int) -> None:
    assert parse_period(text) == seconds
    assert microseconds("every", text) == seconds * 1_000_000
