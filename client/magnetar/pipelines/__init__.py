"""Pipelines: exactly-once stream processing with Python functions and SQL, with state that survives restarts.

Example:
    pipeline = Pipeline("alerts")

    @pipeline.each("clicks", to="suspicious")
    def many_clicks(click, state):
        ...
"""

from importlib import import_module
from typing import TYPE_CHECKING

from magnetar.pipelines._model.deletions import Deletion
from magnetar.pipelines.pipeline import Pipeline

if TYPE_CHECKING:
    from magnetar.pipelines._adhoc.running import run_pipeline
    from magnetar.pipelines._adhoc.writing import write_table
    from magnetar.pipelines.mirror import PostgresMirror
    from magnetar.pipelines.reading import read_sql, read_table
    from magnetar.pipelines.sinks.delta import Delta
    from magnetar.pipelines.sinks.duckdb import DuckDB
    from magnetar.pipelines.sinks.iceberg import Iceberg
    from magnetar.pipelines.sinks.parquet import Parquet
    from magnetar.pipelines.sinks.postgres import Postgres
else:

    def __getattr__(name: str) -> object:
        """Imports a name on first use, because it needs pyarrow, which `magnetar.pipelines.dlt` and `spark` do not
        require."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        modules = {"PostgresMirror": "mirror", "read_sql": "reading", "read_table": "reading"}
        modules |= {"run_pipeline": "_adhoc.running", "write_table": "_adhoc.writing"}
        module = modules.get(name, f"sinks.{name.lower()}")
        return getattr(import_module(f"{__name__}.{module}"), name)


__all__ = [
    "Deletion",
    "Delta",
    "DuckDB",
    "Iceberg",
    "Parquet",
    "Pipeline",
    "Postgres",
    "PostgresMirror",
    "read_sql",
    "read_table",
    "run_pipeline",
    "write_table",
]
