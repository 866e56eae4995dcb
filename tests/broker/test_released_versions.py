"""Clients and brokers before 0.5.0 get one clear refusal. Their programs run from the repository's history."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from magnetar.client import MagnetarError, connect
from magnetar.node.rpc import RpcError
from magnetar.placement.peers import ADMIN_SERVICE
from magnetar.v1 import admin_pb2, common_pb2
from testing.broker_world import PATIENCE_S
from testing.released_version import released_environment

LAST_REFUSED = "77dbe906"  # 0.4.0

CLIENT = """
import asyncio, sys
from magnetar.client import MagnetarError, connect

async def main():
    async with connect(sys.argv[1]) as client:
        for opening in client.producer("orders"), client.queue_consumer("orders", subscription="s"):
            try:
                async with opening:
                    await opening.send(b"x")
            except MagnetarError as error:
                print(error)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return os.environ | released_environment(tmp_path_factory.mktemp("released"), LAST_REFUSED)


@pytest.mark.system
async def test_an_older_client_is_told_to_upgrade(released, broker):
    command = [sys.executable, "-P", "-c", CLIENT, broker.address]
    printed = await asyncio.to_thread(subprocess.check_output, command, env=released, text=True, timeout=6 * PATIENCE_S)
    assert ["older than 0.5.0" in line and "upgrade the client" in line for line in printed.splitlines()] == [True] * 2


@pytest.mark.system
async def test_a_client_and_the_rollout_check_refuse_an_older_cluster(released, tmp_path):
    options = ["--data-dir", tmp_path, "--port", "0", "--http-port", "0", "--output", "json"]
    server = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", "magnetar.cli.main", "standalone", *options, env=released, stdout=subprocess.PIPE
    )
    try:
        address = json.loads(await server.stdout.readline())["server"]
        async with connect(address) as client:
            with pytest.raises(MagnetarError, match=r"the broker is older than 0\.5\.0.*upgrade the cluster"):
                async with client.producer("orders") as producer:
                    await producer.send(b"x")
            with pytest.raises(MagnetarError, match=r"the broker is older than 0\.5\.0"):
                async with client.queue_consumer("orders", subscription="s"):
                    pass
        command = [sys.executable, "-m", "magnetar", "cluster", "check-rollout", "--server", address]
        checked = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        assert (checked.returncode, "upgrade them to 0.6.0 first" in checked.stdout) == (1, True)
    finally:
        server.terminate()
        await server.wait()


async def test_a_call_that_another_broker_does_not_know_is_not_tried_again(broker):
    """An operator who looks at messages during an upgrade would wait for the whole timeout, and look for an outage."""
    request = admin_pb2.ReportStorageRequest()
    with pytest.raises(RpcError, match="older version, which does not know this call: upgrade it") as refused:
        await broker.peers.call(broker.address, ADMIN_SERVICE + "NewCall", request, admin_pb2.ReportStorageResponse)
    assert refused.value.reason == common_pb2.ERROR_REASON_UNSUPPORTED_VERSION
