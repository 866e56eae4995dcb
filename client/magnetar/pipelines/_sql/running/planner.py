"""Turns a running query into a tree of operators.

DuckDB evaluates every expression. The operators only decide which rows DuckDB must see, and keep those rows by key.
Each part of the query that combines rows is divided into three:

1. A *feed*, which computes from each input row the columns that the operator needs.
2. The operator: `Grouping`, `Join`, or `Partitions` or one of its subclasses.
3. The rest of the query, which now reads the output of the operator, and is planned in the same way.

For example, `SELECT k, avg(x) FROM s WHERE x > 0 GROUP BY k` has the feed `SELECT k, x FROM s WHERE x > 0`, a grouping
that keeps a sum and a count for each k, and the rest `SELECT k, sum / count FROM grouping`.

Before a SELECT is divided, `join_order.py` moves equalities from WHERE into its joins, and `subqueries.py` turns its
subqueries into joins.

Operators are numbered in the order in which they are planned. Their state is stored under these numbers, so a change
of that order is a change of the stored format.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from magnetar.pipelines._model.columns import INDEX, OWN
from magnetar.pipelines._model.plan import query_text
from magnetar.pipelines._model.sql.names import resolved
from magnetar.pipelines._model.sql.row_by_row import row_by_row
from magnetar.pipelines._model.sql.running_forms import (
    RunningForms,
    has_windows,
    is_distinct,
    is_grouped,
    is_unnest,
    unsupported,
)
from magnetar.pipelines._model.sql.syntax import (
    Node,
    arguments,
    column,
    column_path,
    conjuncts,
    contains,
    expression,
    expression_text,
    fingerprint,
    integer,
    is_aggregate,
    is_subquery,
    is_window,
    leaves,
    named,
    nodes,
    rewritten,
    select,
    subquery,
    table,
)
from magnetar.pipelines._model.steps import SqlStep, TableInput
from magnetar.pipelines._sql.running.aggregates import Aggregates
from magnetar.pipelines._sql.running.grouping import Grouping
from magnetar.pipelines._sql.running.join_order import equalities, has_single_row, with_ordered_joins
from magnetar.pipelines._sql.running.joins import Join
from magnetar.pipelines._sql.running.neighbours import Neighbours, is_total, reach_of
from magnetar.pipelines._sql.running.operators import KEY, Context, Feed, KeyedOperator, Operator, Source
from magnetar.pipelines._sql.running.partitions import Partitions
from magnetar.pipelines._sql.running.subqueries import SubqueryJoins, is_self_contained, is_subquery_join
from magnetar.pipelines._sql.running.totals import Totals

_RANKS = ("row_number", "rank", "dense_rank", "rank_dense")

_UPPER_BOUNDS = {
    "COMPARE_LESSTHANOREQUALTO": ("left", "right", 0),
    "COMPARE_LESSTHAN": ("left", "right", -1),
    "COMPARE_EQUAL": ("left", "right", 0),
    "COMPARE_GREATERTHANOREQUALTO": ("right", "left", 0),
    "COMPARE_GREATERTHAN": ("right", "left", -1),
    "COMPARE_BETWEEN": ("input", "upper", 0),
}
"""For each comparison: the field of the value, the field of its limit, and what to add to get the highest value."""


class Plan(NamedTuple):
    """A planned query.

    Attributes:
        key: The result columns that identify a result, or None if the query does not show which they are.
        correlations: The columns of enclosing queries that subqueries read.
    """

    feed: Feed
    key: Sequence[str] | None
    operators: Sequence[KeyedOperator]
    sources: Sequence[Source]
    correlations: Sequence[str]

    def follows(self, topic: str) -> bool:
        """Returns whether the rows of a topic change the results. They do not if the query only looks them up."""
        return any(source.topic == topic for source in self.sources)


class _Part(NamedTuple):
    """A query or FROM clause that reads operators and combines no rows, and the expressions that identify a row."""

    tree: Node
    key: Sequence[Node] | None = None


def plan(context: Context, step: SqlStep, empty: Mapping[str, pa.Table], keys: Mapping[str, Sequence[str]]) -> Plan:
    """Plans the query of a step. Raises InvalidArgument or duckdb.Error.

    Args:
        empty: For each topic, a table without rows that has the topic's columns and INDEX.
        keys: For each table, its key columns, or an empty sequence if they are unknown.
    """
    planner = _Planner(context, step, empty, keys)
    try:
        part = planner.query(planner.forms.tree, {})
        feed = planner.feed(part.tree)
    except duckdb.BinderException as error:
        if not str(error).startswith("Binder Error: Referenced "):
            raise
        # The query is valid as a whole, so planning has separated a subquery from a column that it reads.
        raise unsupported(
            "LATERAL, or this reference from a subquery to the rows around it",
            "move the subquery to the select list, as in (SELECT count(*) FROM bids b WHERE b.lot = l.id), or keep the "
            "top rows of a join, as in FROM lots l JOIN bids b ON b.lot = l.id QUALIFY row_number() OVER (PARTITION BY "
            "l.id ORDER BY b.price DESC) = 1",
        ) from None
    key = None if part.key is None else [one["column_names"][-1] for one in part.key]
    operators = [one for one in planner.operators.values() if isinstance(one, KeyedOperator)]
    sources = [one for one in planner.operators.values() if isinstance(one, Source)]
    return Plan(feed, key, operators, sources, planner.correlations)


class _Planner:
    def __init__(
        self, context: Context, step: SqlStep, empty: Mapping[str, pa.Table], keys: Mapping[str, Sequence[str]]
    ) -> None:
        self._context, self._empty, self._table_keys = context, empty, keys
        self._inputs = {one.name.lower(): one for one in step.inputs}
        self.forms = RunningForms(step.query, {one.name.lower() for one in step.streams})
        self.operators: dict[str, Operator] = {}
        self._keys: dict[str, Sequence[Node] | None] = {}
        """The expressions that identify an output row of each operator."""
        self._numbers, self._subquery_numbers = count(), count()
        self.correlations: list[str] = []

    def _name(self) -> str:
        return f"{OWN}{next(self._numbers)}"

    def _add(self, operator: Operator, key: Sequence[Node] | None) -> Node:
        """Registers an operator, and returns the FROM clause that reads it."""
        self.operators[operator.name], self._keys[operator.name] = operator, key
        if not operator.is_changing:
            self.forms.streams.add(operator.name)
        return table(operator.name, operator.name)

    def feed(self, query: Node) -> Feed:
        """Returns the feed for a planned query."""
        names = [one["table_name"] for one in nodes(query) if one.get("type") == "BASE_TABLE"]
        drivers = [self.operators[name] for name in names if name in self.operators]
        return Feed(self._context, row_by_row(query_text(query), self.operators.__contains__), drivers)

    def query(self, query: Node, limits: Mapping[str, int], wanted: Collection[str] | None = None) -> _Part:
        """Plans a query.

        Args:
            limits: The highest value that the enclosing query accepts in some result columns.
            wanted: If set, it includes the lowercase names of all result columns that the enclosing query reads.
        """
        if query["type"] == "SET_OPERATION_NODE":
            return _Part({**query, "children": [self.query(one, {}).tree for one in query["children"]]})
        has_star = any(one["class"] == "STAR" for one in query["select_list"])
        if has_star and (is_distinct(query) or is_grouped(query)):
            raise unsupported("* with DISTINCT or GROUP BY", "name the columns, because new fields would split groups")
        is_plain = not self.forms.is_changing(query) and self._two_sided(query["from_table"]) is None
        query = resolved(query, self._context.names_of, is_plain=is_plain)
        if is_distinct(query):
            return self.query(_as_groups(query), {})
        if is_grouped(query):
            return self.query(self._grouped(query), limits)
        query = with_ordered_joins(query if is_plain else _pruned(query, wanted), self.forms)
        if subqueries := self._joined_subqueries(query):
            joins = SubqueryJoins(self._context, self.forms, query, self._subquery_numbers)
            query = joins.without(subqueries)
            self.correlations += joins.correlations
            return self.query(query, limits)
        if has_windows(query):
            return self.query(self._partitioned(query, limits), {})
        if (join := self._two_sided(query["from_table"])) is not None:
            return self.query(self._joined(query, join), {})
        source = self._source(query["from_table"], _limits(query["where_clause"]), _mentioned(query))
        is_one_to_one = not contains(query["select_list"], is_unnest)
        return _Part({**query, "from_table": source.tree}, _shown(source.key, query) if is_one_to_one else None)

    def _source(self, source: Node, limits: Mapping[str, int], wanted: Collection[str] | None) -> _Part:
        """Plans a FROM clause without a two-sided join. The keys of `limits` are fingerprints of expressions."""
        if source["type"] == "JOIN":
            side = self.forms.driving_side(source)
            assert side is not None
            return _Part({**source, side: self._source(source[side], limits, None).tree})
        alias, is_renamed = source["alias"], bool(source["column_name_alias"])
        if source["type"] == "SUBQUERY":
            inner = source["subquery"]["node"]
            prints = (
                {} if is_renamed else {name: fingerprint(column(alias, name)) for name in self._context.names_of(inner)}
            )
            highest = {name: limits[one] for name, one in prints.items() if one in limits}
            part = self.query(inner, highest, None if is_renamed else wanted)
            key = None if part.key is None or is_renamed else [column(alias, *one["column_names"]) for one in part.key]
            return _Part(subquery(part.tree, alias, source["column_name_alias"]), key)
        if source["table_name"] in self.operators:
            return _Part(source, self._keys[source["table_name"]])
        of = self._inputs[source["table_name"].lower()]
        is_table = isinstance(of, TableInput)
        found = self._add(Source(self._context, self._name(), of.topic, self._empty[of.topic], is_table=is_table), None)
        key = None if is_renamed else [column(alias, name) for name in self._table_keys.get(of.topic, ())] or None
        return _Part({**found, "alias": alias, "column_name_alias": source["column_name_alias"]}, key)

    def _joined_subqueries(self, query: Node) -> list[Node]:
        """Returns the subqueries of a SELECT that must become joins. A feed can only look up tables for a stream."""
        source, selected = query["from_table"], [query["select_list"], query["qualify"]]
        is_changing = self.forms.is_changing(source)
        if has_windows(query):  # WHERE is planned with the feed, and a comparison with OVER with the rest.
            calls = [one for one in nodes(selected, subqueries=False) if is_window(one)]
            lookups = [one for one in self._subqueries(calls) if not is_changing and not self.forms.reads_stream(one)]
            return [one for one in self._subqueries(selected) if one not in lookups and not contains(one, is_window)]
        found = self._subqueries([selected, query["where_clause"]])
        return found if is_changing or self._two_sided(source) or self.forms.reads_stream(found) else []

    def _subqueries(self, tree: Any) -> list[Node]:
        """Returns the subqueries of topics in some expressions."""
        found = filter(is_subquery, nodes(tree, subqueries=False))
        return [one for one in found if not self.forms.is_static(one["subquery"])]

    def _is_correlated(self, tree: Any) -> bool:
        return not all(is_self_contained(self._context, one["subquery"]["node"]) for one in self._subqueries(tree))

    # --- GROUP BY ---

    def _grouped(self, query: Node) -> Node:
        """Adds the operator for a query's groups, and returns the rest of the query."""
        name, groups = self._name(), query["group_expressions"]
        if query["aggregate_handling"] == "FORCE_AGGREGATES":
            plain = [
                one for one in query["select_list"] if not contains(one, lambda n: is_aggregate(n) or is_window(n))
            ]
            groups = [one for one in plain if contains(one, column_path) or self._is_correlated(one)]
        by_print = {fingerprint(one): one for one in groups}
        keys = {print: f"key{at}" for at, print in enumerate(by_print)}
        aggregates = Aggregates(name)

        def replace(node: Node) -> Node | None:
            if (key := keys.get(fingerprint(node))) is not None:
                return column(name, key)
            return aggregates.final(node) if is_aggregate(node) else None

        items, having, qualify = rewritten([query["select_list"], query["having"], query["qualify"]], replace)
        if self._is_correlated([items, having, qualify]):
            raise unsupported("a subquery that reads the columns of GROUP BY", "group the rows in a WITH clause")
        inputs = [*(named(one, keys[print]) for print, one in by_print.items()), *aggregates.inputs]
        feed = self.feed(self.query(select(inputs, query["from_table"], query["where_clause"]), {}).tree)
        grouping = Grouping(self._context, name, feed, [*keys.values()], aggregates.partials, aggregates.distinct)
        source = self._add(grouping, [column(name, key) for key in keys.values()])
        return {**select(items, source, having), "qualify": qualify}

    # --- OVER ---

    def _partitioned(self, query: Node, limits: Mapping[str, int]) -> Node:
        """Adds the operator for a query's functions with OVER, and returns the rest of the query."""
        name, own = self._name(), [query["select_list"], query["qualify"]]
        calls = {fingerprint(one): one for one in nodes(own, subqueries=False) if is_window(one)}
        first = next(iter(calls.values()))
        if len({frozenset(map(fingerprint, one["partitions"])) for one in calls.values()}) > 1:
            raise unsupported("different PARTITION BY clauses in one SELECT", "move one function to a subquery")
        bounds = _limits(query["qualify"])
        bounds |= {fingerprint(one): limits[one["alias"]] for one in query["select_list"] if one["alias"] in limits}
        top = bounds.get(fingerprint(first)) if len(calls) == 1 and first["function_name"] in _RANKS else None
        lifted = _Lifted(query["from_table"])
        outputs = {print: column(name, f"over{at}") for at, print in enumerate(calls)}
        items, where = rewritten(own, lambda one: outputs.get(fingerprint(one)) or lifted.reference(one, name))
        lifted_calls = lifted.rewrite(list(calls.values()))
        reach = reach_of(lifted_calls) if top is None else None
        functions = {
            f"over{at}": expression_text(_by_key(one, is_sorted=reach is not None))
            for at, one in enumerate(lifted_calls)
        }
        keys = [expression_text(one) for one in lifted.rewrite(first["partitions"])]
        part = self.query(select(lifted.items, query["from_table"], query["where_clause"]), {})
        feed = self.feed(part.tree)
        if not keys and top is None:
            raise unsupported(
                "OVER without PARTITION BY, except to keep the top rows",
                "each row would recompute all results; add PARTITION BY, or compute this where you read the results",
            )
        key = None if part.key is None else [column(name, *one["column_names"]) for one in part.key]
        if first["function_name"] == "row_number":
            rank = [] if top == 1 else [outputs[fingerprint(first)]]
            by_rank = [*lifted.rewrite(first["partitions"], name), *rank]
            key = by_rank if key is None or _shown(by_rank, {"select_list": items}) is not None else key
        given = self._context, name, feed, keys, functions
        if reach and any(map(is_total, lifted_calls)):
            return select(items, self._add(Totals(*given, reach, lifted_calls), key), where)
        return select(items, self._add(Neighbours(*given, reach) if reach else Partitions(*given, top), key), where)

    # --- joins ---

    def _two_sided(self, source: Node) -> Node | None:
        """Returns the outermost two-sided join of a FROM clause."""
        if source["type"] != "JOIN":
            return None
        side = self.forms.driving_side(source)
        return source if side is None else self._two_sided(source[side])

    def _joined(self, query: Node, join: Node) -> Node:
        """Adds the operator for a two-sided join, and returns the query with that operator in place of the join."""
        name, left, right = self._name(), _Lifted(join["left"]), _Lifted(join["right"])
        rest = {**query, "from_table": _without(query["from_table"], join, table(name, name))}
        rest = right.rewrite(left.rewrite(rest, name), name)
        pairs = [
            (expression_text(left.rewrite(first)), expression_text(right.rewrite(second)))
            for first, second in equalities(left.source, right.source, conjuncts(join["condition"]))
        ]
        is_keyed = pairs or has_single_row(left.source) or has_single_row(right.source)
        if not is_keyed or contains(join["condition"], is_subquery):
            raise unsupported(
                "a join of two topics or a correlated subquery without an equality, or a subquery in ON",
                "add a condition such as `a.id = b.id`, so that rows can be found by key",
            )
        condition = expression_text(right.rewrite(left.rewrite(join["condition"] or expression("true"))))
        parts = [self.query(select(side.items, side.source), {}) for side in (left, right)]
        feeds = self.feed(parts[0].tree), self.feed(parts[1].tree)
        if not pairs and self._context.ttl_us is not None and not all(one.is_changing for one in feeds):
            raise unsupported(
                "ttl= if it compares every row of a stream with one value",
                "these rows have no key that could expire; group them first, or leave out ttl=",
            )
        is_one_to_one, is_exact = is_subquery_join(join), len(pairs) == len(conjuncts(join["condition"]))
        operator = Join(self._context, name, feeds, join["join_type"], condition, pairs, is_exact=is_exact)
        key = parts[0].key if is_one_to_one else _join_key(join["join_type"], parts[0].key, parts[1].key, pairs)
        self._add(operator, None if key is None else [column(name, *one["column_names"]) for one in key])
        return dict(rest)


