"""Builds the compare-and-set transactions that change records. Start with `shards.py`."""
