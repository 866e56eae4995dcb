"""Rate limits, connection limits and fair shares, for all protocols. Start with `accounts.py`."""
