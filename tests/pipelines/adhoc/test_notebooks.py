"""A table that is published is read back equal, also in a real Jupyter kernel."""

import asyncio
import math
import os
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from importlib.util import find_spec
from uuid import UUID, uuid4

import pyarrow as pa
import pytest

from magnetar.client import LATEST, InvalidArgument, MagnetarError, MessageTooLarge
from magnetar.client._schema.registry import Schemas
from magnetar.client.sync import connect
from magnetar.pipelines import read_table, write_table
from testing.forked_standalone import standalone
from testing.generated_frames import check_round_trips

pytestmark = pytest.mark.process

NOON = datetime(2025, 5, 1, 12, 0, 0, 123456)
COLUMNS = {
    "id": pa.array([1, 2, 3], pa.int32()),
    "large": pa.array([2**63 - 1, None, -(2**63)]),
    "unsigned": pa.array([2**64 - 1, 0, None], pa.uint64()),
    "single": pa.array([0.1, None, math.inf], pa.float32()),
    "double": pa.array([1.0, 5e-324, None]),
    "flag": pa.array([True, None, False]),
    "text": pa.array(["2025-05-01", "", None], pa.large_string()),
    "kind": pa.array(["b", None, "b"]).dictionary_encode(),
    "bytes": pa.array([b"\0\xff", b"", None]),
    "price": pa.array([Decimal("1.10"), None, Decimal("-12345678901234567890.01")], pa.decimal128(22, 2)),
    "day": pa.array([date(1, 1, 1), None, date(9999, 12, 31)]),
    "clock": pa.array([time(23, 59, 59, 1), None, time()]),
    "local": pa.array([NOON, None, datetime(1900, 1, 1)], pa.timestamp("ns")),
    "zoned": pa.array([NOON.replace(tzinfo=UTC), None, None], pa.timestamp("us", "Europe/Berlin")),
    "took": pa.array([timedelta(days=-1, microseconds=1), None, timedelta()]),
    "nothing": pa.nulls(3),
    "no number": pa.nulls(3, pa.int16()),
    "list": pa.array([[1, None], [], None], pa.list_(pa.int8())),
    "struct": pa.array([{"at": NOON, "tags": ["é"]}, None, {"at": None, "tags": None}]),
    "map": pa.array([[("a", 1.5)], [], None], pa.map_(pa.string(), pa.float64())),
}


@pytest.fixture(scope="module")
def address():
    with standalone() as found:
        yield found


@pytest.fixture(scope="module")
def client(address):
    with connect(address) as opened:
        yield opened


@pytest.fixture
def topic():
    return f"t{uuid4().hex}"


@pytest.mark.parametrize("rows", [3, 0])
def test_an_arrow_table_is_read_back_equal(client, topic, rows):
    table = pa.table(COLUMNS).slice(0, rows)
    assert write_table(topic, table, key="id", client=client) == rows
    found = read_table(topic, client=client)
    assert found.schema == table.schema
    assert [name for name in COLUMNS if found[name].to_pylist() != table[name].to_pylist()] == []
    with client.reader(topic, stop=LATEST, create=False) as reader:
        assert [message.key for message in reader] == ["1", "2", "3"][:rows]


def test_later_rows_replace_those_of_their_keys_and_nan_is_not_null(client, topic):
    write_table(topic, pa.table({"k": ["a", "b"], "x": [1.0, 2.0]}), key="k", client=client)
    write_table(topic, pa.table({"k": ["a", "c"], "x": [math.nan, None]}), key="k", client=client)
    found = read_table(topic, by_key=True, client=client).sort_by("k")
    assert str(found["x"].to_pylist()) == "[nan, 2.0, None]"


@pytest.mark.parametrize(
    ("columns", "problem"),
    [
        ({"k": [1, None]}, "key column has nulls"),
        ({"id": [1]}, "key must name a column"),
        ({"k": [1], "K": [2]}, "more than their case"),
        ({"k": [1], "at": pa.array([1], pa.timestamp("ns"))}, "round its times"),
        ({"k": [1], "span": pa.array([(1, 1, 1)], pa.month_day_nano_interval())}, "cannot be published unchanged"),
        ({"k": [1, 2], "due": [NOON.date(), NOON]}, "column due cannot be published unchanged.*row=`1`"),
        ({"k": [1], "opens": [[time(9, tzinfo=UTC)]]}, "column opens cannot be published unchanged"),
        ({"k": range(5000), "to": pa.array([0] * 4999 + [2**31 - 1], pa.date32())}, "JSON cannot hold"),
    ],
)
def test_a_table_that_would_change_is_refused_before_anything_is_sent(client, topic, columns, problem):
    with pytest.raises(InvalidArgument, match=problem):
        write_table(topic, columns, key="k", client=client)
    assert not any(topic in name for name in client.admin.topics.list())


