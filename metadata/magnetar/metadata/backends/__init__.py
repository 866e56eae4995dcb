"""The two implementations of the store: `etcd.py` and `sqlite.py`."""
