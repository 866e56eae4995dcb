"""Regular expressions of subscriptions, compared with RE2 itself, which DuckDB contains."""

import random
import time

import duckdb
import pytest

from magnetar.kafka.groups.incremental.patterns import SIZE_MAX, InvalidPattern, compile_pattern

PIECES = r"""
    a a b b A 1 - _ . . \. \- \_ \d \D \w \W \s \S \b \pL \p{Lu} \x61 \x{62} ^ $ \A \z | * + ? *? {2} {1,} {0,2} {,2}
    { } ] ( ( ) ) (a|b) (?:a.) (?i)a (?i:a) (?P<n>b) [ab] [^a] [a-z] [\w-] [\w-.] [a&&b] [+--] []a] [^]a] [[a]
    [a~~b] [\d_] [[:alpha:]] [^[:digit:]] [[:^lower:]] [^\W] [b-\x{fff}] [\x61-b] \Qa.\E \Q\E \Q. \< [ \ (?=a) \1
""".split()  # noqa: SIM905
NAMES = ["a", "b", "A", "1", "_", "aa", "ab", "ba", "a.", "a-", "a1", "a.b", "aab", "a-b", "a_1", "abab"]


@pytest.mark.slow
def test_every_pattern_that_re2_accepts_matches_the_same_names():
    rng, compared = random.Random(1), 0
    with duckdb.connect() as database:
        for _ in range(600):
            pattern = "".join(rng.choices(PIECES, k=rng.randint(1, 4)))
            query = "SELECT name FROM unnest(?) AS names(name) WHERE regexp_full_match(name, ?)"
            try:
                expected = {name for (name,) in database.execute(query, [NAMES, pattern]).fetchall()}
            except duckdb.InvalidInputException:
                continue
            assert set(filter(compile_pattern(pattern), NAMES)) == expected, pattern
            compared += bool(expected)
    assert compared > 50


@pytest.mark.parametrize("wide", [r"\W", "[[:^word:]]", r"[\x{0}-\x{10ffff}]", "[\0-\U0010ffff]"])
def test_wide_classes_that_ignore_case_compile_quickly(wide):
    """Unless they are reduced to ASCII, these patterns take at least two seconds."""
    begin_s = time.thread_time()
    assert compile_pattern("(?i)" + wide * 500)("-" * 500)
    assert time.thread_time() - begin_s < 0.5


def test_a_pattern_must_match_the_whole_name():
    assert list(filter(compile_pattern("(^ab)|(^a)|1"), NAMES)) == ["a", "1", "ab"]


@pytest.mark.parametrize("pattern", ["(a+)+b", "(a|aa)*b", "(.*){200}b", r"(\w{1,30}){1,30}b"])
def test_a_pattern_that_would_backtrack_for_years_is_matched(pattern):
    is_match = compile_pattern(pattern)
    assert not is_match("a" * 249)
    assert is_match("a" * 248 + "b")


@pytest.mark.parametrize(
    "pattern", ["(", "a)|(b", "[a", "[]", "*", "\\", "(?=a)a", r"(a)\1", "(?x)a", "[b-a]", "a{2,1}"]
)
def test_a_malformed_pattern_is_rejected_in_one_line(pattern):
    with pytest.raises(InvalidPattern, match=r"\Athe regular expression is not valid: .*\Z"):
        compile_pattern(pattern)


@pytest.mark.parametrize(
    "pattern", ["a" * (SIZE_MAX + 1), "((a{99}){99}){99}", "a{999}{999}", "(a{999})?{999}", r"\pL{999}", "a{999}" * 20]
)
def test_a_pattern_that_is_too_large_is_rejected(pattern):
    with pytest.raises(InvalidPattern, match="too large"):
        compile_pattern(pattern)
