"""The columns of an existing table decide which results fit, and supply the values that results lack."""

import json
from datetime import date
from decimal import Decimal
from uuid import UUID

import duckdb
import pyarrow as pa
import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import Delta, Pipeline, Postgres
from magnetar.pipelines._model.functions import StepResult
from magnetar.pipelines._model.json_values import to_json
from magnetar.pipelines._model.value_types import BIGINT, VARCHAR
from magnetar.pipelines._runtime.sink_writer import SinkWriter
from magnetar.pipelines._state.outbox import add_results
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.sink_tables import TableWatch
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.sinks import SinkRejected
from testing.tables import FILES, postgres_table, use_catalogue

pytestmark = pytest.mark.slow

DATABASES = ["duckdb", pytest.param("postgres", marks=pytest.mark.system)]
ALL = [*DATABASES, "delta", "iceberg", "parquet"]


def watch_of(sink, state):
    pipeline = Pipeline("p")
    pipeline.sinks[sink.name] = sink
    return TableWatch(pipeline, sink.name, state, print)


class Target:
    """A table, and the state of a pipeline that writes to it."""

    def __init__(self, table, execute):
        self.table, self.execute, self.state = table, execute, PipelineState()

    async def run(self, *results, declared=None, writes=True):
        """Starts the pipeline, writes these results, and returns the reasons for those that were rejected."""
        sink, reasons = self.table.sink, []
        columns = ResultColumns(self.state, {sink.name: sink})
        watch = watch_of(sink, self.state)
        writer = SinkWriter(sink, "w", self.state, columns, print, watch, lambda: True, "dead")
        await writer.open(pytest.fail)
        if declared:
            columns.declare(sink.name, declared)
        for result in results:
            try:
                columns.check(sink.name, [result])
                add_results(self.state, sink.name, [StepResult(to_json(result), None, None)])
            except ValueError as error:
                reasons.append(str(error))
        while writes and writer.start(at_once=True):
            await writer.task
            assert not writer.is_unavailable
            writer.note_arrivals()
            reasons += [letter.properties["dead-letter.reason"] for letter in writer.take_dead_letters()]
        return reasons

    def column(self, name):
        return [row[name] for row in sorted(self.table.read(), key=lambda row: row["id"])]


@pytest.fixture
def key():
    return None


@pytest.fixture
def target(request, tmp_path, monkeypatch, key):
    def execute(statement):
        with duckdb.connect(str(tmp_path / "shop.duckdb")) as connection:
            connection.execute(statement)

    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        return Target(postgres_table(server, key), server.execute)
    use_catalogue(tmp_path, monkeypatch)
    return Target(FILES[request.param](tmp_path, key), execute)


def numbered(name, values, first=0):
    return [{"id": id, name: value} for id, value in enumerate(values, first)]


@pytest.mark.parametrize("target", ALL, indirect=True)
@pytest.mark.parametrize("step", [1, -1])
async def test_what_fits_depends_on_neither_earlier_results_nor_restarts(target, step):
    schema = pa.schema({"id": pa.int64(), "note": pa.string(), "price": pa.float64(), "ratio": pa.float32()})
    target.table.sink.write("other", 0, 1, schema.empty_table())
    notes, prices = [7, "00501", {"a": 1}, date(2026, 1, 2), Decimal("2.50")], [1, 2.5, Decimal("19.99"), "3", 4]
    fitting = [{**row, "price": price} for row, price in zip(numbered("note", notes), prices, strict=True)]
    results = [{"id": 9, "price": "free"}, *fitting, {"id": 9, "ratio": 0.123456789}][::step]
    reasons = await target.run(*results[:3]) + await target.run(*results[3:])
    assert sorted(reason.split()[1] for reason in reasons) == ["price", "ratio"]
    assert target.column("note") == ["7", "00501", '{"a": 1}', "2026-01-02", "2.5"]
    assert target.column("price") == [1, 2.5, 19.99, 3, 4]


