"""Lakes get Parquet's data pages of version 1, whatever the default of the installed pyarrow is."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magnetar.pipelines import Iceberg, Parquet
from testing.tables import use_catalogue


@pytest.mark.parametrize("kind", [Iceberg, Parquet])
def test_booleans_have_the_plain_encoding_that_spark_needs_for_iceberg(kind, tmp_path, monkeypatch):
    use_catalogue(tmp_path, monkeypatch)
    sink = kind("lake.orders" if kind is Iceberg else tmp_path / "orders")
    sink.write("writer", 0, 2, pa.table({"paid": [True, False]}))
    [file] = tmp_path.rglob("*.parquet")
    assert "PLAIN" in pq.read_metadata(file).row_group(0).column(0).encodings
