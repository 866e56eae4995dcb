"""Consumer groups with `group.protocol=consumer` (KIP-848), which rebalance incrementally. Start with `group.py`."""