@pytest.mark.parametrize("target", DATABASES, indirect=True)
async def test_a_column_that_the_user_has_changed_takes_other_values(target):
    assert len(await target.run(*numbered("zip", [10115, "N1"]))) == 1
    assert len(await target.run({"id": 1, "zip": "N1"})) == 1
    target.execute("ALTER TABLE orders ALTER zip TYPE text")
    assert not await target.run({"id": 1, "zip": "N1"}, declared={"zip": VARCHAR})
    assert not await target.run({"id": 2, "zip": 501}, declared={"zip": BIGINT})
    assert target.column("zip") == ["10115", "N1", "501"]


@pytest.mark.parametrize("target", [*DATABASES, "delta", "iceberg"], indirect=True)
@pytest.mark.parametrize("key", ["id"])
async def test_columns_that_a_sink_created_grow_without_a_restart(target):
    sink, rows = target.table.sink, []
    columns = ResultColumns(target.state, {sink.name: sink})
    watch = watch_of(sink, target.state)
    writer = SinkWriter(sink, "w", target.state, columns, print, watch, lambda: True)
    await writer.open(pytest.fail)
    for id, (type, total, weight) in enumerate(
        [((8, 2), "9.99", 3), ((12, 2), "1234567.89", 4), ((14, 4), "0.0001", 2.5)]
    ):
        columns.declare(sink.name, {"id": BIGINT, "total": pa.decimal128(*type)}, strict=not id)
        rows.append({"id": id, "total": Decimal(total), "weight": weight, "note": "a"})
        columns.check(sink.name, rows[-1:])
        add_results(target.state, sink.name, [StepResult(to_json(rows[-1]), None, None)])
        assert writer.start(at_once=True)
        await writer.task
        writer.note_arrivals()
        assert not writer.is_unavailable
        assert [Decimal(str(one)) for one in target.column("total")] == [row["total"] for row in rows]
    assert (target.column("weight"), [one.name for one in sink.columns("w")]) == ([3, 4, 2.5], list(rows[0]))
    assert sink.last("w") == 3


@pytest.mark.parametrize("target", ALL, indirect=True)
async def test_a_decimal_gets_more_digits_but_no_stored_integer_is_rounded(target):
    for digits, total in ((8, "9.99"), (12, "1234567.89")):
        row = {"id": digits, "total": Decimal(total), "n": 2**53 + 1}
        assert not await target.run(row, declared={"total": pa.decimal128(digits, 2)})
    assert len(await target.run({"id": 20, "n": 0.5})) == 1
    assert ([*map(str, target.column("total"))], target.column("n")) == (["9.99", "1234567.89"], [2**53 + 1] * 2)


async def test_a_delta_table_of_another_program_is_widened_only_once_it_has_the_property(tmp_path):
    from deltalake import DeltaTable, write_deltalake

    target = Target(FILES["delta"](tmp_path, None), None)
    uri = target.table.sink.name.partition(":")[2]
    write_deltalake(uri, pa.table({"id": [1], "day": [1], "n": [1]}), partition_by="day")
    assert len(await target.run({"id": 2, "n": 0.5})) == 1
    DeltaTable(uri).alter.set_table_properties({"magnetar.widen-columns": "true"}, raise_if_not_exists=False)
    assert not await target.run({"id": 2, "n": 0.5})
    assert (target.column("n"), DeltaTable(uri).metadata().partition_columns) == ([1, 0.5], ["day"])


@pytest.mark.parametrize("target", DATABASES, indirect=True)
async def test_a_column_that_another_pipeline_created_is_still_widened(target):
    target.table.sink.write("other", 0, 1, pa.table({"id": [0], "price": [1]}))
    assert not await target.run(*numbered("price", [2, 2.5], 1))
    assert target.column("price") == [1, 2, 2.5]


