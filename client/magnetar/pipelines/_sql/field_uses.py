"""Finds queries that would lose the undeclared fields of a struct, or treat a value as its text."""

from collections.abc import Mapping

import duckdb
import pyarrow as pa

from magnetar.pipelines._model.columns import OWN, TopicColumns
from magnetar.pipelines._model.field_paths import path_text
from magnetar.pipelines._model.guards import Guard
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import BOOLEAN
from magnetar.pipelines._sql.opaque_fields import checked_guards
from magnetar.pipelines._sql.query_plans import QueryPlans, inputs_of


def guarded_fields(
    connection: duckdb.DuckDBPyConnection, step: SqlStep, columns: Mapping[str, TopicColumns], topic: str
) -> set[str | Guard]:
    """Returns what protects a topic's values from being changed by a query. Raises InvalidArgument if nothing can."""
    guards = checked_guards(connection, step.query, list(inputs_of(step, columns)), step.name)
    plans = QueryPlans(connection, step, columns, topic)
    return {*_whole_structs(plans, columns[topic]), *guards[topic]}


def _whole_structs(plans: QueryPlans, columns: TopicColumns) -> set[str]:
    """Returns the paths of the declared structs for which another field would change the query's results."""
    types = {
        field.path: (field.type, pa.struct([*field.type, (f"{OWN}other", BOOLEAN)]))
        for field in columns.nested_fields(declared=True)
        if pa.types.is_struct(field.type)
    }
    return set(map(path_text, plans.fields(types, lambda one: one.changes_results or one.revealing)))
