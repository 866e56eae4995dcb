"""Limits what subscriptions retain: the TTL, the quota and the expiry of unused ones. Start with `ttl.py`."""
