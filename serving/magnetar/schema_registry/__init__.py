"""Stores schemas and decides which changes are compatible. Start with `registry.py`."""