@pytest.mark.parametrize("target", ["duckdb"], indirect=True)
async def test_bytes_and_documents_keep_their_meaning(target):
    target.execute("CREATE TABLE orders (id int, photo BLOB, parts STRUCT(photo BLOB)[], extra JSON)")
    first = {"id": 0, "photo": b"\xff", "parts": [{"photo": b"\xff"}], "extra": '{"a": 1}'}
    assert len(await target.run({"id": 9, "photo": 1}, first, *numbered("extra", [{"a": 1}, "a", 3], 1))) == 1
    assert target.table.read()[0] == first
    assert target.column("extra") == ['{"a": 1}', '{"a": 1}', '"a"', "3"]


@pytest.mark.parametrize("target", DATABASES, indirect=True)
@pytest.mark.parametrize("key", [None, "id"])
async def test_a_missing_field_gets_the_default_and_a_null_does_not(target, key):
    target.execute(
        "CREATE SEQUENCE numbers; CREATE TABLE orders "
        "(id int PRIMARY KEY, state text DEFAULT 'new', number int NOT NULL DEFAULT nextval('numbers'))"
    )
    assert not await target.run({"id": 0, "state": None})
    [reason] = await target.run(
        {"id": 1}, {"id": 2, "state": "paid", "number": 70}, {"id": 3, "state": None}, {"id": 4, "number": None}
    )
    assert "number" in reason
    assert not await target.run(*([{"id": 5, "state": "replaced"}] if key else []), {"id": 5})
    assert target.column("state") == [None, "new", "paid", None, "new"]
    numbers = target.column("number")
    assert numbers.pop(2) == 70
    assert numbers == sorted(set(numbers))


@pytest.mark.parametrize("target", [*DATABASES, "delta"], indirect=True)
@pytest.mark.parametrize("key", ["id"])
async def test_a_null_replaces_a_stored_value_before_the_field_has_had_a_value(target):
    target.table.sink.write("other", 0, 1, pa.table({"id": [0], "note": ["a"], "photo": [b"a"]}))
    assert not await target.run(row := {"id": 0, "note": None, "photo": None})
    assert target.table.read() == [row]
    assert not await target.run({"id": 0, "note": "b", "photo": b"b"})


@pytest.mark.system
@pytest.mark.parametrize("target", ["postgres"], indirect=True)
async def test_identity_columns_and_domains_have_defaults_too(target):
    target.execute(
        "CREATE DOMAIN unit AS char(3) NOT NULL DEFAULT 'EUR'",
        'CREATE TABLE orders (id int, "No" int GENERATED BY DEFAULT AS IDENTITY, unit unit)',
    )
    assert not await target.run({"id": 0, "No": 70, "unit": "USD"}, {"id": 1})
    assert (target.column("No"), target.column("unit")) == ([70, 1], ["USD", "EUR"])


@pytest.mark.parametrize("target", ["iceberg"], indirect=True)
@pytest.mark.parametrize("key", ["id"])
async def test_a_missing_field_gets_the_write_default_of_an_iceberg_column(target):
    from pyiceberg import types
    from pyiceberg.catalog import load_catalog

    await target.run({"id": 0})
    with load_catalog().load_table("shop.orders").update_schema() as schema:
        schema.add_column("state", types.StringType(), default_value="new")
        schema.add_column("day", types.DateType(), required=True, default_value=date(2026, 1, 2))
        schema.add_column("code", types.UUIDType(), default_value=UUID(int=1))
    assert not await target.run({"id": 1}, {"id": 2, "state": "paid"}, {"id": 3, "state": None})
    assert target.column("state")[1:] == ["new", "paid", None]
    assert (target.column("day")[1], str(target.column("code")[1])) == (date(2026, 1, 2), str(UUID(int=1)))


@pytest.mark.parametrize("target", ["duckdb"], indirect=True)
@pytest.mark.parametrize("key", ["id"])
async def test_a_value_for_a_generated_column_does_not_block_other_results(target):
    target.execute("CREATE TABLE Orders (id int, twice AS (id * 2), size ENUM('s'))")
    with pytest.raises(InvalidArgument, match=r"column twice .* is a generated column"):
        await target.run(declared={"id": BIGINT, "twice": BIGINT})
    first, second = await target.run(*numbered("twice", [None, 9]), {"id": 2}, {"id": 3, "size": "xl"})
    assert "is a generated column" in first
    assert second.endswith("column size")
    assert target.column("twice") == [0, 4]


