"""Columns of a topic as Spark and Flink have them."""

from __future__ import annotations

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._tools.engine_columns import FLINK, SPARK, columns_of, flink_table
from magnetar.pipelines._tools.kafka_access import kafka_options

ROW = b'{"id": 7, "at": "2025-05-01T12:00:00Z", "so `new`": {"a": [1.5, 2]}, "any": [1, "x"]}'


def test_types_have_the_names_of_each_engine():
    types = columns_of("t", [InputRow(ROW)])
    own = {**types, "price": "DECIMAL(18, 2)", "on": "TIMESTAMP"}
    plain = ["`id` BIGINT", "`at` STRING"]
    rest = ["`any` ARRAY<STRING>", "`price` DECIMAL(18, 2)"]
    assert SPARK.columns(own) == [*plain, "`so ``new``` STRUCT<`a`: ARRAY<DOUBLE>>", *rest, "`on` TIMESTAMP"]
    assert FLINK.columns(own) == [*plain, "`so ``new``` ROW<`a` ARRAY<DOUBLE>>", *rest, "`on` TIMESTAMP_LTZ(3)"]


def test_a_topic_without_plain_rows_is_refused():
    for rows, reason in (([], "has no rows yet"), ([InputRow(ROW, sent=b"\0\0\0\0\1" + ROW)], "id of a schema")):
        with pytest.raises(InvalidArgument, match=reason):
            columns_of("t", rows)


def test_the_time_is_a_column_with_text_or_that_of_the_message():
    types = {"id": "BIGINT", "at": "VARCHAR"}
    assert "WATERMARK FOR `at` AS `at` - INTERVAL" in flink_table("it's", types, "at", "localhost:9092")
    assert "METADATA FROM 'timestamp' VIRTUAL" in flink_table("it's", types, None, "localhost:9092")
    assert "'topic' = 'it''s'" in flink_table("it's", types, None, "localhost:9092")
    with pytest.raises(InvalidArgument, match="ISO 8601"):
        flink_table("t", types, "id", "localhost:9092")


def test_java_clients_get_the_token_and_the_ca_of_a_context(tmp_path):
    for name, text in (("ca.crt", "PEM"), ("token", "mgt_4f0c_secret\n"), ("none", "")):
        (tmp_path / name).write_text(text)
    assert kafka_options(tmp_path / "none") == {}
    (tmp_path / "context").write_text('ca = "ca.crt"\ntoken_file = "token"')
    options = kafka_options(tmp_path / "context")
    assert (options["security.protocol"], options["ssl.truststore.certificates"]) == ("SASL_SSL", "PEM")
    assert options["sasl.jaas.config"].endswith('username="mgt_4f0c" password="mgt_4f0c_secret";')
