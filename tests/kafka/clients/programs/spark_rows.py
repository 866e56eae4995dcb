"""Prints the rows of each topic as a line of JSON."""

import json
import sys

from pyspark.sql import SparkSession

from magnetar.pipelines.spark import stream

bootstrap, *topics = sys.argv[1:]
spark = SparkSession.builder.config("spark.sql.session.timeZone", "Asia/Kolkata").getOrCreate()
for at, topic in enumerate(topics):
    writing = stream(spark, topic, kafka=bootstrap).writeStream.format("memory").queryName(f"rows{at}")
    writing.trigger(availableNow=True).start().awaitTermination()
    rows = spark.table(f"rows{at}").toArrow().to_pylist(maps_as_pydicts="strict")
    print(json.dumps(rows, default=lambda value: value.hex() if isinstance(value, bytes) else str(value)))
