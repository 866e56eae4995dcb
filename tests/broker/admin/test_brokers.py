"""Brokers are listed from their records."""

from magnetar.broker.admin.brokers import BrokerAdmin
from magnetar.metadata.model.codec import encode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BrokerRegistration, Owner, ShardRecord, ShardState
from magnetar.metadata.store import Put
from magnetar.metadata.txns.shards import shard_creation_operations
from magnetar.v1 import admin_pb2 as pb
from testing.faulty_store import FaultyStore, lose_reply
from testing.memory_store import MemoryStore

KEYS = Keyspace("test")


async def test_a_broker_is_listed_with_the_shards_of_its_present_session() -> None:
    async with MemoryStore() as store:
        registered = await store.txn([], [Put(KEYS.broker("b0"), encode_broker(BrokerRegistration("b0", "host:1")))])
        session = registered.revision
        owners = [Owner("b0", session), Owner("b0", session - 1), Owner("gone", 1), None]
        for number, owner in enumerate(owners, 1):
            record = ShardRecord(number, "t", ShardState.OPEN, 1, owner, 0, 65535)
            await store.txn([], shard_creation_operations(KEYS, record)[1])
        response = await BrokerAdmin(store, KEYS).list_brokers(pb.ListBrokersRequest(), None)
    [broker] = response.brokers
    assert (broker.broker_id, broker.address, broker.shards) == ("b0", "host:1", 1)


async def test_the_end_of_a_drain_is_reported_although_the_store_does_not_answer_in_time() -> None:
    """The client would ask again, and learn that there is no drain."""
    async with FaultyStore(MemoryStore()) as store:
        await store.txn([], [Put(KEYS.broker_drain("b0"), b"")])
        store.faults.append(lose_reply)
        request = pb.UndrainBrokerRequest(broker_id="b0")
        response = await BrokerAdmin(store, KEYS).undrain(request, None)
    assert response.was_draining
