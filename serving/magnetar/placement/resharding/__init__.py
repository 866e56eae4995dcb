"""Splits and merges shards, on request or automatically. Start with `reshard.py`."""