class _Lifted:
    """The columns of a FROM clause that an operator stores. The column `b.price` is stored under that whole name."""

    def __init__(self, source: Node) -> None:
        self.source = source
        self._aliases = {one["alias"].lower() for one in leaves(source)}
        self._items: dict[str, Node] = {}

    @property
    def items(self) -> list[Node]:
        return [named(one, name) for name, one in self._items.items()]

    def _owns(self, node: Node) -> bool:
        return len(path := column_path(node)) > 1 and path[0] in self._aliases

    def reference(self, node: Node, *operator: str) -> Node | None:
        """Stores the column that a node refers to, and returns the reference to the stored column."""
        if not self._owns(node):
            return None
        name = ".".join(column_path(node)).removeprefix(OWN)
        self._items.setdefault(name, node)
        return column(*operator, name)

    def rewrite(self, tree: Any, *operator: str) -> Any:
        return rewritten(tree, lambda one: self.reference(one, *operator))


def _join_key(
    type: str, left: Sequence[Node] | None, right: Sequence[Node] | None, pairs: Sequence[tuple[str, str]]
) -> Sequence[Node] | None:
    """Returns the columns that identify a row of a join, given those of its sides and the equalities between them."""
    for own, other, at, outer in ((left, right, 1, "LEFT"), (right, left, 0, "RIGHT")):
        has_one_partner = other is not None and {*map(expression_text, other)} <= {pair[at] for pair in pairs}
        if own is not None and has_one_partner and type in ("INNER", outer):
            return own
    return [*left, *right] if left is not None and right is not None and type == "INNER" else None


