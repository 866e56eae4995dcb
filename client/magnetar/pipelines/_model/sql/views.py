"""Views: named queries that other queries read like topics. A view becomes a WITH clause of the query that reads it.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

from collections.abc import Callable, Mapping

from magnetar.pipelines._model.plan import query_text, syntax_tree, tables_in
from magnetar.pipelines._model.sql.running_forms import is_grouped
from magnetar.pipelines._model.sql.syntax import Node, column, column_path, leaves

WindowColumns = Callable[[str], list[str]]
"""Returns the columns that windows add to the input with this name."""


def with_views(query: str, views: Mapping[str, str], added: WindowColumns = lambda _: []) -> str:
    """Returns a query that defines the views which it reads. `views` has their queries by lowercase name."""
    used = [name for name in map(str.lower, tables_in(query)) if name in views]
    if not used:
        return query
    tree = syntax_tree(query)
    [entry] = syntax_tree("WITH v AS NOT MATERIALIZED (SELECT 1) SELECT 1")["cte_map"]["map"]
    entries = []
    for name in used:
        text = with_views(query_text(_passing(views[name], views, added)[0]), views, added)
        entries.append({"key": name, "value": {**entry["value"], "query_node": syntax_tree(text)}})
    return query_text({**tree, "cte_map": {"map": [*entries, *tree["cte_map"]["map"]]}})


def _passing(query: str, views: Mapping[str, str], added: WindowColumns) -> tuple[Node, list[str]]:
    """Returns a view that also selects the window columns of its input, and the names of these columns.

    The columns are added only to a plain SELECT. Any other view has to select them explicitly.
    """
    tree = syntax_tree(query)
    if tree["type"] != "SELECT_NODE" or tree["cte_map"]["map"] or tree["modifiers"] or is_grouped(tree):
        return tree, []
    for leaf in (one for one in leaves(tree["from_table"]) if one["type"] == "BASE_TABLE"):
        name, alias = leaf["table_name"], leaf["alias"] or leaf["table_name"]
        if names := _passing(views[name.lower()], views, added)[1] if name.lower() in views else added(name):
            items = tree["select_list"]
            if any(one["class"] == "STAR" and one["relation_name"].lower() in ("", alias.lower()) for one in items):
                return tree, names
            own = {one["alias"].lower() or "".join(column_path(one)[-1:]) for one in items}
            return {**tree, "select_list": [*items, *(column(alias, one) for one in names if one not in own)]}, names
    return tree, []
