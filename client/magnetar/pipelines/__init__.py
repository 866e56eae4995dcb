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
    from magnetar.pipelines.sinks.delta import Delta
    from magnetar.pipelines.sinks.duckdb import DuckDB
    from magnetar.pipelines.sinks.iceberg import Iceberg
    from magnetar.pipelines.sinks.parquet import Parquet
    from magnetar.pipelines.sinks.postgres import Postgres
else:

    def __getattr__(name: str) -> object:
        """Imports a sink on first use. Sinks need pyarrow, which `magnetar.pipelines.dlt` and `spark` do not
        require."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.sinks.{name.lower()}"), name)


__all__ = ["Deletion", "Delta", "DuckDB", "Iceberg", "Parquet", "Pipeline", "Postgres"]
