"""Keeps the few bookies to which a broker writes. Start with `current.py`."""
