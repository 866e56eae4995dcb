"""Spreads the load of shards over the brokers. Start with `balance.py`."""
