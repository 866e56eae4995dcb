"""Handles a deleted topic whose name is in use again. Start with `replacement.py`."""
