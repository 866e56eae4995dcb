"""Decides which broker serves each shard. Start with `ownership.py` and `served_shards.py`."""
