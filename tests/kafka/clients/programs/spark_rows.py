"""Prints the rows of each topic as a line of JSON. The topic `late` gets the columns of `early`."""

import json
import sys

from pyspark.sql import SparkSession

from magnetar.pipelines.spark import stream

bootstrap, *topics = sys.argv[1:]
spark = SparkSession.builder.config("spark.sql.session.timeZone", "Asia/Kolkata").getOrCreate()
for at, topic in enumerate(topics):
    read = stream(spark, topic.replace("late", "early"), kafka=bootstrap, subscribe=topic)
    writing = read.writeStream.format("memory").queryName(f"rows{at}")
    writing.trigger(availableNow=True).start().awaitTermination()
    rows = spark.table(f"rows{at}").toArrow().to_pylist(maps_as_pydicts="strict")
    print(json.dumps(rows, default=lambda value: value.hex() if isinstance(value, bytes) else str(value)))
