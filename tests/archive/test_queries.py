"""Ad hoc queries read archived messages through the broker."""

import asyncio

import pytest
from archive.archived_cluster import ArchivedCluster

from magnetar.client.sync import connect
from magnetar.pipelines import read_sql


@pytest.mark.slow
async def test_a_query_sees_both_the_archived_and_the_local_messages(archived: ArchivedCluster) -> None:
    await archived.publish(1)

    def read() -> list[bytes]:
        with connect(archived.broker.address) as client:
            return list(read_sql("SELECT _payload FROM orders", client=client)["_payload"].to_pylist())

    assert await asyncio.to_thread(read) == archived.sent
