"""Finding, watching and deleting topics on behalf of clients. Start with `lookup.py`."""
