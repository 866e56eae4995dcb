"""Batching, routing and sending messages. Start with `router.py` and `shard_producer.py`."""
