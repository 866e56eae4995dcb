"""Connections from the replication protocol to bookies. Start with `bookie_rpc.py`."""
