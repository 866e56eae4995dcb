"""Grants and tokens: which principal may do what. Start with `grants.py`."""
