"""Servers follow the access mode, and close their plain ports to others when access is enforced."""

import asyncio

import pytest

from magnetar.metadata.cluster.access_mode import FollowedMode, read_mode
from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.model.access_codec import encode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, Put
from magnetar.node.authorization import Caller, PortKind, Rule, certificates_only
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("test")


@pytest.mark.parametrize(("is_secure", "mode"), [(True, AccessMode.ENFORCE), (False, AccessMode.OFF)])
async def test_a_cluster_that_begins_with_certificates_enforces_access(is_secure: bool, mode: AccessMode) -> None:
    async with MemoryStore() as store:
        await join_cluster(store, KEYSPACE, is_secure=is_secure)
        assert await read_mode(store, KEYSPACE) is mode
        await join_cluster(store, KEYSPACE, is_secure=not is_secure)
        assert await read_mode(store, KEYSPACE) is mode


async def test_only_servers_get_in_while_access_is_enforced() -> None:
    async with MemoryStore() as store:
        followed = FollowedMode(store, KEYSPACE)
        gate = certificates_only("test", lambda: followed.is_enforced)
        changed = asyncio.Event()
        followed.changed = changed.set
        await followed.start()

        async def is_let_in(value: bytes | None) -> tuple[bool, bool]:
            changed.clear()
            key = KEYSPACE.access_mode()
            await store.txn([], [Delete(key) if value is None else Put(key, value)])
            await asyncio.wait_for(changed.wait(), 20)
            callers = Caller(), Caller("broker", port=PortKind.SERVERS)
            anyone, broker = (gate.authorize(caller, Rule.BROKERS, None) is None for caller in callers)
            return anyone, broker

        assert await is_let_in(encode_mode(AccessMode.ENFORCE)) == (False, True)
        assert await is_let_in(encode_mode(AccessMode.OBSERVE)) == (True, True)
        assert await is_let_in(b"\xff") == (False, True)
        assert await is_let_in(None) == (False, True)
        assert await is_let_in(encode_mode(AccessMode.OFF)) == (True, True)
        await followed.close()
