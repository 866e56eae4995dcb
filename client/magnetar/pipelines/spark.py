"""Reads topics as Spark streams, through the brokers' Kafka port.

Example:
    stream(spark, "clicks").groupBy("page").count()
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from magnetar.client import EARLIEST, LATEST, Schema
from magnetar.client._core.names import full_topic
from magnetar.client._transport.contexts import PathLike
from magnetar.client.sync import connect
from magnetar.pipelines._runtime.rows import row_of
from magnetar.pipelines._tools.engine_columns import KEY, OFFSET, PAYLOAD, SHARD, SPARK, TIME, columns_of
from magnetar.pipelines._tools.kafka_access import kafka_options
from magnetar.pipelines.pipeline import SAMPLE_ROWS
from magnetar.wire.names import TopicName

__all__ = ["stream"]


def stream(
    spark: SparkSession, topic: str, *, kafka: str = "localhost:9092", context: PathLike | None = None, **options: Any
) -> DataFrame:
    """Reads the rows of a topic as a Spark stream, starting at the first message.

    The columns are inferred from the first rows of the topic. The columns `_key`, `_time`, `_shard` and `_offset` hold
    the metadata of the message. If a row does not fit the columns, its text is put in `_payload`.

    Args:
        spark: The Spark session.
        topic: The topic to read.
        kafka: The address at which a broker accepts Kafka clients.
        context: The client's identity and trust settings, as for `connect`.
        **options: Options for Spark's `kafka` source, such as `startingOffsets="latest"`.

    Returns:
        A streaming DataFrame.

    Raises:
        InvalidArgument: An argument is not valid, or the topic has no rows.
    """
    with (
        connect(context=context) as client,
        client.reader(topic, start=EARLIEST, stop=LATEST, schema=Schema.any()) as reader,
    ):
        types = columns_of(topic, [row_of(message) for message in islice(reader, SAMPLE_ROWS)])
    wanted = {
        "kafka.bootstrap.servers": kafka,
        "subscribe": TopicName.parse(full_topic(topic)).topic,
        "startingOffsets": "earliest",
        **{f"kafka.{name}": value for name, value in kafka_options(context).items()},
        **options,
    }
    messages = spark.readStream.format("kafka").options(**wanted).load()
    columns = ", ".join(SPARK.columns({**types, PAYLOAD: "VARCHAR"}))
    row = F.from_json(F.col("value").cast("string"), columns, {"columnNameOfCorruptRecord": PAYLOAD})
    return messages.select(
        row.alias("row"),
        F.col("key").cast("string").alias(KEY),
        F.col("timestamp").alias(TIME),
        F.col("partition").alias(SHARD),
        F.col("offset").alias(OFFSET),
    ).select("row.*", KEY, TIME, SHARD, OFFSET)
