"""Restores lost replicas and verifies stored ones. Start with `audit.py` and `replicator.py`."""
