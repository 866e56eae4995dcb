"""Integration with dlt: loads dlt sources into topics, and loads topics into dlt destinations.

Example:
    dlt.pipeline("crm", destination=topics()).run(source)
    dlt.pipeline("warehouse", destination="snowflake", dataset_name="shop").run(rows("orders"))
"""

import json
import math
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import dlt
from dlt.common import json as dlt_json
from dlt.common.destination.exceptions import DestinationTerminalException
from dlt.common.storages.load_package import ParsedLoadJobFileName
from dlt.destinations.file_batching import JsonlFileBatchIterator, ParquetFileBatchIterator

from magnetar.client import InvalidArgument, Message, MessageTooLarge, Schema
from magnetar.client.message import from_microseconds
from magnetar.client.positions import EARLIEST, EPOCHS_SKIPPED, LATEST, Start
from magnetar.client.sync import Client, connect
from magnetar.pipelines._model.json_values import nearest_float
from magnetar.pipelines._runtime.debezium_history import NOTICE
from magnetar.pipelines._runtime.rows import row_of

__all__ = ["rows", "topics"]

SEND_ROWS = 1000
"""Number of rows sent in one call."""

READ_S = 30.0
"""Read timeout.

If a topic delivers nothing for this long before its end, the run stops and the next run resumes there.
"""

SHARD, OFFSET, KEY, PAYLOAD = "_shard", "_offset", "_key", "_payload"
"""The names of the columns that the function `rows` adds to each row."""


def topics(prefix: str = "", **connection: Any) -> Any:
    """Creates a dlt destination that publishes each row of a table to the topic named after the table.

    The value of the primary key becomes the message key. A load that is repeated after a crash stores no duplicates.

    That holds for 7 days, because brokers remember sequence numbers for that long. A topic cannot take back its rows,
    so `write_disposition="replace"` fails the load.

    A decimal is published as a JSON string if a double would round it. So are NaN and infinity in an Arrow table.

    Args:
        prefix: Text put before the table name, such as `crm-`, or `tenant/namespace/` for topics outside
            `public/default`.
        **connection: Arguments for `connect`, such as `servers="broker0.example:7650"`.

    Returns:
        A destination to pass to `dlt.pipeline`.
    """

    def magnetar(file: str, table: Mapping[str, Any]) -> None:
        try:
            _publish(Path(file), table, prefix, connection)
        except (InvalidArgument, MessageTooLarge, TypeError, ValueError) as error:  # dlt retries other errors.
            raise DestinationTerminalException(f"{error} (table=`{table['name']}`)") from error

    return dlt.destination(magnetar, loader_file_format="typed-jsonl", batch_size=0)()


def rows(topic: str, *, name: str | None = None, start: Start | None = None, **connection: Any) -> Any:
    """Creates a dlt resource with the rows of a topic that earlier runs have not loaded, up to the topic's current end.

    Each row has the columns `_shard` and `_offset`. dlt merges on these columns, so loading a row again changes
    nothing. `_key` holds the message key. If a message is not a JSON object, or has a value that dlt cannot store, the
    message's text is put in `_payload`.

    The run fails if messages were deleted before it read them. `start=EARLIEST` continues at the oldest remaining one.
    It also fails if the topic has lost loaded messages, as it can in a restore, because new messages reuse their
    offsets. One run with `start=EARLIEST` replaces the rows at those offsets. To keep them, choose another `name`.

    Args:
        topic: The topic to read.
        name: The name of the destination table. Defaults to the name of the topic.
        start: Where to start reading. By default, a run resumes where the last run stopped, and the first run starts at
            the first message.
        **connection: Arguments for `connect`.

    Returns:
        A resource to pass to the `run` method of a dlt pipeline.
    """

    def new_rows() -> Iterator[list[dict[str, Any]]]:
        state = dlt.current.resource_state()
        loaded = {int(shard): offset for shard, offset in state.get("next", {}).items()}
        begin = start if start is not None else loaded or EARLIEST
        times = {} if start is not None else {int(shard): us for shard, us in state.get("published_us", {}).items()}
        with connect(**connection) as client:
            for shard in times.keys() & loaded.keys():
                _check_not_reused(client, topic, shard, loaded[shard], times[shard])
            with client.reader(topic, start=begin, stop=LATEST, schema=Schema.any()) as reader:
                restores = client.admin.topics.describe(topic).epoch // EPOCHS_SKIPPED
                if start is None and restores > state.get("restores", 0):
                    _check_has_times(topic, loaded, times)
                while messages := reader.receive_batch(timeout=READ_S):
                    for batch in (message.batch for message in messages):
                        times[batch.shard] = max(times.get(batch.shard, 0), batch.publish_time_us)
                    yield [_row(message) for message in messages if message.payload or NOTICE not in message.properties]
                positions = reader.shards()
        # dlt stores the state together with the rows.
        state["next"] = {str(shard): position.next_offset for shard, position in positions.items()}
        state["restores"] = restores
        state["published_us"] = {str(shard): times[shard] for shard in positions if shard in times}

    table = name or topic.rpartition("/")[2]
    types = {KEY: {"data_type": "text"}}
    return dlt.resource(new_rows, name=table, primary_key=[SHARD, OFFSET], write_disposition="merge", columns=types)


def _check_has_times(topic: str, loaded: Mapping[int, int], times: Mapping[int, int]) -> None:
    """Raises InvalidArgument if a position in a restored topic lacks the time that `_check_not_reused` needs."""
    if any(offset and shard not in times for shard, offset in loaded.items()):
        raise InvalidArgument(
            "the cluster was restored from a backup, so new rows may reuse the offsets of loaded ones: run once with "
            f"start=EARLIEST to load all rows again, or with start={loaded} if no loaded row was lost (topic=`{topic}`)"
        )


