"""Serves one shard to producers and consumers. Start with `shard.py`.

A shard is the counterpart of a Kafka partition. It holds the messages of a range of *slots* (16-bit key hashes), and
one broker at a time, its *owner*, serves it. A split or merge *seals* a shard: new messages go to its child shards,
while consumers finish reading the old ones.
"""
