"""Lists the changes that can be undone. Start with `changes.py`."""
