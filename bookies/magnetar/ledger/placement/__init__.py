"""Decides which bookies store a ledger. Start with `ensemble.py`."""
