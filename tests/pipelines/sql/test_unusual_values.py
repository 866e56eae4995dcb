"""Values at the limits of their types, and keys with several spellings, keep their meaning."""

import hashlib
from collections import Counter
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from magnetar.pipelines import Deletion, Pipeline
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.json_values import to_json
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.testing import run

pytestmark = pytest.mark.slow

CODE = "6F1C0D1E-0000-4000-8000-00000000000A"


def selected(expression, values, **options):
    pipeline = Pipeline("p")
    pipeline.sql(f"SELECT {expression} AS result FROM events", to="found", **options)
    return [row["result"] for row in run(pipeline, {"events": [{"v": value} for value in values]})["found"]]


def joining(type):
    pipeline = Pipeline("p")
    pipeline.table("users", key="id", columns={"id": type})
    pipeline.sql("SELECT (SELECT count(*) FROM users) AS n FROM clicks", to="found")
    return pipeline


@pytest.mark.parametrize("every", [None, "1 minute"])
def test_an_unsigned_128_bit_hash_is_not_negative(every):
    hashes = [[int.from_bytes(hashlib.md5(text.encode()).digest(), "little")] for text in "abcdef"]
    assert max(hashes) > [1 << 127]
    assert sorted(selected("[md5_number(v)]", "abcdef", every=every)) == sorted(hashes)


def test_the_end_of_a_day_does_not_become_its_start():
    times = ["00:00:00", "23:59:59.999999", None]
    assert selected("{'at': [v::TIME]}", times) == [{"at": [one]} for one in times]
    assert selected("v::TIME_NS", ["24:00:00"]) == ["24:00:00"]
    with pytest.raises(StepFailed, match=r"column result .* before 24:00:00"):
        selected("v::TIME", ["24:00:00"])


def test_the_declaration_that_an_error_suggests_can_be_copied():
    with pytest.raises(StepFailed, match=r'columns=\{"v": "DOUBLE"\}'):
        selected("v = 'free'", [1, "free"])


def test_the_error_for_half_an_emoji_names_the_field():
    with pytest.raises(ValueError, match="field 'tags' has text that is not valid Unicode"):
        to_json({"id": 1, "tags": ["\ud83d"]})


@pytest.mark.parametrize(
    ("type", "value", "key", "remaining"),
    [
        ("UUID", CODE, CODE, 0),
        ("UUID", CODE, {"id": CODE}, 0),
        ("DECIMAL(9,2)", "1.50", "1.50", 0),
        ("DOUBLE", 2.0, "2.0", 0),
        ("TIMESTAMPTZ", "2025-05-01T12:00:00+02:00", "2025-05-01T12:00:00+02:00", 0),
        ("TIMESTAMP_MS", 1746100800000, {"id": 1746100800000}, 0),
        ("TIMESTAMP_MS", 1746100800000, "9" * 15, 1),
        ("BIGINT", 7, "007", 1),
        ("VARCHAR", "7", '"7"', 1),
    ],
)
def test_the_key_of_a_deletion_is_read_with_the_type_of_the_key_column(type, value, key, remaining):
    rows = {"users": [{"id": value}, Deletion(key)], "clicks": [{"page": "a"}]}
    assert run(joining(type), rows) == {"found": [{"n": remaining}]}


def test_the_first_deletion_that_matches_no_row_is_reported():
    state, reports, topic = PipelineState(), [], "public/default/users"
    queries = Queries(joining("BIGINT"), state, ResultColumns(state, {}, reports.append))
    queries.learn(topic, [])
    queries.handle(topic, [InputRow(b'{"id": 4}', "4"), InputRow(b"", "4")])
    assert not reports
    queries.handle(topic, [InputRow(b'{"id": 4}', "user-4"), InputRow(b"", "user-4"), InputRow(b"", "user-5")])
    [report] = reports
    assert "the message key must be the value of its column id" in report


def test_keys_that_have_one_text_in_json_are_refused():
    pipeline = Pipeline("p")
    pipeline.each("events", to="found", name="f")(lambda row: {"all": [{1: "a", row["v"]: "b"}]})
    assert run(pipeline, {"events": [{"v": "2"}]}) == {"found": [{"all": [{"1": "a", "2": "b"}]}]}
    with pytest.raises(StepFailed, match="two keys"):
        run(pipeline, {"events": [{"v": "1"}]})
    for value in ("1", True):
        with pytest.raises(StepFailed, match="keys"):
            selected("map([to_json(1), to_json(v)], [1, 2])", [value])


def test_state_keeps_a_counter_and_a_time_zone():
    pipeline, first = Pipeline("p"), datetime(2025, 3, 28, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))

    @pipeline.each("events", to="found")
    def daily(row, state):
        state.setdefault("sold", Counter()).update(row)
        state["due"] = state.get("due", first) + timedelta(days=1)
        return dict(state)

    assert run(pipeline, {"events": [{"tea": 2}] * 3})["found"][-1] == {
        "sold": {"tea": 6},
        "due": "2025-03-31T00:30:00Z",
    }
