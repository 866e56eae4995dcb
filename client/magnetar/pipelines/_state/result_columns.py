"""The columns and keys of results.

A column that a sink's table already has decides which values fit. Other columns are inferred from the results. The
types of both are kept in the state.

A value that does not fit its column is detected before its result is committed. The failure is then attributed to the
step's input row, and the step's `errors` setting decides what happens to that row.

Pure: this module does no I/O.
"""

import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.converters import to_array
from magnetar.pipelines._model.deletions import has_key, key_form, named_values, spelled
from magnetar.pipelines._model.evolution.mirrored import NEW_KEY, OPERATION
from magnetar.pipelines._model.evolution.versions import recast
from magnetar.pipelines._model.functions import InputRow, StepResult, step_result
from magnetar.pipelines._model.inference import Inference
from magnetar.pipelines._model.json_values import LongNumber, from_json, key_text, shown, to_json
from magnetar.pipelines._model.result_types import declared_type, has_nul, holding
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._model.table_columns import is_inferred, is_structured, may_widen, type_for
from magnetar.pipelines._model.value_types import (
    BLOB,
    BOOLEAN,
    DOUBLE,
    JSON,
    NULL,
    ValueType,
    arrow_type,
    is_number,
    merged,
    scalar_type,
    type_name,
)
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.first_results import expect_field
from magnetar.pipelines._state.store import PIPELINE, RESULT_COLUMNS, RESULT_KEYS, RESULTS, PipelineState
from magnetar.pipelines.sinks import DOCUMENT, JSON_TYPE, MISSING, MIXED, Sink, can_delete, key_columns
from magnetar.pipelines.sinks.column_types import Column, stored_type
from magnetar.pipelines.sinks.fitting import GENERATED, misfit
from magnetar.pipelines.sinks.lake_widening import WIDENING, with_full_precision

TABLE_COLUMNS = "table-columns"
"""The state space that lists, for each sink, the columns whose types come from the table instead of from results."""

DOCUMENT_COLUMNS = "document-columns"
"""The state space that lists, for each sink, the fields of its pending results that are marked as DOCUMENT."""

RETYPED_COLUMNS = "retyped-columns"
"""The state space that lists, for each sink, the decimal columns that the next write makes floating-point."""

KEY_FORMS = "key-forms"
"""The state space that lists, for each step and topic, the forms in which results have written their inputs' keys."""

MULTIPLIED = "multiplied/"
"""Precedes the name of a function in the key which says that it has returned several results for one row."""

FORMS_MAX = 1000
"""The number of different results from which the types of functions' results are inferred."""

_SAME, _OTHER = b"same", b"other"
"""The stored values that say whether all results of a step have had the same keys as their input messages."""


_STAND_INS = {"VARCHAR": "'unknown'", "BOOLEAN": "false", "DATE": "'1970-01-01'", "TIMESTAMP": "'1970-01-01'"}


class NullKey(ValueError):
    """A result has NULL in a key column of its sink. The text has the remedy, which is rarely to skip the row."""


