"""Reads topics as Spark streams, through the brokers' Kafka port.

Example:
    stream(spark, "clicks").groupBy("page").count()
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from magnetar.client._transport.contexts import PathLike
from magnetar.client.sync import connect
from magnetar.pipelines._tools.engine_columns import KEY, OFFSET, PAYLOAD, SHARD, SPARK, TIME
from magnetar.pipelines._tools.engine_topic import describe_topic
from magnetar.pipelines._tools.kafka_access import kafka_options
from magnetar.pipelines._tools.spark_rows import SparkRows

__all__ = ["stream"]


def stream(
    spark: SparkSession,
    topic: str,
    *,
    kafka: str = "localhost:9092",
    context: PathLike | None = None,
    **options: Any,
) -> DataFrame:
    """Reads the rows of a topic as a Spark stream, starting at the first message.

    The columns come from the topic's schema and first rows. The columns `_key`, `_time`, `_shard` and `_offset` hold
    the metadata of the message. If a row does not fit the columns, its text is put in `_payload`.

    If the topic has a schema or `columns` is given, Spark's executors convert the messages with this package, and the
    column `_deleted` marks deletions.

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
        found = client._portal().run(describe_topic(client._inner, topic, columns))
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
    if found.schemas or columns is not None:
        convert = SparkRows(found)
        own = f"{KEY} STRING, {TIME} TIMESTAMP, {SHARD} INT, {OFFSET} BIGINT"
        return messages.select("value", *metadata).mapInArrow(convert, ", ".join([*SPARK.columns(convert.types), own]))
    listed = ", ".join(SPARK.columns({**found.columns.types, PAYLOAD: "VARCHAR"}))
    row = F.from_json(F.col("value").cast("string"), listed, {"columnNameOfCorruptRecord": PAYLOAD})
    return messages.select(row.alias("row"), *metadata).select("row.*", KEY, TIME, SHARD, OFFSET)
