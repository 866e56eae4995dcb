"""Programs whose annotations use names that only a type checker imports."""

from typing import TYPE_CHECKING

import pytest

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines import Pipeline
from magnetar.pipelines.sinks import Sink, can_delete, can_take_key
from magnetar.pipelines.testing import run

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def test_a_step_runs():
    pipeline = Pipeline("copies")

    @pipeline.each("orders", to="numbered")
    def number(row: Mapping[str, int], state: Mapping[str, int]) -> Mapping[str, int]:
        state["seen"] = state.get("seen", 0) + 1
        return {**row, "n": state["seen"]}

    assert run(pipeline, {"orders": [{"id": 7}]}) == {"numbered": [{"id": 7, "n": 1}]}


def test_a_sink_takes_deletions():
    class Table(Sink):
        key = None

        def __init__(self, key):
            self.key = key

        def write(self, rows: Sequence[dict], deleted: Sequence[dict] = ()): ...

    assert can_delete(Table("id"))
    assert can_take_key(Table(None))


def test_a_function_in_sql_is_refused_because_its_annotations_say_whether_it_takes_null():
    def length(items: Sequence[int] | None) -> int:
        return len(items or ())

    with pytest.raises(InvalidArgument, match=r"not under `if TYPE_CHECKING`.*undefined=`Sequence`"):
        Pipeline("lengths").function(name="how_many")(length)