class ResultColumns:
    """Checks results against their targets, and builds deletions.

    Args:
        report: Receives a line of text for each event that the operator should know about.
    """

    def __init__(
        self, state: PipelineState, sinks: Mapping[str, Sink], report: Callable[[str], None] = lambda _: None
    ) -> None:
        self.report = report
        self._state, self._sinks = state, sinks
        self._types: dict[str, dict[str, str]] = {
            name: json.loads(row.value) for name, row in state.rows(RESULT_COLUMNS).items()
        }
        self._tables: dict[str, dict[str, Column]] = {}
        """For each sink, the columns of its table that were not inferred from results, by their lower-case names."""
        self._stored: dict[str, dict[str, Column]] = {}
        """Like `_tables`, but with all columns."""
        self.dropped: dict[str, set[str]] = {}
        """For each target of a query on mirrored tables, the result columns that those tables have dropped."""
        self.forgotten: set[str] = set()
        """The sinks that were passed to `forget`. They have no former results."""
        self.replaced: Collection[str] = ()
        """The sinks whose rows are all being replaced by a rebuild."""
        self.from_debezium: set[str | None] = set()
        """The targets of the steps that have received messages of Debezium."""
        self.quotients: dict[str, set[str]] = {}
        """The columns of each sink in which a query returns quotients of decimals."""
        self.published: dict[str, dict[str, ValueType]] = {}
        """The types of the results that go to each topic, as far as this instance has seen them."""
        self._forms: set[tuple[object, ...]] = set()
        """The names and classes of the values for which `note_types` has already run."""
        self._binary: set[tuple[str, str]] = set()
        """The sinks and columns for which a query has returned bytes from the start."""
        self._binary_columns: dict[str, set[str]] = {}
        self._fixed: set[str] = set()
        self._reported: set[str] = set()

    def types(self, target: str) -> Mapping[str, str]:
        """Returns the DuckDB name of the type of each column of a sink."""
        return self._types.get(target, {})

    def documents(self, target: str) -> list[str]:
        """Returns the fields of a sink's results whose text is that of JSON documents."""
        return list(self._state.get_json(DOCUMENT_COLUMNS, target, []))

    def retyped(self, target: str) -> list[str]:
        """Returns the fields of a sink's results whose decimal columns become floating-point."""
        return list(self._state.get_json(RETYPED_COLUMNS, target, []))

    def _note_retyped(self, target: str, names: Collection[str]) -> None:
        self._state.update_json(RETYPED_COLUMNS, target, sorted({*names}) or None)

    def _may_retype(self, target: str, name: str) -> bool:
        """Returns whether a decimal column is one that the pipeline created, and whose values a rebuild replaces."""
        column = self._stored.get(target, {}).get(name.lower())
        is_own = column is not None and column.widens and self._table_column(target, name) is None
        return is_own and target in self.replaced and name not in key_columns(self._sinks[target].key)

    def report_once(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            self.report(text)

    def note_documents(self, target: str, names: Collection[str]) -> None:
        if target in self._sinks and not {*names} <= (known := {*self.documents(target)}):
            self._state.update_json(DOCUMENT_COLUMNS, target, sorted(known.union(names)))

    def note_types(self, step: EachStep, results: Sequence[Mapping[str, Any]]) -> None:
        """Records the types and the number of the results that a function has for one row, if they go to a topic."""
        if step.target is None or step.target in self._sinks:
            return
        if len(results) > 1 and not self.has_multiplied(step):
            self._state.put(PIPELINE, MULTIPLIED + step.name, StateRow(b"true"))
        for result in results:
            form = (step.target, *result, *map(type, result.values()))
            if form not in self._forms and len(self._forms) < FORMS_MAX:
                self._forms.add(form)
                types = self.published.setdefault(step.target, {})
                for name, value in result.items():
                    known = types.get(name, NULL)
                    found = Inference((), {}, lambda _path, _type: True).widened(known, value, str(name))
                    types[name] = merged(known, scalar_type(value)) if found == JSON else found

    def has_multiplied(self, step: EachStep) -> bool:
        return MULTIPLIED + step.name in self._state.rows(PIPELINE)

    def binary_columns(self, target: str) -> Collection[str]:
        """Returns the lower-case names of the columns of a sink's table that hold bytes or lists of bytes."""
        return self._binary_columns.get(target, ())

    def may_create(self, target: str, name: str) -> bool:
        """Returns whether a sink is known to lack a column. The results for a topic may reach any sink later."""
        sinks = [target] if target in self._sinks else self._sinks
        known = (one for one in sinks if one in self._stored or not hasattr(self._sinks[one], "columns"))
        return any(name.lower() not in self._stored.get(one, {}) for one in known)

    def _has_pending(self, target: str) -> bool:
        return bool(self._state.rows(RESULTS + target))

    def fix(self, target: str) -> None:
        """Records that the table exists. If the sink cannot widen columns, their types are fixed from now on."""
        if not self._widens(target):
            self._fixed.add(target)

    def _widens(self, target: str) -> bool:
        sink, columns = self._sinks[target], self._stored.get(target, {}).values()
        return sink.widens or (getattr(sink, "widens_own_tables", False) and all(one.widens for one in columns))

    def forget(self, target: str) -> None:
        """Forgets the columns of a dropped table, so that the current steps decide those of the new one."""
        self.forgotten.add(target)
        if self.types(target):
            self._keep(target, {})

    def use_table(self, target: str, columns: Sequence[Column]) -> None:
        """Checks the following results against the columns that the user or another pipeline created or changed."""
        listed = self._state.get_json(TABLE_COLUMNS, target, [])
        types, table = dict(self.types(target)), dict[str, Column]()
        names = {name.lower(): name for name in types}
        counts = Counter(column.name.lower() for column in columns)
        for column in columns:
            lower, type = column.name.lower(), type_for(column)
            known = arrow_type(types[names[lower]]) if lower in names else NULL
            if counts[lower] == 1 and (lower in listed or not is_inferred(column, known)):
                table[lower] = column
                is_widening = may_widen(column) and is_number(known)  # Pending results may need the wider type.
                if NULL not in (known, type) and not is_structured(known) and not is_widening:
                    types[names[lower]] = type_name(type)
        self._tables[target], self._stored[target] = table, {column.name.lower(): column for column in columns}
        self._binary_columns[target] = {
            one.name.lower() for one in columns if stored_type(one.type, {}) == BLOB or type_for(one) == pa.list_(BLOB)
        }
        if self.documents(target) and not self._has_pending(target):
            self._state.put(DOCUMENT_COLUMNS, target, None)  # The steps may have changed, and note theirs again.
        decimals = {column.name.lower() for column in columns if pa.types.is_decimal(column.type)}
        self._note_retyped(target, [name for name in self.retyped(target) if name.lower() in decimals])
        if sorted(table) != listed:
            self._state.update_json(TABLE_COLUMNS, target, sorted(table))
        if types:
            self._keep(target, types)

    def _table_column(self, target: str, name: str) -> Column | None:
        return self._tables.get(target, {}).get(str(name).lower())

    def declare(self, target: str, columns: Mapping[str, ValueType], *, strict: bool = True) -> None:
        """Declares the columns of a query's results. The type of a NULL column is inferred from its first value.

        Args:
            strict: Whether a column whose values could never fit the table's column is an error.

        Raises:
            InvalidArgument: The columns do not match the table's columns, or lack its key.
        """
        sink = self._sinks.get(target)
        if sink is None:
            return
        for key in key_columns(sink.key):
            if key not in columns:
                raise InvalidArgument(f"the results have no column {key}, which is the key of {target}")
        types = dict(self.types(target))
        for name, type in columns.items():
            known = arrow_type(types[name]) if name in types else NULL
            if self._has_new_form(target, name, known, type, is_starting=strict):
                known = NULL
            elif type == DOUBLE and pa.types.is_decimal(known) and self._may_retype(target, name):
                known = NULL
                self._note_retyped(target, [*self.retyped(target), name])
            found = declared_type(known, type, widens=target not in self._fixed)
            if known == NULL and not self._widens(target):
                found = with_full_precision(type)  # The source's column may grow, and this one cannot.
            column = self._table_column(target, name)
            if column and column.is_generated:
                if strict and type != NULL:
                    raise InvalidArgument(f"column {name} of {target} {GENERATED}")
                continue
            if column and NULL not in (type, type_for(column)):
                if not is_structured(type) and not (may_widen(column) and is_number(type)):
                    found = type_for(column) if known == NULL else known
            elif found is None and strict:
                raise InvalidArgument(
                    f"column {name} has type {types[name]} in the target, but the query returns {type_name(type)}: "
                    f"cast it, change the column's type in the table, or write to another table (target=`{target}`)"
                )
            if found is not None and found != known:
                types[name] = type_name(found)
        self._keep(target, types, is_declared=strict)

    def _has_new_form(self, target: str, name: str, known: ValueType, new: ValueType, *, is_starting: bool) -> bool:
        """Returns whether a column has changed between bytes, nested values and plain values. Raises InvalidArgument.

        Stored results are JSON, in which bytes look like text. They must be written with the type that they had.
        """
        if new == BLOB and (is_starting or known in (NULL, BLOB)):
            self._binary.add((target, name))
        if new in (known, NULL, JSON) or known in (NULL, JSON) or _form(known) == _form(new):
            return False
        if is_starting:
            column = self._stored.get(target, {}).get(name.lower())
            if column is None or _form(new) != _form(column.type, column.declared or ""):
                return False
            if (column.declared or "").lower() in ("json", "jsonb") and name not in self.documents(target):
                return False  # The column was created for nested values, and would turn others into JSON strings.
            if not self._has_pending(target):
                return True
        elif new != BLOB or (target, name) in self._binary:
            return False
        raise InvalidArgument(
            f"column {name} of the results has changed from {type_name(known)} to {type_name(new)}: change its type in "
            f"the table once the earlier results are written, and restart the pipeline (target=`{target}`)"
        )

    def with_floats(self, target: str, results: Sequence[Mapping[str, Any]]) -> Sequence[Mapping[str, Any]]:
        """Converts the quotients whose column is a DOUBLE. They are rounded already, so the column may round them."""
        names = [name for name in self.quotients.get(target, ()) if self.types(target).get(name) == "DOUBLE"]
        if not names:
            return results
        return [{**one, **{name: float(one[name]) for name in names if one.get(name) is not None}} for one in results]

    def check(self, target: str, results: Sequence[Mapping[str, Any]], *, defers: bool = False) -> None:
        """Adds and widens columns for these results.

        If a result does not fit, raises ValueError and leaves all columns unchanged.

        Args:
            defers: Whether to pass on a value that the sink will reject. This is used for the result of a window, which
                has no single input row that could become a dead letter. The sink writer then makes a dead letter of the
                result itself.
        """
        sink = self._sinks.get(target)
        if sink is None:
            return
        known = self.types(target)
        types, keys = dict(known), key_columns(sink.key)
        for result in results:
            for key in keys:
                if result.get(key) is None:
                    raise NullKey(
                        f"a result has no value in column {key}, which is the key of {target}: give such rows a key, "
                        f"as in coalesce({key}, {_STAND_INS.get(known.get(key, ''), '0')}) AS {key} with GROUP BY ALL, "
                        "or filter them out"
                    )
            for name, value in result.items():
                type = types.get(name)
                if value is None:
                    if type is None and (column := self._table_column(target, name)) and column.nullable:
                        # Add the column so that NULL is written. If it were omitted, it would get its default.
                        types[name] = type_name(type_for(column))
                elif not _is_plain(type, value):
                    try:
                        types[name] = self._holding(target, name, type, value)
                    except ValueError as error:
                        if defers and self._sink_checks(target, name, type, value):
                            continue
                        if target not in self.dropped:
                            raise
                        remedy = "change the column's type in the table and restart the pipeline, or use another table"
                        if getattr(sink, "widens_own_tables", False) and not self._widens(target):
                            remedy += f"; the table property {WIDENING}=true lets the pipeline widen numeric columns"
                        raise ValueError(f"{error}; {remedy}") from None
        if len(types) > len(known):
            _check_names(types)
        if not types:
            raise ValueError(f"a result for {target} needs at least one column with a value")
        self._keep(target, types)

    def _sink_checks(self, target: str, name: str, type: str | None, value: object) -> bool:
        """Returns whether a value that does not fit the type of its column can be left for the sink to check."""
        if type is None or target not in self._tables or is_structured(arrow_type(type)):
            return False
        are_numbers = is_number(arrow_type(type)) and is_number(scalar_type(value))
        return self._table_column(target, name) is not None or (are_numbers and target in self._fixed)

    def _holding(self, target: str, name: str, type: str | None, value: object) -> str:
        """Returns the type that the column needs to also hold this value. Raises ValueError if there is none."""
        if has_nul(value):
            raise ValueError(f"column {name} has text with a NUL character, which databases reject: {shown(value)}")
        known = NULL if type is None else arrow_type(type)
        if column := self._table_column(target, name):
            if target in self.from_debezium:
                _check_unit(target, column, value)
            found = _holding_in_table(target, column, known, value)
        else:
            found = holding(known, value, widens=target not in self._fixed)
        if found is None:
            has = (
                "has no type that can hold this value"
                if type is None
                else f"has type {type}, and this value does not fit"
            )
            raise ValueError(f"column {name} of {target} {has}: {shown(value)}")
        return type if type is not None and found == known else type_name(found)

    def _keep(self, target: str, types: dict[str, str], *, is_declared: bool = False) -> None:
        """Stores the types of a sink's columns. `is_declared` says whether they were known before any of the rows."""
        if types != self._types.get(target):
            for name in sorted(types.keys() - {*self.types(target), *key_columns(self._sinks[target].key)}):
                if not is_declared and (column := self._table_column(target, name)) and not column.nullable:
                    expect_field(self._state, target, name)
            self._types[target] = types
            self._state.update_json(RESULT_COLUMNS, target, types)

    # --- keys and deletions ---

    def key_columns(self, step: EachStep | SqlStep) -> tuple[str, ...]:
        sink = self._sinks.get(step.target or "")
        return key_columns(step.key if sink is None else sink.key)

    def _keys_of(self, step: EachStep | SqlStep) -> bytes | None:
        """Returns _SAME or _OTHER, or None if the step has had no results with its current target and key."""
        row = self._state.rows(RESULT_KEYS).get(step.name)
        return row.value if row is not None and row.properties == self._key_name(step) else None

    def _key_name(self, step: EachStep | SqlStep) -> str:
        return f"{step.target} {self.key_columns(step)}"

    def keeps_keys(self, step: EachStep | SqlStep) -> bool:
        """Returns whether the step has had results, and all of them had the keys of their messages."""
        return self._keys_of(step) == _SAME

    def compares_keys(self, step: EachStep | SqlStep) -> bool:
        """Returns whether `note_keys` needs to see the results of the step."""
        return bool(self.key_columns(step)) and self._keys_of(step) != _OTHER

    def note_keys(self, step: EachStep | SqlStep, key: str | bytes | None, results: Sequence[Any]) -> None:
        """Records whether the results of a row have the key of its message."""
        if key is not None and (columns := self.key_columns(step)) and (known := self._keys_of(step)) != _OTHER:
            found = _SAME if all(has_key(result, columns, key) for result in results) else _OTHER
            if found != known:
                self._state.put(RESULT_KEYS, step.name, StateRow(found, properties=self._key_name(step)))
            if found == _SAME and step.target not in self._sinks and (values := named_values(key, columns)):
                forms = {form for one in results if (form := key_form(one[columns[0]], values[columns[0]]))}
                if forms and not forms <= (noted := self._key_forms(step)):
                    row = StateRow(json.dumps(sorted(forms | noted)).encode(), properties=self._key_name(step))
                    self._state.put(KEY_FORMS, step.name, row)

    def _key_forms(self, step: EachStep | SqlStep) -> set[str]:
        row = self._state.rows(KEY_FORMS).get(step.name)
        return {*json.loads(row.value)} if row is not None and row.properties == self._key_name(step) else set()

    def _tombstones(self, step: EachStep | SqlStep, value: Any, row: InputRow) -> list[StepResult]:
        """Deletes a key in each form that results have had, because a topic compares keys as text."""
        others = {text for form in self._key_forms(step) if (text := spelled(value, form))} - {key_text(value)}
        return [self.deletion(step, key, row) for key in (key_text(value), *sorted(others))]

    def passed_on(self, step: EachStep | SqlStep, row: InputRow) -> list[StepResult]:
        """Returns the deletion that a step passes on for a deletion in its input, if there is one."""
        columns, sink = self.key_columns(step), self._sinks.get(step.target or "")
        if row.key is None or step.target is None:
            return []
        # The step has no key column. A function's results then keep the key of their input row, but a query's have no
        # key by default.
        if not columns:
            keeps_key = isinstance(step, EachStep) or step.keeps_key
            return [StepResult(b"", row.key, row.event_time_us)] if sink is None and keeps_key else []
        values, keys = named_values(row.key, columns), self._keys_of(step)
        if keys == _SAME or (keys is None and values is not None):
            with suppress(TypeError, ValueError):
                values = values or {columns[0]: self._key_value(step, columns[0], row.key)}
                if sink is None:
                    return self._tombstones(step, values[columns[0]], row)
                types = self.types(step.target)
                if OPERATION in row.properties:  # The type of the key may have changed since.
                    values = _recast_key(types, values)
                    if _is_same_key(types, values, named_values(row.properties.get(NEW_KEY), columns)):
                        return []  # The next row replaces this one, whereas a deletion could cascade to other rows.
                return [self.deletion(step, {name: _key_in(types.get(name), values[name]) for name in values}, row)]
        if step.name not in self._reported:
            self._reported.add(step.name)
            self.report(
                f"a deletion was not passed on, because the step's results are not known to have the keys of their "
                f"messages, or the target cannot delete that key (step=`{step.name}` {row.described})"
            )
        return []

    def _key_value(self, step: EachStep | SqlStep, column: str, key: str | bytes) -> Any:
        """Converts a message key to a value of the key column. Raises ValueError."""
        type = arrow_type(self.types(step.target or "").get(column, "VARCHAR"))
        return from_json(key) if isinstance(key, str) and (is_number(type) or type == BOOLEAN) else key

    def deletion(self, step: EachStep | SqlStep, key: Any, row: InputRow) -> StepResult:
        """Builds the result that deletes a key. For `key`, see `Deletion`. Raises TypeError or ValueError."""
        target, columns = step.target or "", self.key_columns(step)
        sink = self._sinks.get(target)
        if sink is None:
            value = key[columns[0]] if isinstance(key, dict) and key.keys() == {*columns} != set() else key
            found = row.key if value is None else key_text(value)
            if found is None:
                raise ValueError("a deletion needs a key, and the row has none: pass the key to Deletion()")
            return step_result(b"", found, row.event_time_us)
        if not can_delete(sink):
            raise ValueError(f"the target cannot delete rows: use a table with key= (target=`{target}`)")
        values = key if isinstance(key, dict) else {columns[0]: key}
        if values.keys() != {*columns}:
            raise ValueError(f"a deletion needs a value for each key column of {target} (key=`{', '.join(columns)}`)")
        self.check(target, [values])
        return step_result(b"", to_json(values), row.event_time_us)


def _form(type: ValueType, declared: str = "") -> str:
    is_nested = pa.types.is_nested(type) or declared.endswith("[]")
    return "nested" if is_nested else "bytes" if type == BLOB else "plain"


def _recast_key(types: Mapping[str, str], key: Mapping[str, Any]) -> dict[str, Any]:
    return {name: recast(arrow_type(types[name]), one) if name in types else one for name, one in key.items()}


def _is_same_key(types: Mapping[str, str], key: Mapping[str, Any], other: Mapping[str, Any] | None) -> bool:
    """Returns whether two keys are equal in columns of these types."""
    for name, value in _recast_key(types, other or {}).items():
        (first, second), failed = to_array(arrow_type(types.get(name, "JSON")), [key[name], value], name)
        if failed or first != second:
            return False
    return other is not None


def _key_in(type: str | None, value: object) -> object:
    """Returns a part of a deletion's key in a form that does not widen an integer column of this type.

    A deletion stores no value, so it must not change the type of the stored keys. Raises ValueError if the value is a
    float or decimal that no such column can hold. For a binary column, the key's hexadecimal text is decoded.
    """
    if type == "BLOB" and isinstance(value, str):
        return bytes.fromhex(value)
    if type != "BIGINT" or not isinstance(value, float | LongNumber):
        return value
    written = Decimal(str(value))
    if not written.is_finite() or not -(2**63) <= written < 2**63 or written != int(written):
        raise ValueError(f"the key is not a 64-bit integer: {shown(value)}")
    return int(written)


def _check_unit(target: str, column: Column, value: object) -> None:
    """Raises ValueError for an integer that PostgreSQL would take for seconds, whereas Debezium means microseconds."""
    items = value if isinstance(value, list) else [value]
    if (column.declared or "").startswith("interval") and any(isinstance(one, int) and one for one in items):
        raise ValueError(
            f"column {column.name} of {target} is an interval, which Debezium counts in microseconds: give the number "
            f"a unit, as in to_microseconds({column.name}), or set interval.handling.mode=string ({shown(value)})"
        )


def _holding_in_table(target: str, column: Column, known: ValueType, value: object) -> ValueType | None:
    """Like `holding`, for a column that the table defines. Raises ValueError if the column rejects the value."""
    if column.is_generated:
        raise ValueError(f"column {column.name} of {target} {GENERATED}")
    known = type_for(column) if known == NULL else known
    found = holding(known, value, widens=may_widen(column))
    if known != NULL and found is not None:
        return found  # The column may have narrower limits than its type. The sink checks those when it writes.
    plain = from_json(to_json(value).decode()) if isinstance(value, dict | list | tuple) else value
    if problem := misfit(column, bytes(plain) if isinstance(plain, bytearray) else plain):
        raise ValueError(f"column {column.name} of {target} {problem}")
    return found if type_for(column) == NULL or is_structured(known) else known


def to_table(
    types: Mapping[str, str], payloads: Sequence[bytes], *, marks: bool = False, documents: Collection[str] = ()
) -> pa.Table:
    """Converts results to a table with these columns. Times without a zone are in UTC.

    Args:
        marks: Whether fields are marked as MIXED, MISSING and DOCUMENT.
        documents: The fields to mark as DOCUMENT.
    """
    rows = [from_json(payload.decode()) for payload in payloads]
    fields, columns = [], []
    for name, type in types.items():
        values = [row.get(name) for row in rows]
        array, failed = to_array(arrow_type(type), values, name)
        if is_mixed := bool(failed) or _was_guessed(array.type, values):
            array = to_array(JSON, values, name)[0]  # The sink decides whether these values fit its column.
        metadata = dict(JSON_TYPE) if array.type == JSON else {}
        if marks and is_mixed:
            metadata[MIXED] = b""
        if marks and name in documents:
            metadata[DOCUMENT] = b""
        if marks and array.null_count and any(missing := bytes(name not in row for row in rows)):
            metadata[MISSING] = missing
        columns.append(array.storage if array.type == JSON else array)
        fields.append(pa.field(name, columns[-1].type, metadata=metadata or None))
    return pa.table(columns, schema=pa.schema(fields))


def _was_guessed(type: ValueType, values: Sequence[Any]) -> bool:
    """Returns whether `to_array` has rounded a number or taken it for a Unix time, as it does for input rows.

    Results have such values if their column got another type after they were checked.
    """
    if type == DOUBLE:
        return any(value.__class__ is LongNumber for value in values)
    return pa.types.is_timestamp(type) and not all(value is None or value.__class__ is str for value in values)


def _is_plain(type: str | None, value: Any) -> bool:
    """Fast path: returns whether the value obviously fits the type, as most values do."""
    kind = value.__class__
    if kind is str:
        return type == "VARCHAR" and "\0" not in value
    if kind is int:
        return type == "BIGINT" and -(1 << 63) <= value < 1 << 63
    return (kind is float and type == "DOUBLE") or (kind is bool and type == "BOOLEAN")


def _check_names(types: Mapping[str, str]) -> None:
    known: dict[str, str] = {}
    for name in types:
        if not isinstance(name, str) or not name or "\0" in name:
            raise ValueError(f"the name of a column must be non-empty text without NUL characters: {name!r}")
        if known.setdefault(name.lower(), name) != name:
            raise ValueError(f"the names of two columns differ only in case: {known[name.lower()]}, {name}")