def test_the_format_of_an_existing_topic_is_kept(client, topic):
    with client.producer(topic) as producer:
        producer.send(b'{"n": 1}')
    write_table(topic, pa.table({"n": [2]}), client=client)
    with client.reader(topic, stop=LATEST, create=False) as reader:
        assert [message.payload for message in reader][1] == b'{"n":2}'
    assert read_table(topic, client=client)["n"].to_pylist() == [1, 2]
    write_table(f"{topic}2", pa.table({"n": [2]}), client=client)
    with pytest.raises(MagnetarError, match="does not fit the type"):
        write_table(f"{topic}2", pa.table({"n": ["two"]}), client=client)
    client.admin.topics.delete(f"{topic}2")
    with pytest.raises(MagnetarError, match="cannot become the schema"):
        write_table(f"{topic}2", pa.table({"n": ["two"]}), client=client)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (pa.array(["x"]), pa.nulls(1, pa.float64())),
        (pa.array([1]), pa.nulls(1)),
        (pa.array([1.5]), pa.array([2])),
        (pa.array([2]), pa.array([1.5])),
        (pa.array([2**60 + 1]), pa.array([2.0, None])),
        (pa.array([Decimal("123.45")]), pa.array([Decimal("1.5")])),
        (pa.array([Decimal("123.4")]), pa.array([Decimal("1.567")])),
        (pa.array([1], pa.duration("s")), pa.array([2_000_000], pa.duration("us"))),
        (pa.array([1], pa.duration("us")), pa.array([2], pa.duration("s"))),
        (pa.array([[1.5]]), pa.array([[2]])),
        (pa.array([[1]]), pa.array([[]])),
        (pa.array([Decimal("1.5")], pa.decimal128(38, 1)), pa.array([Decimal("0.125")], pa.decimal128(38, 3))),
        (pa.array([[{"a": NOON}]]), pa.array([[]])),
        (pa.array([2**62]), pa.array([Decimal("1.5")])),
        (pa.array([[0.1, 16777217.0]]), pa.array([[0.5]], pa.list_(pa.float32()))),
        (pa.array([{"a": 0.1}]), pa.array([{"a": 0.5}], pa.struct([("a", pa.float32())]))),
    ],
)
def test_a_table_with_other_inferred_types_changes_no_value(client, topic, first, second):
    for column in (first, second):
        write_table(topic, pa.table({"x": column}), client=client)
    assert read_table(topic, client=client)["x"].to_pylist() == first.to_pylist() + second.to_pylist()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (pa.array(["x"]), pa.array([1.5])),
        (pa.array([["x"]]), pa.array([[1.5]])),
        (pa.array([2**60 + 1]), pa.array([1.5])),
        (pa.array([[NOON]]), pa.array([[NOON.replace(tzinfo=UTC)]])),
        (pa.array([Decimal("1.5")]), pa.array([0.25])),
        (pa.array([1], pa.duration("s")), pa.array([1], pa.duration("us"))),
        (pa.array([1]), pa.array([1], pa.duration("us"))),
        (pa.array([NOON]), pa.array([NOON], pa.timestamp("us", "Europe/Berlin"))),
    ],
)
def test_a_table_whose_types_would_change_earlier_rows_is_refused(client, topic, first, second):
    write_table(topic, pa.table({"x": first}), client=client)
    with pytest.raises(InvalidArgument, match="does not fit the type"):
        write_table(topic, pa.table({"x": second}), client=client)
    assert read_table(topic, client=client).equals(pa.table({"x": first}))


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (pa.array(["x"]), pa.nulls(1, pa.float64())),
        (pa.array([NOON]), pa.nulls(1)),
        (pa.array([1.5]), pa.array([2])),
        (pa.array([2]), pa.array([1.5])),
    ],
)
def test_a_call_that_another_overtakes_changes_none_of_its_values(client, topic, monkeypatch, is_new, first, second):
    async def overtaken(*arguments):
        monkeypatch.undo()
        await asyncio.to_thread(write_table, topic, pa.table({"x": first}), client=client)
        return await Schemas.register(*arguments)

    if not is_new:
        write_table(topic, pa.table({"n": [0]}), client=client)
    monkeypatch.setattr(Schemas, "register", overtaken)
    write_table(topic, pa.table({"x": second}), client=client)
    assert read_table(topic, client=client)["x"].to_pylist()[-2:] == first.to_pylist() + second.to_pylist()


@pytest.mark.parametrize("between", [{"text": pa.nulls(1, pa.float64())}, {"other": [1.5]}])
def test_a_table_that_replaces_a_deleted_topic_is_read_back_equal(client, topic, between):
    table = pa.table({"text": ["x"], "at": [NOON], "price": [Decimal("1.50")], "delay": [1.5]})
    for earlier in (table, table, pa.table(between)):
        write_table(topic, earlier, client=client)
        client.admin.topics.delete(topic)
    write_table(topic, table, client=client)
    assert read_table(topic, client=client).equals(table)


def test_tables_with_the_same_columns_have_one_version_of_the_schema(client, topic):
    for _ in range(2):
        write_table(topic, pa.table(COLUMNS), client=client)
    assert client.admin.schemas.describe(f"{topic}-value").versions == (1,)


