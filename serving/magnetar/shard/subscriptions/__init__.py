"""The subscriptions of a shard, with their consumers, quotas and expiry. Start with `subscription.py`."""
