"""dlt beside pipelines: its sources fill topics, and its destinations get the rows of topics.

dlt.pipeline("crm", destination=topics()).run(source)
dlt.pipeline("warehouse", destination="snowflake", dataset_name="shop").run(rows("orders"))
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import dlt
from dlt.common import json as dlt_json
from dlt.common.destination.exceptions import DestinationTerminalException
from dlt.common.storages.load_package import ParsedLoadJobFileName
from dlt.destinations.file_batching import JsonlFileBatchIterator

from magnetar.client import InvalidArgument, Message, MessageTooLarge, Schema
from magnetar.client.positions import EARLIEST, LATEST, Start
from magnetar.client.sync import connect
from magnetar.pipelines._runtime.rows import row_of

__all__ = ["rows", "topics"]

SEND_ROWS = 1000
"""At once."""

READ_S = 30.0
"""A topic that sends nothing for so long, before its end, is not read on. The next run begins there."""

SHARD, OFFSET, KEY, PAYLOAD = "_shard", "_offset", "_key", "_payload"
"""Columns that `rows` adds."""


def topics(prefix: str = "", **connection: Any) -> Any:
    """A destination: each row of a table becomes a message of the topic that has the table's name.

    prefix       before this name: `crm-`, or `tenant/namespace/` for topics that are not in `public/default`
    connection   arguments of `connect`, such as `servers="broker0.example:7650"`

    The value of a primary key becomes the message's key. A load that is repeated after a crash stores no row twice.
    """

    def magnetar(file: str, table: Mapping[str, Any]) -> None:
        try:
            _publish(Path(file), table, prefix, connection)
        except (InvalidArgument, MessageTooLarge, TypeError, ValueError) as error:  # dlt tries again after others.
            raise DestinationTerminalException(f"{error}: table=`{table['name']}`") from error

    return dlt.destination(magnetar, loader_file_format="typed-jsonl", batch_size=0)()


def rows(topic: str, *, name: str | None = None, start: Start | None = None, **connection: Any) -> Any:
    """A resource: the rows of a topic that earlier runs of the pipeline have not loaded, up to its present end.

    name         of the table; else that of the topic
    start        where to begin; None: where the last run ended, and the first run with the first message
    connection   arguments of `connect`

    Rows have the columns `_shard` and `_offset`, by which dlt merges them: one that comes again changes nothing. `_key`
    is the message's key. A message that is not a JSON object, or has a value that dlt cannot store, has its text in
    `_payload`.
    """

    def new_rows() -> Iterator[list[dict[str, Any]]]:
        state = dlt.current.resource_state()
        loaded = {int(shard): offset for shard, offset in state.get("next", {}).items()}
        begin = start if start is not None else loaded or EARLIEST
        with (
            connect(**connection) as client,
            client.reader(topic, start=begin, stop=LATEST, schema=Schema.any()) as reader,
        ):
            while messages := reader.receive_batch(timeout=READ_S):
                yield [_row(message) for message in messages]
            # dlt stores it together with the rows.
            state["next"] = {str(shard): position.next_offset for shard, position in reader.shards().items()}

    table = name or topic.rpartition("/")[2]
    types = {KEY: {"data_type": "text"}}
    return dlt.resource(new_rows, name=table, primary_key=[SHARD, OFFSET], write_disposition="merge", columns=types)


def _publish(file: Path, table: Mapping[str, Any], prefix: str, connection: Mapping[str, Any]) -> None:
    """Send the rows of a file. dlt loads the files of a load in any order, and one again after a crash.

    So each file has a producer of its own, and a row the number of its line: brokers drop those that they know.
    """
    load = file.parent.parent.name
    producer_name = f"dlt-{load}-{ParsedLoadJobFileName.parse(file.name).file_id}"
    keys = [name for name, column in table["columns"].items() if column.get("primary_key")]
    with (
        connect(**connection) as client,
        client.producer(prefix + table["name"], name=producer_name) as producer,
    ):
        number = 0
        for some in JsonlFileBatchIterator(str(file), SEND_ROWS, 0, list(table["columns"])):
            payloads = [_JSON.encode(row).encode() for row in some]
            producer.send_many(payloads, keys=[_key(row, keys) for row in some], sequence=number)
            number += len(some)


def _key(row: Mapping[str, Any], columns: Sequence[str]) -> str | None:
    """One column as text, several as a JSON list."""
    values = [row.get(name) for name in columns]
    if not values:
        return None
    value = values[0] if len(values) == 1 else values
    return value if isinstance(value, str) else _JSON.encode(value)


def _row(message: Message) -> dict[str, Any]:
    place = {SHARD: message.id.shard, OFFSET: message.id.offset, KEY: message.key}
    payload = row_of(message).payload
    try:
        row = json.loads(payload, parse_int=_integer)
        dlt_json.typed_dumps(row)  # It refuses half of a surrogate pair, and what is nested too deep.
    except (TypeError, ValueError, RecursionError):
        row = None
    if isinstance(row, dict):
        return {**row, **place}
    return {**place, PAYLOAD: payload.decode(errors="backslashreplace")} if payload else place


def _integer(text: str) -> int:
    """Raises ValueError for one that databases have no type for."""
    number = int(text)
    if not -(1 << 63) <= number < 1 << 63:
        raise ValueError
    return number


def _plain(value: object) -> Any:
    """What JSON has no type for."""
    match value:
        case Decimal():
            if value == value.to_integral_value():
                return int(value)
            return float(value) if Decimal(repr(float(value))) == value else str(value)  # Nothing is rounded.
        case datetime():
            in_utc = value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)
            return in_utc.isoformat().replace("+00:00", "Z")
        case date() | time():
            return value.isoformat()
        case bytes():
            return b64encode(value).decode()
    return str(value)


_JSON = json.JSONEncoder(default=_plain, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
