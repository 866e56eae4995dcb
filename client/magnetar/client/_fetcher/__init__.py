"""Receiving and acknowledging the messages of one shard. Start with `shard_fetcher.py`."""
