"""The state that a shard keeps about its producers to detect duplicates. Start with `dedup.py`."""
