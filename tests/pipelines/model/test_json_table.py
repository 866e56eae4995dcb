"""Payloads that become columns at once give the same rows and dead letters as one after the other."""

import json

import pytest

from magnetar.pipelines._model import columns as one_by_one
from magnetar.pipelines._model.columns import ROWS_MIN, TopicColumns, to_rows
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.json_table import columns_of

TYPES = {
    "i": "BIGINT", "d": "DOUBLE", "s": "VARCHAR", "b": "BOOLEAN", "t": "TIMESTAMP", "j": "JSON",
    "l": "BIGINT[]", "o": "STRUCT(x DOUBLE, y VARCHAR[])",
}  # fmt: skip

PLAIN = b'{"i": -7, "d": 1.5, "s": "\\u00e9\\n", "b": true, "t": "2013-01-01T05:00:00.25Z", "l": [1, null], "z": [{}]}'

SAME = [
    b"{}",
    b'{"i": null, "d": -3, "s": "", "t": "2013-01-01T05:00+01:00", "o": {"x": 2, "y": ["a"]}, "l": []}',
    b'{"s": "Info [{", "o": {}, "d": 1e-40}',
    b'{"o": {"x": -0.0}, "d": -0.0}',
    "{\"s\": \"\U0001f600 \N{LINE SEPARATOR}\"}".encode(),
]  # fmt: skip

DOUBTFUL = [
    b"", b" {}", b"{}\n", b"[]", b"{", b"}", b"{}{}", b'{"i": 1}\n{"i": 2}', b'{"i":', b"1}", b'{"i": 1},',
    b"\xef\xbb\xbf{}", b'{"i": 1.0}', b'{"i": 1e2}', b'{"i": "1"}', b'{"i": true}', b'{"i": 9223372036854775808}',
    b'{"i": 1, "i": 2}', b'{"d": 9007199254740993}', b'{"d": 1e17}', b'{"d": 1e400}', b'{"d": "1"}', b'{"d": NaN}',
    b'{"z": -Infinity}', b'{"z": [NaN]}', b'{"s": 1}', b'{"s": "\xff"}', b'{"z": "\xff"}', b'{"s": "\\ud800"}',
    b'{"z": "\\ud800"}', b'{"s": "a\tb"}', b'{"s": "\\u0000"}', b'{"b": 1}', b'{"j": 1}', b'{"j": {"a": [1]}}',
    b'{"l": [1.5]}', b'{"l": 1}', b'{"o": {"x": 9007199254740993}}', b'{"o": {"y": [1]}}', b'{"t": "2013-01-01"}',
    b'{"t": "yesterday"}', b'{"t": 1357017300}', b'{"t": 1.5}', b'{"t": "0000-01-01T00:00:00Z"}', b'{"t": 1e17}',
    b'{"d": 1e-400}', b'{"o": {"z": 1}}', b'{"new": 1}', b'{"d": -0}', b'{"d": -0 , "s": ""}', b'{"o": {"x": -0}}',
    b'{"z": ' + b"[" * 2000 + b"]" * 2000 + b"}", b'{"z": ' + b"9" * 5000 + b"}",
]  # fmt: skip


def rows_of(payloads):
    return [InputRow(payload, event_time_us=index) for index, payload in enumerate(payloads)]


def both(payloads, types=TYPES, units=None):
    """What comes out at once, and one by one."""
    columns, rows = TopicColumns(types, "t", units or {}, hidden=frozenset("z")), rows_of(payloads)
    return to_rows(columns, rows), one_by_one._one_by_one(columns, one_by_one.RowGroup(rows), range(len(rows)), False)


def check_equal(payloads, types=TYPES, units=None):
    (table, dead), (expected, expected_dead) = both(payloads, types, units)
    assert dead == expected_dead
    assert table.schema == expected.schema
    assert repr(table.to_pydict()) == repr(expected.to_pydict())  # Else 0.0 equals -0.0.


def test_rows_that_fit_are_read_at_once():
    payloads = [PLAIN, *SAME]
    assert columns_of(TYPES, payloads, {}, {"z"}) is not None
    check_equal(payloads)


@pytest.mark.slow
def test_one_doubtful_payload_among_many_changes_nothing_for_the_others():
    for doubtful in DOUBTFUL:
        check_equal([PLAIN] * (ROWS_MIN + 1) + [doubtful] + [PLAIN] * ROWS_MIN)


@pytest.mark.parametrize("type", ["DECIMAL(22,2)", "DECIMAL(4,1)", "DECIMAL(38,18)", "DECIMAL(38,37)", "DECIMAL(38,0)"])
def test_decimals_are_read_at_once_only_with_all_their_digits(type):
    types, numbers = {"t": "TIMESTAMP", "p": type}, ["0", "-0.0", "1.000", "null"]
    assert columns_of(types, [b'{"p":%s}' % one.encode() for one in numbers], {}) or "37" in type
    numbers += ["0.1", "-9.50", "0.125", "999.9", "1000", "0.0000001", "0.00000000000001", "999999999999999", "1e-50"]
    numbers += ["9007199254740993", "0.10000000000000000001", "0.30000000000000004", "1E2", '"1.5"', '"007"', "true"]
    for one in numbers:
        check_equal([b'{"p": %s}' % one.encode()], types)


def test_several_doubtful_payloads_do_not_make_up_for_each_other():
    """Each pair has as many objects as lines."""
    for pair in (
        [b'{"i": 1}\n{"i": 2}', b""],
        [b'{"i": 1}{"i": 2}', b'{"s":', b'"x"}'],
        [b'{"s": "}', b'{"}', b"{}{}"],
    ):
        check_equal([*pair, PLAIN])
    check_equal([PLAIN] * ROWS_MIN + DOUBTFUL + [PLAIN] * ROWS_MIN)


@pytest.mark.parametrize(
    "times",
    [
        ["2013-01-01 10:00:00+00", "2013-01-01T10Z", "2013-01-01T10:00:00.123456-05:30"],
        ["2013-01-01", "2013-01-01T10", "0001-01-01T00:00:00"],
        ["0001-01-01T00:00:00+01:00"],
        ["2013-01-01T10:00:00Z", "9999-12-31T23:59:59-01:00"],
        ["2013-01-01T10:00:00", "2013-01-01T10:00:00Z", "20130101T100000", "2013-01-01T10:00:00.1234567Z"],
        [1357017300, 1357017300.123456, 0, -1.5, 1357017300.0000005, None],
        [1357017300123, 1357017300123.4],
        [1357017300123456],
        [1357017300, 1357017300123],
        [99999999999, 1.5],
        [None],
    ],
)
def test_times_are_the_same_in_all_forms(times):
    for units in ({}, {"t": 1}, {"t": 1000}, {"t": 1_000_000}):
        check_equal([json.dumps({"t": time}).encode() for time in times], {"t": "TIMESTAMP"}, units)
