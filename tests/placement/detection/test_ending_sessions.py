"""Ending sessions in the store, and what gRPC shows of brokers that are gone, busy or frozen."""

import asyncio
import subprocess
import sys

import pytest

from magnetar.metadata.model.codec import encode_broker
from magnetar.metadata.model.records import BrokerRegistration, Owner
from magnetar.metadata.store import Delete, Put
from magnetar.placement.detection.detector import Reason
from magnetar.placement.detection.sessions import Sessions
from magnetar.placement.peers import Peers
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import PATIENCE_S, Cluster, eventually
from testing.memory_store import MemoryStore
from testing.suspend import suspend

BLOCKED_SERVER = """
import asyncio, ctypes
import magnetar.wire.grpc_environment
import grpc.aio

async def main():
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    ctypes.PyDLL(None).sleep(120)  # This keeps the GIL, as a garbage collection does.

asyncio.run(main())
"""


async def register(store: MemoryStore, name: str, leaving: bool = False) -> Owner:
    put = Put(KEYSPACE.broker(name), encode_broker(BrokerRegistration(name, "", leaving=leaving)))
    return Owner(name, (await store.txn([], [put])).revision)


async def test_only_a_live_broker_ends_a_session_and_only_the_suspected_one() -> None:
    async with MemoryStore() as store:
        sessions = Sessions(store, KEYSPACE, ())
        a, b, stopping = await register(store, "a"), await register(store, "b"), await register(store, "c", True)
        assert await sessions.end(b, Reason.UNRESPONSIVE, [a])
        later = await register(store, "b")
        assert not await sessions.end(a, Reason.UNRESPONSIVE, [b])
        assert not await sessions.end(b, Reason.CRASHED, [a])
        assert not await sessions.end(stopping, Reason.CRASHED, [a])
        assert [await sessions.has_ended(one) for one in (a, b, later, stopping)] == [False, True, False, False]


@pytest.mark.parametrize("brokers", [2, 3])
async def test_the_session_of_a_killed_broker_ends_long_before_its_lease(cluster: Cluster, brokers: int) -> None:
    victim, observer, *_ = [
        await cluster.start_broker(f"b{n}", failure_detection=True, lease_s=600) for n in range(brokers)
    ]
    session, reasons = victim.ownership.session, []
    observer.view.on_session_end(lambda ended: reasons.append(ended.end_reason))
    for broker in (victim, observer):
        known = broker.detector._core
        await eventually(lambda known=known: sum(bool(one.lease_s) for one in known._observed.values()) == brokers - 1)
    await cluster.kill(victim)
    await eventually(lambda: observer.view.living(session) is None)
    assert reasons == ["crashed"]


async def test_a_broker_registers_again_even_if_no_watch_says_why_its_session_ended(cluster: Cluster) -> None:
    broker, _ = [await cluster.start_broker(name, failure_detection=True, lease_s=600) for name in "ab"]
    await eventually(lambda: broker.detector.heard_at is not None)
    session = broker.ownership.session
    await cluster.store.txn([], [Delete(KEYSPACE.broker("a"))])
    await broker.fitness._check_session()
    await eventually(lambda: broker.ownership.session not in (None, session))


@pytest.mark.process
def test_a_busy_server_accepts_connections_and_a_frozen_one_does_not() -> None:
    async def check(server: subprocess.Popen[str], address: str) -> None:
        assert await Peers().accepts_connection(address, PATIENCE_S)
        suspend(server)
        assert not await Peers().accepts_connection(address, 0.3)

    with subprocess.Popen([sys.executable, "-c", BLOCKED_SERVER], stdout=subprocess.PIPE, text=True) as server:
        try:
            asyncio.run(check(server, f"127.0.0.1:{int(server.stdout.readline())}"))
        finally:
            server.kill()
