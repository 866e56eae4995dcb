"""Prepares the text of an ad hoc query: finds its topics and the message columns that it names.

Message columns, such as `_offset`, behave like hidden columns: a query can name them, but `*` leaves them out.

Pure: DuckDB only parses the query and does not run it.
"""

import re
from collections.abc import Collection

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.plan import query_text, syntax_tree, tables_in
from magnetar.pipelines._model.sql.row_by_row import row_by_row
from magnetar.pipelines._model.sql.syntax import nodes
from magnetar.pipelines._model.sql.tumble import without_tumble


class Statement:
    """A parsed query.

    Attributes:
        text: The query, in which a name with dots, such as `shop.public.items`, has become one table name.
        tables: The names of the tables that the query reads.
        names: The lowercase column names that occur in the query.
        describes: Whether the query asks for columns instead of rows, as DESCRIBE does.
        summarizes: Whether the query has SUMMARIZE.
    """

    def __init__(self, query: str) -> None:
        """Raises InvalidArgument if the query is not a single SELECT statement."""
        try:
            tree = syntax_tree(query := without_tumble(query))
        except InvalidArgument as error:
            if unquoted := re.search(r"(?i)\b(?:FROM|JOIN)\s+([\w.]+[-/][\w./-]+)", query):
                raise InvalidArgument(f'this name needs double quotes: write "{unquoted[1]}" ({error})') from None
            raise
        if any(node.get("type") == "SHOW_REF" and not node.get("query") for node in nodes(tree)):
            raise InvalidArgument("SHOW is not supported: `magnetar topics list` lists the topics")
        dotted = [node for node in nodes(tree) if node.get("type") == "BASE_TABLE" and node["schema_name"]]
        for node in dotted:
            name = ".".join(node["qualified_name"]["path"])
            node["alias"] = node["alias"] or node["table_name"]
            node.update(catalog_name="", schema_name="", table_name=name, qualified_name={"path": [name]})
        self.text = query_text(tree) if dotted else query
        self.tables = tables_in(self.text)
        listed = (node.get("column_names") or node.get("using_columns") or () for node in nodes(tree))
        self.names = frozenset(name.lower() for names in listed for name in names)
        self.describes = any(node.get("show_type") == "DESCRIBE" for node in nodes(tree))
        self.summarizes = any(node.get("show_type") == "SUMMARY" for node in nodes(tree))

    def is_row_by_row(self, streams: Collection[str]) -> bool:
        """Returns whether each result depends on only one row of these tables, whose names are in lowercase."""
        try:
            row_by_row(self.text, lambda name: name.lower() in streams)
        except InvalidArgument:
            return False
        return True
