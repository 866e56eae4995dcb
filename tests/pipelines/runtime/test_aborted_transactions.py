"""Pipelines whose input has the gaps that aborted transactions leave."""

from __future__ import annotations

import pytest

from magnetar.client.sync import connect
from magnetar.pipelines import Pipeline, read_table, run_pipeline
from testing.forked_standalone import standalone_addresses

kafka = pytest.importorskip("confluent_kafka")

pytestmark = pytest.mark.slow

PATIENCE_S = 60.0


def test_aborted_rows_are_left_out_and_the_report_of_the_gap_names_transactions(capsys):
    pipeline = Pipeline("copy")
    pipeline.sql("SELECT n FROM numbers", to="copied")
    with standalone_addresses("--kafka-port", 0) as addresses, connect(addresses["server"]) as client:
        client.admin.topics.create("numbers", partitions=1)
        producer = kafka.Producer({"bootstrap.servers": addresses["kafka"], "transactional.id": "numbers"})
        producer.init_transactions(PATIENCE_S)
        for n, end in enumerate([producer.commit_transaction, producer.abort_transaction, producer.commit_transaction]):
            producer.begin_transaction()
            producer.produce("numbers", b'{"n": %d}' % n)
            producer.flush(PATIENCE_S)
            end(PATIENCE_S)
        producer.close()
        run_pipeline(pipeline, client=client)
        assert read_table("copied", client=client)["n"].to_pylist() == [0, 2]
    assert "unless they belong to an aborted transaction" in capsys.readouterr().err
