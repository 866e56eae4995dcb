"""The metadata store and the records in it. Start with `store.py`, which defines the interface."""
