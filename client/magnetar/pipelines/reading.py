"""Reads stored messages into Arrow tables, for pandas, Polars and other libraries."""

import re
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import duckdb
import pyarrow as pa

from magnetar.client import MagnetarError, NotAuthorized, OperationRefused, sync
from magnetar.client._tooling.connections import asyncio_client_of, portal_of
from magnetar.client._tooling.schemas import newest_schema
from magnetar.client._tooling.values import full_topic
from magnetar.client.positions import Start
from magnetar.pipelines._adhoc.clients import blocking_client
from magnetar.pipelines._adhoc.formats import exportable
from magnetar.pipelines._adhoc.frames import with_original_types
from magnetar.pipelines._adhoc.session import QueryOptions, open_session
from magnetar.pipelines._adhoc.topic_rows import USUAL
from magnetar.pipelines._model.columns import OWN
from magnetar.pipelines._model.value_types import quoted

if TYPE_CHECKING:
    from magnetar.client.app import SharedClient

_ARGUMENTS = {
    "--skip-invalid": "skip_invalid=True",
    "--column": "columns=",
    "--memory": "memory=",
    "--table": "tables=",
    "--stream": "streams=",
    "--from earliest": 'start="earliest"',
    "--from": "start=",
}


def read_table(
    topic: str,
    *,
    start: Start | None = None,
    by_key: bool | None = None,
    message_columns: bool = False,
    columns: Mapping[str, str] | None = None,
    skip_invalid: bool = False,
    client: "sync.Client | SharedClient | None" = None,
) -> pa.Table:
    """Returns the stored rows of a topic. It creates neither the topic nor a subscription.

    The table has to fit into memory. To filter or aggregate a larger topic, use `read_sql`.

    Example:
        flights = read_table("flights").to_pandas()

    Args:
        topic: The topic to read.
        start: Where to start, as for a reader: EARLIEST, a time, or the first offset of each shard. The default is
            the first message. A table whose first messages were deleted is read only with EARLIEST.
        by_key: Whether to return only the newest row of each message key, without the deleted keys. That is the
            default for a compacted or mirrored topic, whose stored history False returns.
        message_columns: Whether to add the columns `_key`, `_publish_time`, `_event_time`, `_shard` and `_offset`.
        columns: DuckDB types by column name, for the columns whose types should not be inferred.
        skip_invalid: Whether a message that cannot be a row is left out with a warning, instead of raising an error.
        client: An open blocking client, or the shared client. By default, the call opens its own.

    Returns:
        The rows, in the order of their offsets within each shard unless they are read by key. Columns that
        `write_table` has published have their original types.

    Raises:
        TopicNotFound: The topic does not exist.
        InvalidArgument: An argument is not valid.
        MagnetarError: A message cannot be a row, or the topic could not be read.
    """
    full_topic(topic)
    added = "".join(f", {OWN}{name[1:]} AS {name}" for name in USUAL if message_columns)
    tables, streams = [topic] if by_key else [], [topic] if by_key is False else []
    with blocking_client(client) as opened:
        try:
            table = read_sql(
                f"SELECT *{added} FROM {quoted(topic)}", start=start, tables=tables, streams=streams, columns=columns,
                skip_invalid=skip_invalid, client=opened,
            )  # fmt: skip
        except MagnetarError as error:
            error.args = (str(error).replace("streams=", "by_key=False"),)
            raise
        with suppress(NotAuthorized, OperationRefused):
            if newest := portal_of(opened).run(newest_schema(asyncio_client_of(opened), full_topic(topic))):
                return with_original_types(table, newest[0])
    return table


def read_sql(
    query: str,
    *,
    start: Start | None = None,
    tables: Sequence[str] = (),
    streams: Sequence[str] = (),
    columns: Mapping[str, str] | None = None,
    skip_invalid: bool = False,
    memory: str | None = None,
    client: "sync.Client | SharedClient | None" = None,
) -> pa.Table:
    """Runs a query over the stored messages of topics, as `magnetar sql` does. Only the result must fit into memory.

    Example:
        delays = read_sql("SELECT carrier, avg(delay) FROM flights GROUP BY ALL")

    Args:
        query: A SELECT statement in DuckDB's dialect. Its table names refer to topics.
        start: See `read_table`. Tables are always read from their start.
        tables: The topics of which the query sees only the newest row of each message key, as it does by default for
            compacted and mirrored topics.
        streams: The compacted or mirrored topics of which it sees every stored row instead.
        columns: See `read_table`. If the query reads several topics, write each name as `topic.column`.
        skip_invalid: See `read_table`.
        memory: The memory limit of the query, such as "2GB". The default is a quarter of the machine's memory.
        client: See `read_table`.

    Returns:
        The result of the query.

    Raises:
        TopicNotFound: A topic does not exist.
        InvalidArgument: The query or another argument is not valid.
        MagnetarError: A message cannot be a row, or a topic could not be read.
    """
    remarks: list[str] = []
    by_key, history = ([one] if isinstance(one, str) else one for one in (tables, streams))
    options = QueryOptions(start, by_key, columns or {}, skip_invalid, memory, remarks.append, streams=history)
    try:
        with blocking_client(client) as opened:
            table = _result(opened, query, options)
    except MagnetarError as error:
        error.args = (_with_arguments(str(error)),)
        raise
    for remark in remarks:
        warnings.warn(remark, stacklevel=2)
    return table


def _result(client: sync.Client, query: str, options: QueryOptions) -> pa.Table:
    with open_session(client, query, options) as session:
        try:
            return exportable(session.run(), has_intervals=True).to_arrow_table()
        except duckdb.Error as error:
            raise session.explained(error) from None


def _with_arguments(text: str) -> str:
    """Replaces the options of `magnetar sql` in an error message by the corresponding arguments."""
    text = re.sub(r"--column '([^=]+)=([^']+)'", r'columns={"\1": "\2"}', text)
    text = re.sub(r"--column (\S+)=(\w+)", r'columns={"\1": "\2"}', text)
    return re.sub("|".join(_ARGUMENTS), lambda found: _ARGUMENTS[found[0]], text)