def _without(source: Node, join: Node, replacement: Node) -> Node:
    if source is join:
        return replacement
    sides = ("left", "right") if source["type"] == "JOIN" else ()
    return {**source, **{side: _without(source[side], join, replacement) for side in sides}}


def _mentioned(query: Node) -> set[str] | None:
    """Returns the lowercase names that a resolved SELECT uses outside FROM, or None if it may read any column."""
    found = list(nodes({**query, "from_table": None}))
    if any(one.get("class") in ("STAR", "POSITIONAL_REFERENCE", "SUBQUERY") for one in found):
        return None
    return {name for one in found for name in column_path(one)}


def _pruned(query: Node, wanted: Collection[str] | None) -> Node:
    """Returns a resolved SELECT with NULL in place of the plain columns that the enclosing query does not read.

    A join under it then stores only the other columns, and ignores the updates that change none of them.
    """
    if wanted is None or has_windows(query):
        return query
    unread = [bool(column_path(one)) and one["alias"].lower() not in wanted for one in query["select_list"]]
    pairs = zip(query["select_list"], unread, strict=True)
    return {**query, "select_list": [named(expression("NULL"), one["alias"]) if skip else one for one, skip in pairs]}


def _as_groups(query: Node) -> Node:
    """Rewrites SELECT DISTINCT as GROUP BY ALL."""
    items = query["select_list"]
    inner = {**query, "modifiers": [], "select_list": [named(one, f"value{at}") for at, one in enumerate(items)]}
    outer = [named(column(f"value{at}"), one["alias"]) for at, one in enumerate(items)]
    return {**select(outer, subquery(inner, "distinct_rows")), "aggregate_handling": "FORCE_AGGREGATES"}


