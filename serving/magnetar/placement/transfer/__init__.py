"""Moves a shard to another broker, by hand-off or after a failure. Start with `hand_off.py` and `failover.py`."""