def _check_not_reused(client: Client, topic: str, shard: int, next_offset: int, loaded_us: int) -> None:
    """Raises InvalidArgument if a message before `next_offset` was published after the last one that was loaded."""
    first = None
    with (
        suppress(InvalidArgument),  # The shard may have been deleted after a split or a merge.
        client.reader(topic, start=from_microseconds(loaded_us + 1), stop=LATEST, shards=[shard], prefetch=1) as reader,
    ):
        first = next((one.id.offset for one in reader if one.batch.publish_time_us > loaded_us), None)
    if first is not None and first < next_offset:
        raise InvalidArgument(
            "the topic has lost messages, as in a restore, and new rows reuse the offsets of loaded ones: run once "
            "with start=EARLIEST to replace those rows, or keep them and load into another table with name= "
            f"(topic=`{topic}` shard=`{shard}` offset=`{first}`)"
        )


def _publish(file: Path, table: Mapping[str, Any], prefix: str, connection: Mapping[str, Any]) -> None:
    """Publishes the rows of one load file.

    dlt loads the files of a load in any order, and may load a file again after a crash. Each file therefore gets its
    own producer, and each row uses its position in the file as its sequence number, so that the brokers drop
    duplicates.
    """
    if table.get("write_disposition") == "replace":
        raise InvalidArgument('a topic cannot take back its rows: use write_disposition="merge" or "append"')
    load = file.parent.parent.name
    producer_name = f"dlt-{load}-{ParsedLoadJobFileName.parse(file.name).file_id}"
    keys = [name for name, column in table["columns"].items() if column.get("primary_key")]
    with (
        connect(**connection) as client,
        client.producer(prefix + table["name"], name=producer_name) as producer,
    ):
        number = 0
        for some in _batches(file, table["columns"]):
            payloads = [_encoded(row) for row in some]
            producer.send_many(payloads, keys=[_key(row, keys) for row in some], sequence=number)
            number += len(some)


def _batches(file: Path, columns: Mapping[str, Any]) -> Iterator[list[dict[str, Any]]]:
    """Reads the rows of a load file. dlt writes Parquet for sources that yield Arrow tables or data frames."""
    if ParsedLoadJobFileName.parse(file.name).file_format != "parquet":
        yield from JsonlFileBatchIterator(str(file), SEND_ROWS, 0, list(columns))
        return
    documents = [name for name, column in columns.items() if column.get("data_type") == "json"]
    for batch in ParquetFileBatchIterator(str(file), SEND_ROWS, 0):
        found = batch.select([name for name in batch.schema.names if name in columns]).to_pylist(
            maps_as_pydicts="strict"
        )
        for name in documents:  # With `loader_file_format="parquet"`, dlt stores nested values as JSON text.
            if name in batch.schema.names and str(batch.schema.field(name).type) == "string":
                for row in found:
                    row[name] = row[name] and json.loads(row[name])
        yield found


def _encoded(row: Mapping[str, Any]) -> bytes:
    try:
        return _JSON.encode(row).encode()
    except TypeError, ValueError:
        return _JSON.encode(_representable(row)).encode()


def _representable(value: Any) -> Any:
    """Converts NaN and infinity, and the keys of maps, to text. Only rows from Arrow contain them."""
    if isinstance(value, dict):
        return {
            key if isinstance(key, (str, int, float)) else _plain(key): _representable(one)
            for key, one in value.items()
        }
    if isinstance(value, list):
        return list(map(_representable, value))
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value


def _key(row: Mapping[str, Any], columns: Sequence[str]) -> str | None:
    """Returns the message key: the value of a single key column as text, or a JSON list for several columns."""
    values = [row.get(name) for name in columns]
    if not values:
        return None
    value = values[0] if len(values) == 1 else values
    return value if isinstance(value, str) else _JSON.encode(value)


def _row(message: Message) -> dict[str, Any]:
    place = {SHARD: message.id.shard, OFFSET: message.id.offset, KEY: message.key}
    payload = row_of(message).payload
    try:
        row = json.loads(payload, parse_int=_integer, parse_float=_float)
        dlt_json.typed_dumps(row)  # Rejects lone surrogates and values that are nested too deeply.
    except TypeError, ValueError, RecursionError:
        row = None
    if isinstance(row, dict):
        return {**row, **place}
    return {**place, PAYLOAD: payload.decode(errors="backslashreplace")} if payload else place


def _integer(text: str) -> int:
    """Parses an integer. Raises ValueError if it does not fit the signed 64-bit type of databases."""
    number = int(text)
    if not -(1 << 63) <= number < 1 << 63:
        raise ValueError
    return number


def _float(text: str) -> float:
    """Parses a number with a fraction. Raises ValueError if it is beyond the range of a float."""
    if not isinstance(number := nearest_float(text), float):
        raise ValueError
    return number


def _plain(value: object) -> Any:
    """Converts a value that JSON has no type for."""
    match value:
        case Decimal() if value.is_finite():
            if value == value.to_integral_value():
                return int(value)
            # Use a float only if that rounds nothing.
            return float(value) if Decimal(repr(float(value))) == value else str(value)
        case datetime():
            in_utc = value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)
            return in_utc.isoformat().replace("+00:00", "Z")
        case date() | time():
            return value.isoformat()
        case bytes():
            return b64encode(value).decode()
    return str(value)


_JSON = json.JSONEncoder(default=_plain, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
