"""Topics as streams of Spark, through the brokers' port for Kafka clients.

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
    """The rows of a topic, from its first message on.

    kafka     address of a broker for Kafka clients
    context   as for `connect`: who the client is, and whom it trusts
    options   of Spark's source `kafka`, such as startingOffsets="latest"

    The first rows decide about the columns. `_key`, `_time`, `_shard` and `_offset` are those of the message. A row
    that does not fit the columns has its text in `_payload`.

    Raises InvalidArgument, also for a topic without rows.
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
