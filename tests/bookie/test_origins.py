"""Finding the topics of deleted ledgers must not keep the copy of the metadata from storing changes."""

from magnetar.bookie.deleted import origins
from magnetar.bookie.deleted.origins import Origins
from magnetar.bookie.metadata_copy.versions import Record, Update, next_values
from magnetar.metadata.model.codec import decode_topic, encode_ledger, encode_shard, encode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import LayoutShard, ShardRecord, ShardState, TopicRecord
from testing.memory_copy_store import MemoryCopyStore
from testing.snapshots import ledger

KEYS = Keyspace("test")
TOPIC = "public/default/orders"
SHARDS = range(1, 41)


class Copy(MemoryCopyStore):
    """`decoded` has the number of topic records that each use of the table has decoded."""

    def __init__(self):
        super().__init__()
        self.decoded = []
        self._revision = 0

    async def run(self, work):
        self.decoded.append(0)
        return await super().run(work)

    def put(self, key, value):
        self._revision += 1
        update = Update(self, "", self._revision)
        update.apply([Record(key, value, self._revision)])
        update.advance(self._revision, after_gap=False)
        update.commit()


async def test_the_history_of_a_topic_is_decoded_once_and_in_short_steps(monkeypatch):
    copy = Copy()
    for shard in SHARDS:  # The topic is deleted and created again after 20 shards.
        layout = (LayoutShard(shard, 0, 65535, ShardState.OPEN),)
        copy.put(KEYS.topic(TOPIC), encode_topic(TopicRecord(TOPIC, shard, layout, created_us=1 + (shard > 20))))
        copy.put(KEYS.shard(shard), encode_shard(ShardRecord(shard, TOPIC, ShardState.OPEN, 1, None, 0, 65535)))
        copy.put(KEYS.ledger(shard), encode_ledger(ledger(shard, "abc", shard_id=shard)))
        copy.put(KEYS.ledger(shard), None)

    def counting(data):
        copy.decoded[-1] += 1
        return decode_topic(data)

    monkeypatch.setattr(origins, "decode_topic", counting)
    monkeypatch.setattr(origins, "HISTORY_BYTES_AT_ONCE", 200)
    found = await Origins(copy, KEYS).find(SHARDS)
    assert {one: (found[one].topic, found[one].created_us) for one in found} == {
        one: (TOPIC, 1 + (one > 20)) for one in SHARDS
    }
    assert sum(copy.decoded) == len(SHARDS)
    assert max(copy.decoded) <= 5


def test_a_version_that_ends_between_two_steps_is_not_missed():
    copy = Copy()
    copy.put("key", b"first")
    copy.put("key", b"second")
    values, position = next_values(copy, "key", b"", 1)
    copy.put("key", b"third")
    assert (values, next_values(copy, "key", position, 1000)) == ([b"first"], ([b"second", b"third"], None))
