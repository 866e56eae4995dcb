"""Holds scheduled messages and publishes them when they are due. Start with `scheduler.py`."""
