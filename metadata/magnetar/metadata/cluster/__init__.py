"""Cluster-wide protocols on the store: shard ownership, elections, ids and backups. Start with `shards.py`."""
