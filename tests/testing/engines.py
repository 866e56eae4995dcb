"""The versions of Spark and Flink that tests download, and how Spark is started."""

import os
import sys

import fetching

FLINK_SQL = (
    "org.apache.flink:flink-table-planner-loader:2.2.0",
    "org.apache.flink:flink-table-runtime:2.2.0",
    "org.apache.flink:flink-clients:2.2.0",
    "org.apache.flink:flink-json:2.2.0",
    "org.apache.flink:flink-connector-base:2.2.0",
    "org.apache.flink:flink-sql-connector-kafka:5.0.0-2.2",
)
SPARK = "pyspark==4.3.0"
CONNECTOR = "org.apache.spark:spark-sql-kafka-0-10_2.13:4.3.0"
RUN_S = 400.0
LOCAL = {"SPARK_LOCAL_IP": "127.0.0.1"}
"""Without it Spark also listens on this machine's other addresses."""


def submitting(server: str, threads: int = 1) -> dict[str, str]:
    """Variables for a program that is not written for this machine."""
    settings = {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1", "spark.ui.enabled": "false"}
    given = " ".join(f"--conf {name}={value}" for name, value in settings.items())
    jars = ",".join(map(str, fetching.jars(CONNECTOR).glob("*.jar")))
    return LOCAL | {
        "MAGNETAR_SERVER": server,
        "PYTHONPATH": os.pathsep.join(sys.path),
        "PYSPARK_SUBMIT_ARGS": f"--master local[{threads}] {given} --jars {jars} pyspark-shell",
    }