def test_uuids_are_read_back_as_uuids(client, topic):
    table = pa.table({"id": pa.array([UUID(int=5).bytes, None], pa.uuid())})
    write_table(topic, table, client=client)
    assert read_table(topic, client=client).equals(table)


def test_a_key_stays_the_same_as_a_float_and_a_column_that_is_left_out_keeps_its_type(client, topic):
    write_table(topic, pa.table({"k": [1, 2], "at": [NOON, NOON]}), key="k", client=client)
    write_table(topic, pa.table({"k": [1.0]}), key="k", client=client)
    found = read_table(topic, by_key=True, client=client).sort_by("k")
    assert found.to_pydict() == {"k": [1, 2], "at": [None, NOON]}


def test_ordered_categories_keep_their_order_and_a_former_category_stays_as_text(client, topic):
    def sizes(*order):
        return pa.table({"size": pa.DictionaryArray.from_arrays([2, None, 0], list(order), ordered=True)})

    write_table(topic, sizes("small", "medium", "large"), client=client)
    assert read_table(topic, client=client).equals(sizes("small", "medium", "large"), check_metadata=True)
    write_table(topic, sizes("s", "m", "l"), client=client)
    assert read_table(topic, client=client).equals(pa.table({"size": ["large", None, "small", "l", None, "s"]}))


def test_a_polars_frame_is_read_back_equal(client, topic):
    polars = pytest.importorskip("polars")
    frame = polars.from_arrow(pa.table(COLUMNS).drop_columns(["map"]))
    write_table(topic, frame, key="id", client=client)
    found = polars.from_arrow(read_table(topic, client=client))
    assert (found.schema, found.to_dicts()) == (frame.schema, frame.to_dicts())


def test_a_row_that_is_too_large_or_a_key_of_another_type_is_refused_before_any_row_is_sent(client, topic):
    write_table(topic, {"k": [0], "text": ["a"]}, key="k", client=client)
    with pytest.raises(MessageTooLarge):
        write_table(topic, {"k": range(5000), "text": ["a"] * 4999 + ["a" * (6 << 20)]}, key="k", client=client)
    with pytest.raises(InvalidArgument, match="earlier keys would not match"):
        write_table(topic, {"k": [0, 0.5]}, key="k", client=client)
    assert len(read_table(topic, client=client)) == 1


def test_polars_categories_are_published_inside_lists_and_structs(client, topic):
    polars = pytest.importorskip("polars")
    sales = polars.DataFrame({"shop": [1, 1], "kind": polars.Series(["tea", "cake"], dtype=polars.Categorical)})
    frame = sales.group_by("shop").agg("kind", counts=polars.col("kind").value_counts())
    write_table(topic, frame, client=client)
    assert read_table(topic, client=client).to_pylist() == frame.to_dicts()


@pytest.mark.parametrize("seed", range(2 * int(os.environ.get("EXAMPLES_FACTOR", "1"))))
def test_generated_python_values_arrive_unchanged_or_are_refused(client, seed):
    polars = pytest.importorskip("polars")
    check_round_trips(client, dict, dict, seed)
    check_round_trips(client, polars.DataFrame, lambda frame: frame.to_dict(as_series=False), seed)


CELL = """
import pyarrow as pa
from magnetar.client.app import shared
from magnetar.pipelines import Pipeline, read_table, run_pipeline, write_table

write_table("sales", pa.table({"shop": ["a", "b", "a"], "price": [1, 2, 3]}), key="shop", client=shared())
pipeline = Pipeline("notebook")
pipeline.sql("SELECT shop, sum(price) AS spent FROM sales GROUP BY shop", to="totals")

@pipeline.each("sales", to="doubled")
def doubled(row):
    return {"price": 2 * row["price"]}

assert run_pipeline(pipeline) == 3
assert read_table("doubled")["price"].to_pylist() in ([2, 4, 6], [2, 6, 4], [4, 2, 6])
print(read_table("totals", by_key=True, client=shared()).sort_by("shop")["spent"].to_pylist())
"""


def test_a_notebook_without_widgets_writes_runs_a_pipeline_and_reads(address, tmp_path):
    kernels = pytest.importorskip("jupyter_client.manager")
    assert find_spec("ipywidgets") is None
    environment = {**os.environ, "MAGNETAR_SERVER": address, "IPYTHONDIR": str(tmp_path)}
    manager, printed = kernels.KernelManager(transport="ipc", ip=str(tmp_path / "k")), []
    manager.start_kernel(env=environment, cwd=str(tmp_path))
    kernel = manager.client()
    try:
        kernel.start_channels()
        kernel.wait_for_ready(60)
        reply = kernel.execute_interactive(CELL, timeout=60, output_hook=lambda one: printed.append(one["content"]))
    finally:
        kernel.stop_channels()
        manager.shutdown_kernel(now=True)
    assert reply["content"]["status"] == "ok", reply["content"].get("evalue")
    assert "".join(one["text"] for one in printed if one.get("name") == "stdout") == "[4, 2]\n"