def _by_key(call: Node, *, is_sorted: bool) -> Node:
    """Returns a function with OVER as `Partitions` takes it.

    Rows that tie in `row_number()` are ordered by arrival, in the direction of the first ORDER BY term. Otherwise, each
    computation could number them differently.

    Args:
        is_sorted: Whether the operator sorts the rows itself, as `Neighbours` does.
    """
    orders = [] if is_sorted else list(call["orders"])
    if is_sorted or (call["function_name"] == "row_number" and not arguments(call)):
        direction = orders[0]["type"] if orders else "ASCENDING"
        orders.append({"type": direction, "null_order": "ORDER_DEFAULT", "expression": column(INDEX)})
    return {**call, "partitions": [column(KEY)], "orders": orders}


def _limits(condition: Node | None) -> dict[str, int]:
    """Returns the highest value that a condition accepts for some expressions, by their fingerprints."""
    found = {}
    for one in conjuncts(condition):
        value, limit, offset = _UPPER_BOUNDS.get(one["type"], ("", "", 0))
        if value in one and (highest := integer(one[limit])) is not None:
            found[fingerprint(one[value])] = highest + offset
    return found


def _shown(key: Sequence[Node] | None, query: Node) -> list[Node] | None:
    """Returns references to the result columns that equal these expressions, or None if one is not selected."""
    names = {fingerprint(one): one["alias"] for one in reversed(query["select_list"])}
    if key is None or any(fingerprint(one) not in names for one in key):
        return None
    return [column(names[fingerprint(one)]) for one in key]
