"""Serves one shard to producers and consumers. Start with `shard.py`, `produce.py` and `consume.py`."""
