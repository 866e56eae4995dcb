"""Detects failed brokers before their leases expire. Start with `detector.py` and `fitness.py`."""
