"""Brings the state and the results of a pipeline up to date with an edited program. Start with `edit.py`."""
