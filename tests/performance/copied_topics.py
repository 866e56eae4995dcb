"""Fills a cluster with copies of one closed topic, by writing to the metadata store and the bookies directly.

Creating a topic, subscribing to it and publishing to it takes many requests, and far too long for 100,000 topics.
A copy has the same records and the same stored entry as a topic that a client has used.
"""

from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

from magnetar.ledger.transport.bookie_directory import BookieDirectory
from magnetar.ledger.transport.bookie_rpc import STORED, AddGroup, Bookies, ReadGroup
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model import codec
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, COUNTER_SHARD, Keyspace
from magnetar.metadata.model.records import LedgerRecord, Owner, ShardRecord, SubscriptionRecord, TopicRecord
from magnetar.metadata.store import OPERATIONS_MAX, MetadataStore, Put
from magnetar.roles.connections import Connections
from magnetar.runtime.bounded import bounded_map
from magnetar.wire import envelope

FORMER_OWNER = Owner("former", 1)
"""An expired session, so that the brokers take the copies over when they start."""

RECORDS_PER_TOPIC = 8
TOPICS_PER_TRANSACTION = OPERATIONS_MAX // RECORDS_PER_TOPIC


@dataclass(frozen=True, slots=True)
class Original:
    """A topic with one shard, one subscription and one closed ledger, which has one entry."""

    topic: TopicRecord
    shard: ShardRecord
    subscription: SubscriptionRecord
    ledger: LedgerRecord
    payload: bytes


class Copier:
    def __init__(self, store: MetadataStore, keyspace: Keyspace, bookies: Bookies) -> None:
        self._store, self._keys, self._bookies = store, keyspace, bookies
        self._ids = IdBlocks(store, keyspace)

    async def read(self, name: str) -> Original:
        topic = codec.decode_topic(await self._value(self._keys.topic(name)))
        shard = codec.decode_shard(await self._value(self._keys.shard(topic.shards[0].shard_id)))
        [subscription] = (await self._store.range(self._keys.subscriptions_prefix(name))).items
        [segment] = shard.segments
        ledger = codec.decode_ledger(await self._value(self._keys.ledger(segment.ledger_id)))
        first_entry = ReadGroup(ledger.ledger_id, ledger.epoch, ledger.token, 0, 0)
        [reply] = (await self._bookies.rpc(min(ledger.bookies())).read(first_entry)).responses
        payload = bytes(envelope.payload(reply.entry))
        return Original(topic, shard, codec.decode_subscription(subscription.value), ledger, payload)

    async def _value(self, key: str) -> bytes:
        return (await self._store.get(key)).value

    async def copy(self, original: Original, names: Sequence[str]) -> None:
        puts, ledgers = [], []
        for name in names:
            shard_id, ledger_id = await self._ids.next_id(COUNTER_SHARD), await self._ids.next_id(COUNTER_LEDGER)
            ledgers.append(replace(original.ledger, ledger_id=ledger_id, shard_id=shard_id))
            puts += self._records(original, name, ledgers[-1])
        await self._store.txn([], puts)  # A bookie would delete the entry of a ledger that has no record.
        adds = []
        for ledger in ledgers:
            entry = envelope.encode(ledger.ledger_id, 0, -1, ledger.length, original.payload)
            group = AddGroup(ledger.ledger_id, ledger.epoch, ledger.token, (entry,))
            adds += [self._bookies.rpc(bookie).add(group) for bookie in ledger.bookies()]
        for add in adds:
            assert (result := await add) == STORED, result

    def _records(self, original: Original, name: str, ledger: LedgerRecord) -> list[Put]:
        keys, shard_id, ledger_id = self._keys, ledger.shard_id, ledger.ledger_id
        topic = replace(original.topic, topic=name, shards=(replace(original.topic.shards[0], shard_id=shard_id),))
        segment = replace(original.shard.segments[0], ledger_id=ledger_id)
        shard = replace(original.shard, shard_id=shard_id, topic=name, owner=FORMER_OWNER, segments=(segment,))
        subscription = replace(original.subscription, topic=name)
        return [
            Put(keys.topic(name), codec.encode_topic(topic)),
            Put(keys.shard(shard_id), codec.encode_shard(shard)),
            Put(keys.owned(FORMER_OWNER, shard_id), b""),
            Put(keys.subscription(name, subscription.name), codec.encode_subscription(subscription)),
            Put(keys.ledger(ledger_id), codec.encode_ledger(ledger)),
            *(Put(keys.index(bookie, ledger_id), b"") for bookie in ledger.bookies()),
        ]


async def copy_topic(metadata: str, cluster: str, topic: str, names: Sequence[str]) -> None:
    """Stores a copy of the topic under each of the full names. No broker may be running."""
    keyspace, connections = Keyspace(cluster), Connections(cluster)
    async with AsyncExitStack() as stack:
        store = await stack.enter_async_context(await EtcdMetadata.open(metadata))
        stack.push_async_callback(connections.close)
        directory = BookieDirectory(store, keyspace, connections.connect, disconnect=connections.disconnect)
        copier = Copier(store, keyspace, await stack.enter_async_context(directory))
        original = await copier.read(topic)
        groups = [names[at : at + TOPICS_PER_TRANSACTION] for at in range(0, len(names), TOPICS_PER_TRANSACTION)]
        await bounded_map(lambda group: copier.copy(original, group), groups)