KEEPING = [pytest.param("postgres", marks=pytest.mark.system), "delta"]
STORED = [{"id": id, "note": "stored", "never": "stored"} for id in range(2)]
RESULTS = [{"id": 0}, {"id": 1, "note": "new"}]


@pytest.mark.parametrize("target", [*DATABASES, "delta", "iceberg"], indirect=True)
@pytest.mark.parametrize("key", ["id"])
@pytest.mark.parametrize(("step", "split", "declared"), [(1, 0, None), (-1, 1, None), (1, 1, {"note": VARCHAR})])
async def test_a_result_resets_a_column_that_an_earlier_or_later_result_has(target, step, split, declared):
    target.table.sink.write("other", 0, 1, pa.Table.from_pylist(STORED))
    for some in (RESULTS[::step][:split], RESULTS[::step][split:]):
        assert not await target.run(*some, declared=declared and {"id": BIGINT, **declared})
    assert target.column("note") == [None, "new"]
    keeps = target.table.sink.name.startswith(("delta", "postgres"))
    assert target.column("never") == ["stored" if keeps else None] * 2


@pytest.mark.parametrize("target", KEEPING, indirect=True)
@pytest.mark.parametrize("key", ["id"])
async def test_a_column_whose_values_were_kept_is_not_written_until_the_user_decides(target):
    sink = target.table.sink
    sink.write("other", 0, 1, pa.Table.from_pylist(STORED))
    assert not await target.run(RESULTS[0])
    with pytest.raises(SinkRejected, match=r'field note.*replace=\["note"\]'):
        await target.run(RESULTS[1])
    assert target.column("note") == ["stored", "stored"]
    target.table.sink = replacing(sink, "NOTE")
    assert not await target.run()
    assert target.column("note") == ["stored", "new"]
    target.table.sink.write("after a reset", 0, 1, pa.table({"id": [0]}))
    assert (target.column("note"), target.column("never")) == ([None, "new"], ["stored"] * 2)
    with pytest.raises(SinkRejected, match="no column nope"):
        replacing(sink, "nope").write("w2", 0, 1, pa.table({"id": [0]}))


def replacing(sink, *names):
    if isinstance(sink, Delta):
        return Delta(sink._uri, "id", replace=names)
    return Postgres(sink._dsn, "orders", "id", replace=names)


@pytest.mark.parametrize("target", KEEPING, indirect=True)
@pytest.mark.parametrize("key", ["id"])
async def test_a_late_field_is_accepted_if_no_replaced_row_has_kept_a_value(target):
    sink = target.table.sink
    if isinstance(sink, Postgres):
        target.execute("CREATE TABLE orders (id bigint PRIMARY KEY, note text, state varchar(5) DEFAULT 'new')")
    sink.write("other", 0, 1, pa.table({"id": [0, 1, 2], "note": [None, "stored", "stored"]}))
    sink.write("w", 0, 4, pa.table({"id": [0, 2, 2, 3]}), [False, True, False, False])
    sink.write("w", 4, 5, pa.table({"id": [3], "note": ["new"], "state": ["paid"]}))
    assert target.column("note") == [None, "stored", None, "new"]


@pytest.mark.parametrize("arguments", [{"key": "id", "replace": "note"}, {"replace": ["note"]}])
def test_replace_takes_a_list_and_needs_a_key(arguments):
    with pytest.raises(InvalidArgument, match="replace"):
        Delta("lake", **arguments)


