"""Joining a cluster: the one in the store, or a new one."""

import asyncio

import pytest

from magnetar.metadata.cluster.instance import ForeignStore, cluster_instance, join_cluster
from magnetar.metadata.model.keyspace import Keyspace, cluster_of
from magnetar.metadata.store import Put
from testing.memory_store import MemoryStore


async def test_the_first_caller_creates_the_instance_id_that_all_get() -> None:
    async with MemoryStore() as store:
        ids = await asyncio.gather(*(join_cluster(store, Keyspace("one")) for _ in range(5)))
        assert len(set(ids)) == 1
        assert await cluster_instance(store, Keyspace("one")) == ids[0]


async def test_a_cluster_does_not_begin_in_the_store_of_another_one_by_a_slip_of_the_pen() -> None:
    async with MemoryStore() as store:
        first = await join_cluster(store, Keyspace("one"))
        with pytest.raises(ForeignStore, match="--set cluster=one"):
            await join_cluster(store, Keyspace("oen"))
        assert await store.get(Keyspace("oen").instance()) is None
        second = await join_cluster(store, Keyspace("oen"), new_cluster=True)
        assert second != first
        # From now on both are there.
        assert await join_cluster(store, Keyspace("oen")) == second
        assert await join_cluster(store, Keyspace("one")) == first


async def test_other_keys_in_the_store_are_no_cluster() -> None:
    async with MemoryStore() as store:
        await store.txn([], [Put("/registry/pods", b"")])
        assert await join_cluster(store, Keyspace("one"))


def test_a_key_has_the_name_of_its_cluster() -> None:
    assert cluster_of(Keyspace("one").broker("b")) == "one"
    assert cluster_of("/registry/pods") == ""
