"""The durable state of a pipeline and its checkpoints. Start with `store.py` and `changelog.py`."""
