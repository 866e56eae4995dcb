"""Reads topics as Spark streams, through the brokers' Kafka port.

Example:
    stream(spark, "clicks").groupBy("page").count()
"""

from collections.abc import Callable, Mapping
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from magnetar.client._tooling.connections import PathLike, asyncio_client_of, portal_of
from magnetar.client.sync import connect
from magnetar.pipelines._model.value_types import DOUBLE, ValueType, arrow_type
from magnetar.pipelines._tools.engine_columns import KEY, OFFSET, PAYLOAD, SHARD, SPARK, TIME, quoted
from magnetar.pipelines._tools.engine_topic import describe_topic
from magnetar.pipelines._tools.kafka_access import kafka_options
from magnetar.pipelines._tools.spark_rows import SparkRows

__all__ = ["stream"]

_FIELDS = "MAP<STRING, STRING>"


def stream(
    spark: SparkSession,
    topic: str,
    *,
    kafka: str = "localhost:9092",
    context: PathLike | None = None,
    **options: Any,
) -> DataFrame:
    """Reads the rows of a topic as a Spark stream, starting at the first message.

    The columns come from the topic's schema, and its first and newest rows. The columns `_key`, `_time`, `_shard` and
    `_offset` hold the metadata of the message. If a row does not fit the columns or has a new field, its text is put in
    `_payload`.

    If the topic has a schema or recorded types, or `columns` is given, Spark's executors convert the messages with this
    package, and the column `_deleted` marks deletions.

    Args:
        spark: The Spark session.
        topic: The topic to read.
        kafka: The address at which a broker accepts Kafka clients.
        context: The client's identity and trust settings, as for `connect`.
        **options: Options for Spark's `kafka` source, such as `startingOffsets="latest"`. The option `columns`
            declares DuckDB types by column name, as for `Pipeline.stream`.

    Returns:
        A streaming DataFrame.

    Raises:
        InvalidArgument: An argument is not valid, the topic has no columns yet, or the Kafka port does not serve it.
    """
    columns: Mapping[str, str] | None = options.pop("columns", None)
    with connect(context=context) as client:
        found = portal_of(client).run(describe_topic(asyncio_client_of(client), topic, columns))
    wanted = {
        "kafka.bootstrap.servers": kafka,
        "kafka.isolation.level": "read_committed",
        "subscribe": found.name,
        "startingOffsets": "earliest",
        **{f"kafka.{name}": value for name, value in kafka_options(context).items()},
        **options,
    }
    messages = spark.readStream.format("kafka").options(**wanted).load()
    metadata = (
        F.col("key").cast("string").alias(KEY),
        F.col("timestamp").alias(TIME),
        F.col("partition").alias(SHARD),
        F.col("offset").alias(OFFSET),
    )
    if not found.is_plain or columns is not None:
        convert = SparkRows(found)
        own = f"{KEY} STRING, {TIME} TIMESTAMP, {SHARD} INT, {OFFSET} BIGINT"
        return messages.select("value", *metadata).mapInArrow(convert, ", ".join([*SPARK.columns(convert.types), own]))
    return _parsed(messages.select(F.col("value").cast("string").alias("text"), *metadata), found.columns.types)


def _parsed(messages: DataFrame, types: Mapping[str, str]) -> DataFrame:
    """Parses plain JSON without Python. Spark's parser reports neither new fields nor the numbers that it rounds."""
    listed, text = ", ".join(SPARK.columns({**types, PAYLOAD: "VARCHAR"})), F.col("text")
    row = F.from_json(text, listed, {"columnNameOfCorruptRecord": PAYLOAD})
    messages = messages.select("*", row.alias("row"), F.from_json(text, _FIELDS).alias("fields"))
    known = {name: arrow_type(type) for name, type in types.items() if name != PAYLOAD}
    rounded = {name: _anywhere(F.col("fields")[name], type, _is_rounded) for name, type in known.items()}
    is_unfit = F.array_contains(F.array(_anywhere(text, pa.struct(known), _has_new_field), *rounded.values()), True)
    columns = (F.when(rounded[name], None).otherwise(F.col(f"row.{quoted(name)}")).alias(name) for name in known)
    payload = F.when(is_unfit, text).otherwise(F.col(f"row.{PAYLOAD}")).alias(PAYLOAD)
    return messages.select(*columns, payload, KEY, TIME, SHARD, OFFSET)


def _anywhere(text: Column, type: ValueType, test: Callable[[Column, ValueType], Column]) -> Column:
    """Returns whether a test is true for a JSON value or for a value inside it."""
    if pa.types.is_list(type):
        return F.exists(F.from_json(text, "ARRAY<STRING>"), lambda item: _anywhere(item, type.value_type, test))
    if not pa.types.is_struct(type):
        return test(text, type)

    def in_fields(fields: Column) -> Column:
        found = (_anywhere(fields[one.name], one.type, test) for one in type)
        return F.array_contains(F.array(test(fields, type), *found), True)

    return F.exists(F.array(F.from_json(text, _FIELDS)), in_fields)  # The array lets all fields share one parse.


def _has_new_field(fields: Column, type: ValueType) -> Column:
    if not pa.types.is_struct(type):
        return F.lit(False)
    return F.exists(F.map_entries(fields), lambda one: one["value"].isNotNull() & ~one["key"].isin(type.names))


def _is_rounded(text: Column, type: ValueType) -> Column:
    if type == DOUBLE:  # Fewer digits are always exact. Each cast gets only the numbers that fit its type.
        double, wide = text.cast("double"), "decimal(38, 0)"
        return (
            F.when(text.rlike(r"^-?(\d{16,18}|[1-8]\d{18})$"), double.cast("long") != text.cast("long"))
            .when(text.rlike(r"^-?\d{19,37}$"), double.cast(wide) != text.cast(wide))
            .otherwise(text.rlike(r"^-?\d{38,}$"))
        )
    return ~text.rlike(r"^-?\d+(\.0*)?$") if pa.types.is_decimal(type) else F.lit(False)
