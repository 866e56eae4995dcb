"""Orders inner joins along their equalities, so that `FROM a, b WHERE a.x = b.x` is planned like `a JOIN b ON ...`.

A FROM clause in which every two-sided join already has a key stays as it is written, because the stored state of a
query depends on the order of its joins. For the same reason, the order depends only on the text of the query.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator

from magnetar.pipelines._model.sql.running_forms import RunningForms, is_single_row
from magnetar.pipelines._model.sql.syntax import (
    Node,
    all_of,
    column_path,
    conjuncts,
    contains,
    fingerprint,
    is_subquery,
    joined,
    leaves,
    nodes,
)


def with_ordered_joins(query: Node, forms: RunningForms) -> Node:
    """Returns an equivalent SELECT whose joins have keys, as far as that is possible. Its names must be resolved."""
    if not _lacks_key(query["from_table"], forms):
        return query
    conditions = _implied(query["where_clause"])
    source = _ordered(query["from_table"], conditions, forms)
    return {**query, "from_table": source, "where_clause": all_of(conditions)}


def equalities(left: Node, right: Node, conditions: Iterable[Node]) -> Iterator[tuple[Node, Node]]:
    """Yields the left and the right operand of each condition that compares two FROM clauses with `=`."""
    for one in conditions:
        for first, second in (("left", "right"), ("right", "left")) if one["type"] == "COMPARE_EQUAL" else ():
            if _reads_only(one[first], left) and _reads_only(one[second], right):
                yield one[first], one[second]


def has_single_row(source: Node) -> bool:
    """Returns whether a FROM clause never has more than one row. A join with it needs no key."""
    return source["type"] == "SUBQUERY" and is_single_row(source["subquery"]["node"])


def _lacks_key(source: Node, forms: RunningForms) -> bool:
    if source["type"] != "JOIN":
        return False
    if (side := forms.driving_side(source)) is not None:
        return _lacks_key(source[side], forms)
    left, right = source["left"], source["right"]
    has_key = any(equalities(left, right, conjuncts(source["condition"])))
    return not has_key or _lacks_key(left, forms) or _lacks_key(right, forms)


def _ordered(source: Node, conditions: list[Node], forms: RunningForms) -> Node:
    """Orders a FROM clause whose rows must meet some conditions, and removes from the list those that it applies."""
    if source["type"] != "JOIN":
        return source
    if not _is_inner(source):
        # Filtering the optional side of an outer join would fill rows with NULL instead of removing them.
        kept = {"RIGHT": "right", "FULL": None}.get(source["join_type"], "left")
        sides = {side: _ordered(source[side], conditions if side == kept else [], forms) for side in ("left", "right")}
        return {**source, **sides, "condition": all_of(_implied(source["condition"]))}
    own: list[Node] = []
    found, *waiting = (_ordered(one, conditions, forms) for one in _inputs(source, own))
    while waiting:
        added = waiting.pop(_next(found, waiting, [*own, *conditions], forms))
        both = joined(found, "INNER", added, [])
        applied = [*(_take(own, both) if waiting else own), *_take(conditions, both)]
        found = joined(found, "INNER", added, applied)
    return found


def _is_inner(source: Node) -> bool:
    return source["type"] == "JOIN" and source["join_type"] == "INNER" and source["ref_type"] in ("CROSS", "REGULAR")


def _inputs(source: Node, conditions: list[Node]) -> list[Node]:
    """Returns the inputs of nested inner joins, and adds the conditions of these joins to the list."""
    if not _is_inner(source):
        return [source]
    conditions += _implied(source["condition"])
    return [*_inputs(source["left"], conditions), *_inputs(source["right"], conditions)]


def _next(found: Node, waiting: list[Node], conditions: list[Node], forms: RunningForms) -> int:
    """Returns the position of the input to join next."""
    for at, one in enumerate(waiting):
        if forms.is_static(one):  # It may read the inputs before it, as `unnest(tags)` does.
            if at == 0 or (one["type"] == "TABLE_FUNCTION" and _reads_only(one, found)):
                return at
        elif any(equalities(found, one, conditions)):
            return at
    return 0


def _take(conditions: list[Node], source: Node) -> list[Node]:
    """Removes and returns the conditions that a join of these inputs can evaluate."""
    taken = [one for one in conditions if _reads_only(one, source) and not contains(one, is_subquery)]
    conditions[:] = [one for one in conditions if one not in taken]
    return taken


def _reads_only(tree: Node, source: Node) -> bool:
    """Returns whether an expression reads columns, and only columns of this FROM clause."""
    read = {path[0] for one in nodes(tree) if len(path := column_path(one)) > 1}
    return bool(read) and read <= {one["alias"].lower() for one in leaves(source)}


def _implied(condition: Node | None) -> list[Node]:
    """Returns the parts of a condition, together with the equalities that all branches of an OR have in common."""
    found: dict[frozenset[str], Node] = {}
    for one in conjuncts(condition):
        if one["type"] == "CONJUNCTION_OR":
            first, *others = (_by_operands(_implied(branch)) for branch in one["children"])
            found |= {key: part for key, part in first.items() if all(key in other for other in others)}
    known = _by_operands(conjuncts(condition))
    return [*conjuncts(condition), *(one for key, one in found.items() if key not in known)]


def _by_operands(conditions: Iterable[Node]) -> dict[frozenset[str], Node]:
    """Returns the equalities among some conditions, under keys that are the same for `a = b` and `b = a`."""
    found = (one for one in conditions if one["type"] == "COMPARE_EQUAL")
    return {frozenset(fingerprint(one[side]) for side in ("left", "right")): one for one in found}
