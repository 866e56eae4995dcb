"""Parses and prints a query, and finds the tables that it reads.

Pure: DuckDB only parses the query and does not run it.
"""

import json
import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

import duckdb

from magnetar.client.errors import InvalidArgument

_Node = dict[str, Any]

QUERY_BYTES_MAX = 100_000

_AGGREGATE_MACROS = frozenset(
    {"geomean", "geometric_mean", "wavg", "weighted_avg"}
    | {"json_group_array", "json_group_object", "json_group_structure"}
)
"""Aggregates that DuckDB lists as macros."""


def tables_in(query: str | _Node, defined: Iterable[str] = ()) -> list[str]:
    """Returns the table names that a query reads, excluding names that it defines itself. Raises InvalidArgument."""
    names: dict[str, str] = {}
    _read_tables(syntax_tree(query) if isinstance(query, str) else query, frozenset(defined), names)
    return list(names.values())


def syntax_tree(query: str) -> _Node:
    """Returns a query as DuckDB's parser represents it. Raises InvalidArgument."""
    return dict(_parsed(query)["statements"][0]["node"])


def query_text(query: _Node) -> str:
    """Returns the SQL for a syntax tree."""
    parsed = json.dumps({"error": False, "statements": [{"node": query}]})
    with _database().cursor() as connection:
        return str(connection.execute("SELECT json_deserialize_sql(?)", [parsed]).fetchall()[0][0])


@cache
def _database() -> duckdb.DuckDBPyConnection:
    """Opens a database that can access neither files nor the network."""
    return duckdb.connect(":memory:", config={"enable_external_access": False, "threads": 1})


def _parsed(query: str) -> _Node:
    if not isinstance(query, str) or len(query) > QUERY_BYTES_MAX:
        raise InvalidArgument(
            f"a query must be a string of at most {QUERY_BYTES_MAX} characters: type=`{type(query).__name__}`"
        )
    found = _serialized(query)
    if found["error"]:
        what = found["error_message"] + _with_quotes(query, int(found.get("position") or 0))
        if found.get("error_type") == "not implemented":
            what = "a query must be a SELECT statement"
        raise InvalidArgument(f"{what}: query=`{_shortened(query)}`")
    if len(found["statements"]) != 1:
        raise InvalidArgument(f"a query must be a single SELECT statement: statements=`{len(found['statements'])}`")
    return found


def _serialized(query: str) -> _Node:
    with _database().cursor() as connection:
        [[text]] = connection.execute("SELECT json_serialize_sql(?)", [query]).fetchall()
    found: _Node = json.loads(text)
    return found


def _with_quotes(query: str, position: int) -> str:
    """Returns a hint to quote the word at or just before this position, if it is a reserved word used as a name."""
    words = [word for word in re.finditer(r"\w+", query) if word.start() <= position]
    for word in words[:-3:-1]:
        if not _serialized(f'{query[: word.start()]}"{word[0]}"{query[word.end() :]}')["error"]:
            return f'; {word[0]} is reserved in SQL, so a column of this name is written "{word[0]}"'
    return ""


def _shortened(query: str) -> str:
    words = " ".join(query.split())
    return words if len(words) <= 100 else f"{words[:100]}..."


def _read_tables(node: Any, defined: frozenset[str], names: dict[str, str]) -> None:
    """Adds the tables that a node reads to `names`. `defined` has the CTE names, lowercase as DuckDB compares them."""
    if isinstance(node, list):
        for one in node:
            _read_tables(one, defined, names)
    if not isinstance(node, dict):
        return
    if node.get("type") == "BASE_TABLE" and node["table_name"].lower() not in defined:
        names.setdefault(node["table_name"].lower(), node["table_name"])
    if node.get("type") == "RECURSIVE_CTE_NODE":
        defined |= {node["cte_name"].lower()}
    for key, query in common_tables(node):
        _read_tables(query, defined, names)
        defined |= {key}
    for field, value in node.items():
        if field != "cte_map":
            _read_tables(value, defined, names)


def common_tables(node: _Node) -> Iterator[tuple[str, _Node]]:
    """Yields the lowercase name and the query of each `WITH name AS (query)`."""
    for one in (node.get("cte_map") or {}).get("map", ()):
        query = one["value"]["query_node"] if "query_node" in one["value"] else one["value"]["query"]["node"]
        yield one["key"].lower(), query


@cache
def aggregate_names() -> frozenset[str]:
    with _database().cursor() as connection:
        found = connection.execute(
            "SELECT function_name FROM duckdb_functions() GROUP BY ALL HAVING bool_and(function_type = 'aggregate')"
        ).fetchall()
    return _AGGREGATE_MACROS.union(name for (name,) in found)


@cache
def function_names() -> frozenset[str]:
    """Returns the names of DuckDB's own functions."""
    with _database().cursor() as connection:
        return frozenset(name for (name,) in connection.sql("SELECT function_name FROM duckdb_functions()").fetchall())