PARSED = {
    "price": (["(1.50,EUR)", '(1,"a""),")', "(,)"], ["(1.005,EUR)", '(1,"EURO  ")']),
    "price[]": (['{"(1.5,EUR)",NULL}', ["(2,EUR)"]], ['{"(1.005,EUR)"}', ["(1.005,EUR)"]]),
    "visit": (
        ['("(1.5,EUR)","Jan 2 2026",2026-01-02 12:00:00Z,0.1,t)'],
        ['("(1.005,EUR)",,,,)', "(,2026-01-02 12:00,,,)", "(,,2026-01-02 12:00:00.5,,)", "(,,,0.123456789,)"],
    ),
    "seg": (["1.5 .. 2.5", "5(+-)0.3"], ["1.23456789"]),
    "cube": (["(1.5, 0.30000000000000004)", "1e3"], ["(0.12345678901234567891)"]),
    "point": (["1.50,2"], ["(9007199254740993,0)"]),
    "oid": (["4294967295", 7], ["-1", -1]),
    "jsonb": (['{"a": {"a": 1}}'], ['{"a": 1, "a": 2}', '[{"b": {"a": 1, "a": 1}}]']),
    "isbn13": (["9780393040029", "0-393-04002-X"], []),
    "hstore": (["a=>1.005, b=>1"], []),
    "tsvector": (["a:16383A 'port:20000':2 20000"], ["a:1,20000", " ".join(f"a:{at}" for at in range(1, 258))]),
    "bits4": (["0.1", "1.500000000000", "3e38", "0"], ["0.123456789", "16777217"]),
    "bits8": (["0.30000000000000004"], ["0.12345678901234567891", "9007199254740993"]),
    "geometry": (["POINT(0.1 0.10000000000000001)", "0101000000000000000000F03F"], ["POINT(9007199254740993 0)"]),
    "inet": (["10.0.0.1", "2001:0db8::0001"], []),
    "daterange": (["[2026-01-01,2026-01-02]", "empty", "(,)"], ["[2026-01-01 12:00,)"]),
    "tsmultirange": (['{[2026-01-01,2026-01-02), ["2026-02-01 12:00Z",)}'], ["{[2026-01-01 12:00+02,)}"]),
    "real[]": (["{0.1,NaN}", [0.1, 0.5]], ["{0.123456789}"]),
}
"""For each type, the values that fit and the values that PostgreSQL would change."""


def base_type(name, parsed_as, printed_as):
    """Returns the statements for a type like those of extensions. A float that is printed as an integer is binary."""
    return [
        f"CREATE TYPE {name}",
        f"CREATE FUNCTION {name}_in(cstring) RETURNS {name} LANGUAGE internal STRICT AS '{parsed_as}in'",
        f"CREATE FUNCTION {name}_out({name}) RETURNS cstring LANGUAGE internal STRICT AS '{printed_as}out'",
        f"CREATE TYPE {name} (INPUT = {name}_in, OUTPUT = {name}_out, LIKE = {parsed_as})",
    ]


@pytest.mark.system
@pytest.mark.parametrize("target", ["postgres"], indirect=True)
async def test_postgres_does_not_round_the_parts_of_composite_and_extension_types(target):
    target.execute(
        *(f"CREATE EXTENSION {name}" for name in ("seg", "cube", "isn", "hstore")),
        *base_type("bits4", "float4", "int4"),
        *base_type("bits8", "float8", "int8"),
        *base_type("geometry", "text", "bytea"),
        "CREATE DOMAIN cents AS numeric(9,2)",
        "CREATE TYPE price AS (amount cents, unit varchar(4))",
        "CREATE TYPE visit AS (paid price, day date, seen timestamp(0), ratio real, is_new boolean)",
        f"CREATE TABLE orders (id int, {', '.join(f'c{at} {type}' for at, type in enumerate(PARSED))})",
    )
    for at, (fitting, changed) in enumerate(PARSED.values()):
        assert await target.run(*numbered(f"c{at}", fitting)) == []
        reasons = await target.run(*numbered(f"c{at}", changed)) if changed else []
        assert [reason.split()[:2] for reason in reasons] == [["column", f"c{at}"]] * len(changed)
    assert len(target.table.read()) == sum(len(fitting) for fitting, _ in PARSED.values())


