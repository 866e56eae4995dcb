"""Descriptions and statistics of topics and subscriptions, gathered from shard owners. Start with `describe.py`."""
