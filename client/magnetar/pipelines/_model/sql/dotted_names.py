"""Resolves table names with dots, such as `shop.public.orders`, which refer to mirrored tables.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

from collections.abc import Callable

from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import nodes


def without_dotted_names(query: str, name_of: Callable[[str], str]) -> str:
    """Returns a query in which `name_of` has replaced each dotted name. Its last part becomes the alias."""
    tree = syntax_tree(query)
    dotted = [one for one in nodes(tree) if one.get("type") == "BASE_TABLE" and one["schema_name"]]
    for one in dotted:
        name = name_of(".".join(one["qualified_name"]["path"]))
        one["alias"] = one["alias"] or one["table_name"]
        one.update(catalog_name="", schema_name="", table_name=name, qualified_name={"path": [name]})
    return query_text(tree) if dotted else query