@pytest.mark.parametrize("target", DATABASES, indirect=True)
@pytest.mark.parametrize("split", [0, 1])
async def test_a_later_value_does_not_change_what_a_null_in_a_required_column_means(target, split):
    target.execute("CREATE TABLE orders (id int, state text NOT NULL DEFAULT 'new')")
    results = numbered("state", [None, "paid", None])
    assert len(await target.run(*results[:split]) + await target.run(*results[split:])) == 1
    assert target.column("state") == ["new", "paid"]


@pytest.mark.parametrize("target", DATABASES, indirect=True)
@pytest.mark.parametrize("key", ["id"])
@pytest.mark.parametrize("size", [1, 6])
def test_the_collation_of_the_table_decides_which_keys_are_equal(target, size):
    sink = target.table.sink
    if sink.name.startswith("postgres"):
        target.execute("CREATE COLLATION nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
    target.execute("CREATE TABLE orders (id text COLLATE nocase PRIMARY KEY, n int)")
    rows = pa.table({"id": ["ann", "bob", "Ann", "BOB", "CY", "cy"], "n": range(6)})
    deleted = [False, False, False, True, True, False]
    for at in range(0, len(rows), size):
        sink.write("w", at, at + size, rows.slice(at, size), deleted[at : at + size])
    assert (target.column("id"), target.column("n")) == (["Ann", "cy"], [2, 5])


@pytest.mark.parametrize("target", ["duckdb", "delta", "iceberg", "parquet"], indirect=True)
@pytest.mark.parametrize(("key", "split"), [(None, 0), ("id", 2)])
async def test_an_existing_struct_gains_the_new_fields_of_a_function(target, split):
    target.table.sink.write("other", 0, 1, pa.table({"id": [0], "buyer": [{"name": "a", "pets": [{"age": 1}]}]}))
    wider = {"name": "b", "pets": [{"age": 2, "kind": "cat"}], "visits": 3, "score": 0.1}
    results = numbered("buyer", [wider | {"unset": None}, {"visits": 0.5}, {"": 1}, {"NAME": "c", "tags": [1]}], 1)
    results.insert(0, {"id": 9, "buyer": {"visits": True, "pets": "none"}})  # A rejected row decides no type.
    assert len(await target.run(*results[:split]) + await target.run(*results[split:])) == 3
    first, second, third = target.column("buyer")
    assert first == dict.fromkeys(second) | {"name": "a", "pets": [{"age": 1, "kind": None}]}
    assert second == wider | {"tags": None}
    assert (third["name"], json.loads(third["tags"])) == ("c", [1])


@pytest.mark.parametrize("target", ["duckdb"], indirect=True)
@pytest.mark.parametrize("key", ["n"])
@pytest.mark.parametrize(("type", "lowest"), [("HUGEINT", -(1 << 127)), ("UHUGEINT", 0)])
async def test_a_128_bit_column_takes_its_whole_range(target, type, lowest):
    target.execute(f"CREATE TABLE orders (id int, n {type}, digits AS (n::VARCHAR))")
    highest = lowest + (1 << 128) - 1
    results = numbered("n", [lowest, highest, "7", 7.0, lowest - 1, highest + 1, 0.5, "0.5"])
    assert len(await target.run(*results, declared={"n": BIGINT} if lowest else None)) == 4
    assert target.column("digits") == [str(lowest), str(highest), "7"]


@pytest.mark.parametrize("target", [*DATABASES, "delta", "iceberg"], indirect=True)
@pytest.mark.parametrize(
    ("stored", "fits"), [("9" + "0" * 33, True), ("-1" + "0" * 34, False)], ids=["fits", "too-large"]
)
async def test_a_sum_gets_more_decimal_places_if_the_stored_sums_leave_room(target, stored, fits):
    totals = [Decimal(stored), Decimal("0.0001")]
    for scale, total in zip((2, 4), totals, strict=True):
        declared = {"id": BIGINT, "total": pa.decimal128(38, scale)}
        reasons = await target.run({"id": scale, "total": total}, declared=declared)
    assert bool(reasons) != fits
    assert [Decimal(str(one)) for one in target.column("total")] == (totals if fits else totals[:1])
