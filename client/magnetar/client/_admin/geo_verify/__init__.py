"""Compares the two copies of a replicated namespace while both are in use. Start with `topic.py`."""
