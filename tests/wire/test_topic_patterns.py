"""Patterns for names of topics."""

import pytest

from magnetar.wire.names import InvalidName
from magnetar.wire.topic_patterns import TopicPatterns, full_pattern, literal_start


@pytest.mark.parametrize(
    ("text", "full"),
    [
        ("metrics-*", "public/default/metrics-*"),
        ("acme/web/*", "acme/web/*"),
        ("?", "public/default/?"),
        ("orders", "public/default/orders"),
    ],
)
def test_a_pattern_is_completed_as_a_name_is(text: str, full: str) -> None:
    assert full_pattern(text) == full


@pytest.mark.parametrize(
    "text", ["", "*/default/x", "acme/*/x", "a/b*", "a b*", "[a]*", "é*", "x" * 249 + "*", "*/", "/*"]
)
def test_a_pattern_that_cannot_match_is_refused(text: str) -> None:
    with pytest.raises(InvalidName):
        full_pattern(text)


def test_wildcards_match_within_one_namespace() -> None:
    patterns = TopicPatterns(["public/default/metrics-*", "public/default/v?", "acme/web/orders"])
    for topic in ("public/default/metrics-", "public/default/metrics-a.b", "public/default/v1", "acme/web/orders"):
        assert patterns.match(topic)
    for topic in (
        "public/default/Metrics-1",
        "public/other/metrics-1",
        "public/default/v",
        "public/default/v12",
        "acme/web/x",
    ):
        assert not patterns.match(topic)
    assert literal_start("public/default/metrics-?*") == "public/default/metrics-"


def test_many_wildcards_are_matched_quickly() -> None:
    assert not TopicPatterns(["public/default/" + "a*" * 100 + "b"]).match("public/default/" + "a" * 249)
