"""Which broker should get a shard, and which shards each session owns."""

from collections import Counter

from magnetar.metadata.model.codec import encode_broker
from magnetar.metadata.model.records import BrokerRegistration, Owner
from magnetar.metadata.store import Delete, Put
from magnetar.placement.cluster_view import ClusterView, preferred_broker
from testing.broker_world import KEYSPACE, eventually
from testing.memory_store import MemoryStore


def test_shards_are_spread_evenly_and_so_are_those_of_a_lost_broker() -> None:
    brokers = ["c", "a", "b"]
    before = {shard: preferred_broker(shard, brokers) for shard in range(1, 13)}
    assert Counter(before.values()) == {"a": 4, "b": 4, "c": 4}
    left = [shard for shard in before if before[shard] == "b"]
    assert Counter(preferred_broker(shard, {"a", "c"}) for shard in left) == {"a": 2, "c": 2}
    assert preferred_broker(1, []) is None


async def test_the_shards_of_each_session_follow_the_watch_and_later_listings() -> None:
    async with MemoryStore() as store:
        registered = await store.txn([], [Put(KEYSPACE.broker("a"), encode_broker(BrokerRegistration("a", "host:1")))])
        alive, gone = Owner("a", registered.revision), Owner("b", 1)
        await store.txn([], [Put(KEYSPACE.owned(one, shard), b"") for shard, one in enumerate([alive, gone, gone], 1)])
        view = ClusterView(store, KEYSPACE)
        await view.start()
        assert (list(view.owned_by(alive)), view.orphaned()) == ([1], [(2, gone), (3, gone)])
        await store.txn([], [Delete(KEYSPACE.owned(gone, 2)), Put(KEYSPACE.owned(alive, 2), b"")])
        await eventually(lambda: view.orphaned() == [(3, gone)])
        await view.close()
    assert list(view.owned_by(alive)) == [1, 2]
    view._owned_listed([(2, alive), (3, alive)])
    assert (list(view.owned_by(alive)), view.orphaned(), list(view.owned_by(None))) == ([2, 3], [], [])
